"""Cluster-wide actions: commands that every host applies, or none does. See ``docs/design/actions.md``."""

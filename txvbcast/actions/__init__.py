"""Cluster-wide actions: commands that every host applies, or none does. See ``docs/design/actions.md``.

``abort`` runs after a veto or a dry run. It can also follow a check that timed out or was interrupted, or a run that
was dropped or cancelled. In these further cases, its result appears only in the node's log.
"""

"""The commands that show a cluster's state and diagnose its problems."""

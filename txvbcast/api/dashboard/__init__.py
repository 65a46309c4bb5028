"""The web dashboard that every node serves at ``/``: its data model and static files."""

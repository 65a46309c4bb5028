"""Data directories and backups that the releases wrote, and tests that this version opens them whole.

Each folder in ``data/`` is a fixture: the files of a stopped cluster, a backup, and the release's own responses about
their contents. ``python -m tests.stored.write WHEEL`` adds one. Never rewrite a fixture to make a test pass.
"""

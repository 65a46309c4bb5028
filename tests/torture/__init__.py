"""Inject faults into real nodes that run a bank on real databases, and audit the bank after each fault.

``faults.py`` has the faults, and ``mistakes.py`` adds those that an application causes. ``--schema-changes`` ends a run
with the manual's schema changes, each followed by a backup, a restore and a join. ``--group-commit`` turns on group
commit, with ``--mixed`` only on some nodes. CI injects a few faults with it, on PostgreSQL. ``--thorough`` runs every
database with and without it.

A short run injects a fault that tests the node, and not a dialect, only on ``postgresql``. ``--seconds`` and
``--thorough`` add the remaining faults on every database.
"""

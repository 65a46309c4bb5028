"""Data directories and backups that the releases wrote, and tests that this version opens them whole.

Each folder in ``data/`` is a fixture: the files of a stopped cluster, a backup, and the release's own responses about
their contents. ``python -m tests.stored.write WHEEL`` adds one. Never rewrite a fixture to make a test pass.

* From level 1, a fixture has keys, request IDs, and the configuration files of that release's ``vbcast init``.
* From level 7, it has a backup, a snapshot and a compacted log, key history, leases, users, roles, tokens, a removed
  member and TLS files.
* From level 10, it has runs of an action.
* From level 16, it has a settlement, and an SQL manager's database and dump.
* From level 17, it has the fingerprints of forgotten request IDs, a forgotten run, the hosts' ``missed`` settings, a
  put that its own entry overwrote, a trimmed revision that changed one key twice, and an absence in which a longer VM
  change overlaps a VM snapshot.
* From level 18, it has request IDs with a chosen number, the row IDs of an SQLite table, the withdrawn certificates of
  removed users, and a run that a rolled-back host has lost.

Keys, request IDs, leases, users, runs and SQL rows are both in the snapshot and in the entries after it. Node 2 was
killed, and the others were shut down. The certificates were signed again, to be valid until 2200. Because the log
records addresses, a fixture has fixed ports, from 17000 plus 100 times its level, and jobs that need the same ones take
turns.

Each folder in ``recovered/`` has a cluster that the release has recovered twice, with the files of its SQL manager, of
a manager that stores its own state, and of the instances of two external managers. One instance has not run since the
last recovery, and an old one was refused. From level 18, each recovery has left a gap, the snapshots list the backup's
members, and an instance of a third external manager has voted. ``python -m tests.stored.write_recovered WHEEL`` adds
such a fixture.
"""

"""The mechanics of a master's term, from its claim to its end.

This package owns the state machine of this node's role, the master's side of log replication, its record of the
members' progress, and linearizable reads.

It may use ``queue``, ``node_states``, ``disks`` and ``base``.
"""

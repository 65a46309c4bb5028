"""The upkeep of this node's copy of the log.

This package owns following a master, compaction, the recovery from corrupt entries, a witness's snapshots, and the
comparison of checksums.

It may use ``transactions``, ``terms``, ``queue``, ``node_states``, ``disks`` and ``base``.
"""

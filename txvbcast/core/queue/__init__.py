"""The patent's queue: the delivery of the entries that a member has missed.

The queue is the end of the log, and needs no storage of its own. This package owns fetching and serving entries and
snapshots, their flow control, and the choice of a source.

It may use ``node_states``, ``disks`` and ``base``.
"""

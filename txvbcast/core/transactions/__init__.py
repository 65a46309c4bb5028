"""The transaction phases: the patent's multi-phase commit, from a submission to its result.

This package owns the coordinator, the participant and their state machines, as well as admission control, retries and
forwarding.

It may use ``terms``, ``queue``, ``node_states``, ``disks`` and ``base``.
"""

"""The patent's node states: whether a member is normal, inactive, catching up or failed.

This package owns the state machines of each member's standing and of this node's own state. It also owns their
evidence: the peers' liveness, and this node's VM changes with their estimated durations.

It may use ``disks`` and ``base``.
"""

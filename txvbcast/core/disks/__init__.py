"""Disk identity: which data directory may vote for each member.

This package owns the detection of replaced, reverted and diverged disks, the quorum of an election, bootstraps, and the
log entries that record each member's disk and addresses.

It may use ``base``.
"""

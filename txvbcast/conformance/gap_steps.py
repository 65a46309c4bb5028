"""Steps that the cases about gaps in the log have in common."""

import time
from typing import Final

from msgspec.structs import replace

from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.log import next_epoch
from txvbcast.conformance.member import Member
from txvbcast.wire.messages import Entry, Gap, Grant, MembersEntry

#: The default size of a gap. It exceeds 32 bits, and a node that iterates over it times out.
GAP_SEQS: Final = 10**12


def recovery_entry(cluster: Cluster, member: Member, size: int = GAP_SEQS) -> MembersEntry:
    """Return a bootstrap entry that skips ``size`` seqs after the log of ``member``."""
    gap = Gap(member.log.last + 1, member.log.last + size)
    return replace(cluster.founding_entry(), min_revision=time.time_ns() // 1000, gap=gap)


def begin_recovery(cluster: Cluster, member: Member, size: int = GAP_SEQS) -> Entry:
    """Make ``member`` the master of a bootstrap that leaves a gap after its log, and return the bootstrap entry."""
    founding = recovery_entry(cluster, member, size)
    member.expect(Grant, epoch=member.claim())
    member.lead(member.promised, founding)
    return member.log.entries[-1]


def recover(cluster: Cluster, member: Member, size: int = GAP_SEQS) -> Entry:
    """Complete what :func:`begin_recovery` begins, and wait until the node has applied the whole log."""
    entry = begin_recovery(cluster, member, size)
    member.wait_stored()
    member.replicate(MembersEntry((), reason="all members have stored the log"))
    cluster.wait_normal()
    return entry


def miss_recovery(cluster: Cluster, member: Member, size: int = GAP_SEQS) -> Entry:
    """Add a recovery and a flight to the log of ``member`` alone, in a new epoch. Return the bootstrap entry."""
    member.log = member.log.copy()
    member.log.epoch = member.promised = next_epoch(member.promised, member.id)
    entry = member.log.append(recovery_entry(cluster, member, size))
    member.log.append(member.flight())
    return entry

"""The mutants of group commit. Importing this module registers them with those of ``mutants.py``."""

from collections.abc import Iterator

import attrs

from tests.sim.mutants import bookings, mutant, replaced
from txvbcast.core.transactions.queue_forwarding import MasterQueueForwards
from txvbcast.node import forwarded_results
from txvbcast.node.forwarded_results import ForwardedResults

PROFILE, SLOW_DISKS = "pauses of a master with rival queues", "rival queues and slow disks"
_PAUSES = bookings("master_paused", group_commit=True, payment_rate=8.0, seat_vote_s=0.03)

#: The fault profiles of these mutants, by name. CI must find all of them.
GROUP_PROFILES = {
    PROFILE: attrs.evolve(_PAUSES, seconds=4.0),
    SLOW_DISKS: attrs.evolve(_PAUSES, disk_s=(0.001, 0.1), seconds=8.0),
}


@mutant(62, profile=PROFILE)
def node_reports_the_masters_result() -> Iterator[None]:
    """A node has no result of its own for a transaction that it has passed to the master's rival queue."""
    with (
        replaced(ForwardedResults, "_own_result", lambda self, seq, offset, applied: None),
        replaced(forwarded_results, "_kept_result", lambda response: None),
    ):
        yield


@mutant(63, profile=PROFILE)
def node_waits_for_a_paused_masters_result() -> Iterator[None]:
    """A node finds its transaction in its log, but still waits for the master's response."""
    with replaced(MasterQueueForwards, "on_own_results", lambda self, event: None):
        yield


@mutant(63, profile=PROFILE)
def absent_master_keeps_the_forwards() -> Iterator[None]:
    """A node does not resubmit its forwards when the log shows their master as absent."""
    with replaced(MasterQueueForwards, "recall_from_absent", lambda self, normal: None):
        yield


@mutant(10, profile=SLOW_DISKS)
def forwarded_3pc_is_reported_when_applied() -> Iterator[None]:
    """A node reports its own result of a forwarded 3pc transaction before every member has stored the entry."""
    on_everywhere = MasterQueueForwards.on_everywhere
    with replaced(MasterQueueForwards, "on_everywhere", lambda self, seq: on_everywhere(self, max(self.by_seq))):
        yield

"""Seeded random histories in which no lease may expire early, or much later than its TTL plus ``hold_max``."""

from collections.abc import Iterable
from random import Random

import attrs
from twisted.trial import unittest

from tests.kv.lease_cluster import STEP_S, LeaseCluster
from tests.tiers import THOROUGH, extended
from txvbcast.errors import NoQuorum, OutcomeUnknown
from txvbcast.kv import lease_term
from txvbcast.kv.lease_term import LeaseTerm
from txvbcast.kv.store import KvStore
from txvbcast.wire.kv_operations import GrantLease, RevokeLease
from txvbcast.wire.messages import LeaseDeadlines, LeaseMessage, LeaseTime, Standing

CHECKPOINT_INTERVAL_S = 2
#: The time allowed for polling, for delayed messages and for repeating a failed command.
SLACK_S = 2.0


class Early(AssertionError):
    """A lease expired while its holder could rely on it."""


@attrs.define(eq=False)
class Lease:
    """What the clients know about one grant.

    :ivar sent_s: when the last acknowledged grant or renewal was sent.
    :ivar absent_s: the time since then during which a member was absent.
    :ivar due_by_s: the latest time at which the master may consider the TTL to have passed.
    :ivar renewals: the number of renewals that are under way.
    """

    ttl_s: int
    sent_s: float
    due_by_s: float
    absent_s: float = 0.0
    renewals: int = 0


class History:
    """One random history of a cluster with a few leases, whose IDs are used again."""

    def __init__(self, seed: int) -> None:
        random = self.random = Random(seed)
        self.hold_max_s = random.choice((0, 3, 8))
        cluster = self.cluster = LeaseCluster(self.hold_max_s)
        self.leases: dict[int, Lease] = {}
        self.is_absent = self.loses_deadlines = self.has_failed = False
        self.absent_total_s = self.quiet_until_s = 0.0
        self.ended: list[tuple[Lease, float]] = []
        cluster.delay_s = lambda: random.choice((0.0, 0.0, STEP_S))
        cluster.is_lost, cluster.submit_error = self.is_lost, self.submit_error
        cluster.kv.store.on_lease = self.on_lease

    @property
    def now_s(self) -> float:
        return float(self.cluster.clock.seconds())

    def is_lost(self, message: LeaseMessage) -> bool:
        if not isinstance(message, LeaseDeadlines):
            return self.random.random() < 0.2
        if self.loses_deadlines:  # they arrive late, perhaps at a later master
            self.cluster.clock.callLater(
                self.random.uniform(0, 6), lambda: self.cluster.master.lessor.received(1, message)
            )
        return self.loses_deadlines

    def submit_error(self, payload: bytes) -> Exception | None:
        self.has_failed = not self.has_failed and self.random.random() < 0.4
        if not self.has_failed:
            return None
        if self.random.random() < 0.3:
            return NoQuorum("no quorum")
        self.cluster.clock.callLater(self.random.choice((0.2, 1, 3)), self.cluster.append, payload)
        return OutcomeUnknown("no response")

    def on_lease(self, lease_id: int) -> None:
        if lease_id in self.leases and lease_id not in self.cluster.kv.store.held:
            self.ended.append((self.leases.pop(lease_id), self.now_s))

    def run(self, seconds: int) -> int:
        """Check the history after each step, and return the number of leases that expired."""
        for _ in range(round(seconds / STEP_S)):
            for chance, action in ((0.04, self.grant), (0.08, self.renew), (0.03, self.toggle), (0.03, self.interrupt)):
                if self.random.random() < chance:
                    action()
            self.absent_total_s += STEP_S * self.is_absent
            for lease in self.leases.values():
                lease.absent_s += STEP_S * self.is_absent
            self.cluster.run(STEP_S)
            self.check()
        return len(self.ended)

    def check(self) -> None:
        for lease, ended_s in self.ended:
            if ended_s < lease.sent_s + lease.ttl_s + min(lease.absent_s, self.hold_max_s):
                raise Early(f"{lease} expired at {ended_s}")
        for lease in self.leases.values():
            if lease.renewals:
                lease.due_by_s = max(lease.due_by_s, self.now_s + lease.ttl_s + 1)
            assert self.now_s < lease.due_by_s + self.hold_max_s + SLACK_S, f"{lease} exists at {self.now_s}"

    def grant(self) -> None:
        lease_id, ttl_s = self.random.randint(1, 6), self.random.choice((1, 3, 8, 20))
        self.leases.pop(lease_id, None)
        self.cluster.do(RevokeLease(lease_id), GrantLease(lease_id, ttl_s))
        self.leases[lease_id] = Lease(ttl_s, self.now_s, max(self.now_s, self.quiet_until_s) + ttl_s + 1)

    def renew(self) -> None:
        lease_id, sent_s, absent_before_s = self.random.randint(1, 6), self.now_s, self.absent_total_s
        lease = self.leases.get(lease_id)
        if lease is None:
            return

        def answered(time: LeaseTime) -> None:
            lease.renewals -= 1
            current = self.leases.get(lease_id, lease)
            current.due_by_s = max(current.due_by_s, max(self.now_s, self.quiet_until_s) + current.ttl_s + 1)
            # After a revocation by a client, the response may be about either grant.
            if time.full_s and current is lease and sent_s > lease.sent_s:
                lease.sent_s, lease.absent_s = sent_s, self.absent_total_s - absent_before_s

        lease.renewals += 1
        self.cluster.nodes[self.random.randint(1, 3)].lessor.keep(lease_id).addCallback(answered)

    def toggle(self) -> None:
        self.is_absent = not self.is_absent
        self.cluster.set_standing(3, Standing.INACTIVE if self.is_absent else Standing.NORMAL)

    def interrupt(self) -> None:
        """Stall the master, hand over, or elect another master behind its back."""
        if self.now_s < self.quiet_until_s:
            return
        random, cluster = self.random, self.cluster
        to = random.choice([k for k in cluster.nodes if k != cluster.master.node_id])
        kind, length_s = random.choice(("stall", "handover", "handover", "election")), 0.0
        self.loses_deadlines = kind == "election" or random.random() < 0.2
        if kind == "stall":
            length_s = random.choice((0.75, 2, 5))
            cluster.stall(length_s)
        elif kind == "handover":
            cluster.hand_over(to)
        else:
            cluster.elect(to, old_learns_s=random.choice((0, 1)))
        self.quiet_until_s = self.now_s + length_s + 1.25
        for lease in self.leases.values():
            if kind != "stall" and self.loses_deadlines:
                checkpoint_s = max(lease.due_by_s, self.now_s) + CHECKPOINT_INTERVAL_S + SLACK_S
                lease.due_by_s = min(self.now_s + lease.ttl_s, checkpoint_s)
            lease.due_by_s += length_s + 1


class LeasePropertyTests(unittest.TestCase):
    def setUp(self) -> None:
        self.patch(lease_term, "CHECKPOINT_INTERVAL_MS", CHECKPOINT_INTERVAL_S * 1000)

    def run_seeds(self, seeds: Iterable[int]) -> int:
        expired = 0
        for seed in seeds:
            try:
                expired += History(seed).run(120)
            except AssertionError as error:
                error.add_note(f"seed {seed}")
                raise
        return expired

    def test_leases_expire_neither_early_nor_late(self) -> None:
        self.assertGreater(self.run_seeds(range(12)), 100)

    @extended
    def test_many_seeds(self) -> None:
        self.run_seeds(range(12, 300 if THOROUGH else 60))

    @extended
    def test_renewal_that_does_not_wait_for_the_log_is_detected(self) -> None:
        answer = LeaseTerm.answer
        self.patch(LeaseTerm, "answer", lambda term, lease, renews: answer(term, lease, renews) or LeaseTime(1, 1))
        self.assertRaises(Early, self.run_seeds, range(100))

    @extended
    def test_lease_that_is_known_only_by_its_id_is_detected(self) -> None:
        self.patch(KvStore, "has_lease", lambda store, lease, grants: lease in store.held)
        self.assertRaises(Early, self.run_seeds, range(100))

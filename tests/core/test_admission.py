"""Tests of a coordinator's admission control under overload."""

from twisted.trial import unittest

from tests.core.samples import context, effects, journal
from txvbcast.config import LimitsConfig
from txvbcast.core.base.effects import ReplyOverloaded
from txvbcast.core.base.inputs import Submitted
from txvbcast.core.transactions.admission import OVERLOAD_PENDING_MIN, STALL_WAITS
from txvbcast.core.transactions.coordinator import Coordinator
from txvbcast.wire.messages import Mode

WAIT_S = 0.012
TIMEOUT_S = 5.0
#: The duration of one simulated commit round; ten rounds fit in ``limits.wait``.
ROUND_S = WAIT_S / 10


class AdmissionCase(unittest.SynchronousTestCase):
    """A coordinator whose master commits one flight at a time."""

    def setUp(self) -> None:
        self.context = context(limits=LimitsConfig(wait_s=WAIT_S, flights=2))
        self.coordinator = Coordinator(self.context, journal(self.context))
        self.coordinator.on_master(1)
        self.tickets = 0
        self.worst_s = 0.0

    def submit(self, count: int) -> str:
        """Submit ``count`` transactions. Return the reason for their rejection, or an empty string."""
        self.tickets += 1
        self.coordinator.submit(Submitted(self.tickets, Mode.BROADCAST, (b"x",) * count, TIMEOUT_S))
        self.coordinator.dispatch()
        refused = [effect.reason for effect in effects(self.context) if isinstance(effect, ReplyOverloaded)]
        return refused[0] if refused else ""

    def answer(self) -> int:
        """Apply the oldest outstanding flight, and return the number of transactions that it completes."""
        if not self.coordinator.in_progress:
            return 0
        flight = next(iter(self.coordinator.in_progress.values())).core
        self.worst_s = max(self.worst_s, self.context.now_s - (flight.deadline_s - TIMEOUT_S))
        count = flight.waiting_clients
        self.coordinator.on_dispatched(flight.flight, 1)
        self.coordinator.dispatch()
        effects(self.context)
        return count

    def run_open(self, rounds: int, due: int, capacity: int) -> int:
        """Submit ``due`` and complete about ``capacity`` transactions per round. Return the number rejected."""
        refused, credit = 0, 0
        for _ in range(rounds):
            self.context.now_s += ROUND_S
            credit = min(credit + capacity, capacity)
            while credit > 0 and self.coordinator.in_progress:
                credit -= self.answer()
            if self.submit(due):
                refused += due
        return refused


class OverloadTests(AdmissionCase):
    """More transactions arrive than the cluster can commit."""

    def test_double_load_is_shed_and_waiting_time_stays_limited(self) -> None:
        capacity = OVERLOAD_PENDING_MIN // 5
        refused = self.run_open(1000, 2 * capacity, capacity)
        self.assertGreater(refused, 1000 * capacity // 2)
        self.assertLess(self.worst_s, 4 * WAIT_S)
        self.assertLess(self.coordinator.pending, 6 * OVERLOAD_PENDING_MIN)

    def test_nothing_is_rejected_at_half_load_or_soon_after_an_overload(self) -> None:
        capacity = OVERLOAD_PENDING_MIN // 5
        self.assertEqual(self.run_open(1000, capacity // 2, capacity), 0)
        self.assertGreater(self.run_open(200, 2 * capacity, capacity), 0)
        self.run_open(40, capacity // 2, capacity)
        self.assertEqual(self.run_open(1000, capacity // 2, capacity), 0)

    def test_rejection_names_the_limit_and_the_remedy(self) -> None:
        self.submit(OVERLOAD_PENDING_MIN)
        self.submit(1)
        self.context.now_s += WAIT_S / 2
        self.answer()
        self.submit(OVERLOAD_PENDING_MIN)
        self.context.now_s += WAIT_S
        reason = self.submit(1)
        self.assertRegex(reason, r"more than 12 ms \(limits\.wait\); send fewer at a time")


class NoOverloadTests(AdmissionCase):
    """Delays that must not count as overload."""

    def test_clients_that_wait_for_their_results_are_never_rejected(self) -> None:
        for _ in range(20):
            self.assertEqual(self.submit(OVERLOAD_PENDING_MIN // 2), "")
            self.context.now_s += WAIT_S
            self.assertEqual(self.submit(OVERLOAD_PENDING_MIN // 2), "")
            self.context.now_s += 2 * WAIT_S
            while self.answer():
                pass

    def test_only_the_pending_limit_applies_during_and_after_a_stall(self) -> None:
        self.submit(1)
        stop_s = 0.8
        for _ in range(80):
            self.context.now_s += stop_s / 80
            if self.context.now_s > STALL_WAITS * WAIT_S:
                self.assertEqual(self.submit(110), "")
        self.assertGreater(self.coordinator.pending, 4 * OVERLOAD_PENDING_MIN)
        self.answer()
        self.context.now_s += 0.9 * stop_s
        self.answer()
        self.assertEqual(self.submit(1), "")
        self.submit(OVERLOAD_PENDING_MIN)
        self.context.now_s += 0.2 * stop_s
        self.answer()
        self.submit(1)
        self.assertIn("limits.pending", self.submit(20_000))

    def test_delay_is_not_an_overload_while_there_is_no_master(self) -> None:
        self.submit(OVERLOAD_PENDING_MIN)
        self.context.now_s += 2 * WAIT_S
        self.coordinator.on_master(0)
        self.assertEqual(self.submit(1), "")
        self.coordinator.on_master(2)
        self.assertIn("limits.wait", self.submit(1))

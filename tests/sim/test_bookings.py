"""The checks of booking runs, on scripted histories, and the runs themselves."""

import attrs
from twisted.trial import unittest

from tests.sim.mutants import bookings
from tests.simulation.bookings.checks import LATE_RETURN, BookingCheck, SessionAges
from tests.simulation.bookings.history import SEATS, Booking, BookingAttempt, BookingRequest, SeenSettlement, taken_by
from tests.simulation.bookings.options import Hosting
from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from tests.tiers import cpu_bound
from txvbcast.core.base.effects import LevelReached
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, Settlement, Vetoed
from txvbcast.interfaces import Tx
from txvbcast.node.managers.dedup import DedupLimits
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.levels import FINGERPRINTS_LEVEL
from txvbcast.wire.messages import Entry, Flight, FlightId, Label, Mode

UNKNOWN, VETOED = OutcomeUnknown("no response"), Aborted(taken_by(9))


class CheckTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.ages, self.seq, self.violated = SessionAges(), 0, []
        self.check = BookingCheck(self.ages)
        self.world = World(1, 1, observers=[self.ages, self.check])
        self.world.dedup_limits = DedupLimits(sessions=3, fingerprints=5)
        self.ages.on_step(self.world.nodes[1], None, [LevelReached(level=FINGERPRINTS_LEVEL, seq=0)])
        self.world.violated = lambda violation: self.violated.append(violation.invariant)

    def attempt(self, answer, seat=7, buyer=1):
        self.world.run(0.001)
        request = self.check.requests.setdefault(buyer, BookingRequest(seat, buyer, f"buyer-{buyer}"))
        booking = Booking(seat, buyer, 0 if seat else len(request.attempts))
        now_s = self.world.clock.seconds()
        request.attempts.append(BookingAttempt(booking, "node 1", now_s, self.seq, 1.0, answer, now_s, self.seq))
        self.check.check(request)
        return booking

    def tx(self, booking, flight):
        return Tx(SEATS, booking.encode(), Mode.TWO_PHASE, flight, 0, self.seq, f"buyer-{booking.buyer}")

    def use_sessions(self, *sessions):
        for session in sessions:
            self.seq += 1
            flight = Flight(FlightId(1, 1, self.seq), Mode.TWO_PHASE, 1, 1, (b"",), labels=(Label(1, SEATS, session),))
            self.ages.on_apply(self.world.nodes[1], Entry(self.seq, 1, flight), False)

    def commit(self, booking):
        self.use_sessions(f"buyer-{booking.buyer}")
        for _ in range(2):  # on two copies
            self.check.committed(booking, self.tx(booking, "1.1.5"))

    def test_second_sale_of_a_seat_is_a_violation(self):
        for seat, buyer in (7, 1), (8, 2), (7, 3):
            self.commit(self.attempt(UNKNOWN, seat, buyer))
        self.assertEqual(self.violated, [50])

    def test_commit_after_an_abort_is_a_violation_if_the_attempt_had_reached_a_voter(self):
        for node_id, flight, expected in (1, "1.1.5", [51]), (2, "1.1.4", [51]), (1, "1.1.4", []), (2, "3.1.4", []):
            self.setUp()
            booking = self.attempt(UNKNOWN)
            self.check.prepared(node_id, booking, self.tx(booking, flight))
            self.attempt(VETOED)
            self.commit(booking)
            self.assertEqual(self.violated, expected, (node_id, flight))

    def test_abort_of_an_applied_request_is_a_violation(self):
        self.commit(self.attempt(UNKNOWN))
        self.attempt(VETOED)
        self.assertEqual(self.violated, [51])

    def test_own_reservation_is_excused_only_after_a_return_near_the_deadline(self):
        cases = (True, "2.1.1", 0.05, []), (False, "2.1.1", 0.05, [52]), (True, "1.1.2", 0.05, [52])
        for has_rival_queues, flight, timeout_s, expected in (*cases, (True, "2.1.1", 0.2, [52])):
            self.setUp()
            self.check.has_rival_queues = has_rival_queues
            booking = self.attempt(None)
            for each in "1.1.1", flight:
                self.check.prepared(2, booking, self.tx(booking, each))
            request = self.check.requests[1]
            request.attempts[0].answer, request.attempts[0].timeout_s = Aborted(taken_by(1)), timeout_s
            self.check.check(request)
            self.assertEqual((self.violated, self.world.exemptions[LATE_RETURN]), (expected, int(not expected)))

    def test_abort_without_a_rival_or_a_deadline_is_a_violation(self):
        self.attempt(Aborted(taken_by(1)))
        self.attempt(Aborted("the flight was fenced"), buyer=2)
        self.assertEqual(self.violated, [52, 52])

    def test_commit_of_a_rejected_attempt_is_a_violation(self):
        self.commit(self.attempt(NoQuorum("no master")))
        self.assertEqual(self.violated, [4])

    def test_retry_may_be_applied_again_only_at_the_limit_of_other_sessions(self):
        for others, expected in ("abab", [53]), ("abcda", [53]), ("abcde", []):
            self.setUp()
            self.commit(self.attempt(UNKNOWN, seat=0))
            self.use_sessions(*others)
            self.commit(self.attempt(UNKNOWN, seat=0))
            self.assertEqual(self.violated, expected)

    def test_automatic_resend_may_never_be_applied_again(self):
        self.commit(booking := self.attempt(UNKNOWN, seat=0))
        self.use_sessions(*"abcdef")
        self.commit(booking)
        self.assertEqual(self.violated, [53])

    def settle(self, answer, has_since=True):
        self.use_sessions("buyer-1")
        request = self.check.requests[1]
        request.settlements.append(SeenSettlement(answer, "node 1", has_since, self.seq - 1, self.seq))
        self.check.check(request)

    def test_commit_after_a_settlement_is_a_violation_while_the_session_is_remembered(self):
        for others, expected in ("abab", [57]), ("abcda", [57]), ("abcde", []):
            self.setUp()
            booking = self.attempt(UNKNOWN)
            self.settle(Settlement(applied=False))
            self.use_sessions(*others)
            self.commit(booking)
            self.assertEqual(self.violated, expected)

    def test_no_settlement_may_miss_a_forgotten_request(self):
        for others, has_since in ("ab", False), ("abc", True), ("abc", False):
            self.setUp()
            self.commit(self.attempt(UNKNOWN))
            self.use_sessions(*others)
            self.settle(Settlement(applied=False), has_since)
            self.assertEqual(self.violated, [57])

    def test_settlement_with_a_result_that_no_manager_has_seen_is_a_violation(self):
        self.attempt(UNKNOWN)
        self.settle(Settlement(applied=True))
        self.assertRaises(Violation, self.check.on_end)

    def test_commit_that_no_manager_has_seen_is_a_violation(self):
        self.attempt(Committed(5, 0, b""))
        self.assertRaises(Violation, self.check.on_end)


@cpu_bound
class RunTests(unittest.SynchronousTestCase):
    def run_briefly(self, **options):
        swarm = Swarm(1, attrs.evolve(bookings("all_announce", "instances_restarted", **options), seconds=3.0))
        swarm.run()
        return swarm

    def test_ordinary_seeds_include_every_kind_of_manager(self):
        drawn = filter(None, (Options.draw(seed).bookings for seed in range(70)))
        self.assertEqual({each.hosting for each in drawn}, set(Hosting))

    def test_every_kind_of_manager_sells_seats_and_refuses_rivals(self):
        for hosting in Hosting:
            requests = self.run_briefly(hosting=hosting).bookings.check.requests.values()
            answers = {type(each.attempts[-1].answer) for each in requests if each.seat and not each.settles}
            self.assertEqual(answers - {Aborted}, {Committed, Vetoed})

    def test_ordinary_seeds_run_rival_queues_and_groups(self):
        seed = next(seed for seed in range(70) if (drawn := Options.draw(seed).bookings) and drawn.group_commit)
        swarm = Swarm(seed, attrs.evolve(Options.draw(seed), final_restart=False))
        swarm.run()
        self.assertGreater(swarm.bookings.check.early_commits, 0)
        self.assertGreater(swarm.bookings.own_results.checked, 0)
        self.assertTrue(any(node.driver.replica.coordinator.queues.has_rival_queues for node in swarm.world.alive))

    def test_callers_receive_both_answers_to_settlements_through_nodes_and_clients(self):
        swarm = Swarm(1, bookings("paused", "one_announces", payment_rate=20.0))
        swarm.run()
        settlements = [seen for each in swarm.bookings.check.requests.values() for seen in each.settlements]
        self.assertEqual(len({(seen.answer.applied, seen.via.split()[0]) for seen in settlements}), 4)

    def test_run_with_instances_and_their_snapshots_repeats(self):
        first, second = (self.run_briefly(hosting=Hosting.EXTERNAL, keep_bytes=1000).world for _ in range(2))
        self.assertGreater(first.nodes[1].managers[-1].seq, 0)
        self.assertEqual(first.network.digest(), second.network.digest())

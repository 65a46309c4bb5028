"""An external manager's transaction commits only if an instance has voted on it, and its wait delays nothing else."""

from collections import Counter
from math import inf

import attrs
from msgspec import UNSET
from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from tests.embedded_case import Register
from tests.sim.test_default_votes import ExternalCase, external
from tests.simulation.bookings.copies import Instance
from txvbcast.builtin.external import guest_monitor, votes
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.client import external_manager
from txvbcast.config import LimitsConfig, ProtocolConfig
from txvbcast.core.transactions import coordinator, routing, submission_queues
from txvbcast.core.transactions.instance_votes import DEADLINE_SPREAD_S, PROBE_INTERVAL_S
from txvbcast.errors import Aborted, Committed, Overloaded, Vetoed
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import Instances, Mode, Vote

TIMEOUT_S = 3.0
#: A transaction that waits for nothing commits within this time.
PROMPT_S = 0.1


class Journal(Register):
    """Records its calls. ``on_prepare``, ``on_commit`` and ``on_snapshot`` can pause its instance."""

    def __init__(self):
        super().__init__()
        self.asked, self.applied = [], []
        self.on_prepare = self.on_commit = self.on_snapshot = lambda: None

    def prepare(self, tx):
        self.asked.append(tx.payload)
        self.on_prepare()
        return super().prepare(tx)

    def commit(self, tx):
        self.applied.append(tx.payload)
        self.on_commit()
        return super().commit(tx)

    def snapshot(self):
        self.on_snapshot()
        return b"state"


@attrs.define
class Call:
    answer: object = None
    took_s: float = 0.0
    expected: type = Committed


class InstanceCase(ExternalCase):
    def create(self, *arguments, **options):
        self.patch(external_manager, "FIRST_ATTEMPTS", 0)  # its snapshot would add to the delays that the tests measure
        super().create(*arguments, **options)

    def instance(self, home, on_commit=None):
        addresses = list(dict.fromkeys([self.links.addresses[home - 1], *self.links.addresses]))
        self.numbers = getattr(self, "numbers", 0) + 1
        instance = Instance(self.numbers, self.links, addresses, Journal())
        if on_commit:
            instance.manager.on_commit = lambda: on_commit(instance)
        self.addCleanup(self.assertNoResult, Deferred.fromCoroutine(instance.serve(instance.manager)))
        self.until(lambda: any(not each.is_guest for each in self.registrations(home)))
        return instance

    def registrations(self, node_id):
        return self.world.nodes[node_id].managers[0].votes.connected

    def begin(self, payload=b"yes", node_id=1, rm=Register.name, mode=Mode.BROADCAST, request_id=None):
        call, begun_s = Call(), self.world.clock.seconds()

        def ended(answer):
            call.answer, call.took_s = answer, self.world.clock.seconds() - begun_s

        answer = self.world.nodes[node_id].driver.submit(rm, payload, mode, TIMEOUT_S, request_id)
        answer.addErrback(lambda failure: failure.value).addCallback(ended)
        return call

    def end(self, *calls):
        self.until(lambda: all(call.answer is not None for call in calls))
        return calls[0]

    def assert_prompt(self, call, kind=Committed):
        self.assertIsInstance(self.end(call).answer, kind)
        self.assertLess(call.took_s, PROMPT_S)

    def assert_unserved(self, call):
        self.assertIs(type(self.end(call).answer), Aborted)
        self.assertRegex(str(call.answer), "no instance of resource manager 'register'.*start one.*default_mode")
        self.assertGreater(call.took_s, TIMEOUT_S - DEADLINE_SPREAD_S - 0.25)

    def stream(self, count, every_s=0.01, **arguments):
        calls = []
        for number in range(count):
            calls.append(self.begin(b"%d" % number, **arguments))
            self.world.run(every_s)
        return calls

    def announce(self, node_id):
        announced = self.world.nodes[node_id].driver.absences.begin("snapshot", 20.0)
        self.until(lambda: announced.called)

    def guest(self, home):
        """Return an instance whose home is absent."""
        instance = self.instance(home)
        self.announce(home)
        self.until(
            lambda: any(each.is_guest for k in self.world.serving if k != home for each in self.registrations(k))
        )
        return instance

    def other_transaction(self, node_id=1):
        outcome = self.world.submit(node_id, b"k=%d" % len(self.world.outcomes), Mode.TWO_PHASE, TIMEOUT_S)
        self.until(lambda: outcome.answer is not None)
        return Call(outcome.answer, outcome.ended_s - outcome.began_s)


def limited(**limits):
    return attrs.evolve(ProtocolConfig(1, ()), limits=LimitsConfig(**limits))


class NoInstanceTests(InstanceCase):
    def test_each_transaction_fails_at_its_own_deadline_with_the_cause(self):
        self.start()
        for call in self.stream(100, 0.02):
            self.assert_unserved(call)

    def test_request_with_a_chosen_id_is_aborted_definitely(self):
        self.start()
        calls = []
        for number in range(30):
            calls.append(self.begin(request_id=f"id-{number}"))
            self.world.run(0.03)
        for call in calls:
            self.assert_unserved(call)

    def test_waiting_transactions_commit_in_order_when_an_instance_starts(self):
        self.start()
        calls, vetoed = self.stream(50), self.begin(b"no")
        instance = self.instance(2)
        self.end(*calls, vetoed)
        self.assertIsInstance(vetoed.answer, Vetoed)
        self.until(lambda: instance.manager.applied == [b"%d" % number for number in range(50)])

    def test_duplicate_of_an_applied_request_needs_no_instance(self):
        self.start()
        instance = self.instance(2)
        first = self.end(self.begin(request_id="once"))
        instance.kill()
        waiting, again = self.begin(b"other"), self.begin(request_id="once")
        self.assertEqual(self.end(again).answer.seq, first.answer.seq)
        self.assert_unserved(waiting)

    def test_witness_does_not_vote_for_an_instance(self):
        self.start(witnesses=frozenset({3}))
        self.assert_unserved(self.begin())

    def test_absent_node_reports_the_cause_too(self):
        self.start()
        self.announce(3)
        self.assert_unserved(self.begin(node_id=3))

    def test_wait_outlasts_a_change_of_master(self):
        self.start()
        call = self.begin(node_id=2)
        self.world.run(0.3)
        self.announce(self.world.master())
        self.instance(3)
        self.assertIsInstance(self.end(call).answer, Committed)

    def test_proposals_are_few_however_many_transactions_wait(self):
        self.start()
        proposer = self.world.nodes[1].driver.replica.coordinator
        self.stream(10)
        before = proposer.next_number
        self.stream(400, 2.0 / 400)
        self.assertLessEqual(proposer.next_number - before, 2.0 / PROBE_INTERVAL_S + 1)

    def test_waiting_transactions_have_their_own_limit(self):
        self.start(config=limited(pending=20))
        calls = self.stream(21)
        self.assertIsInstance(calls[-1].answer, Overloaded)
        self.assertRegex(str(calls[-1].answer), "limits.pending.*no instance")
        self.assert_prompt(self.other_transaction())

    def test_broadcast_default_stores_the_transaction(self):
        self.start(lambda: external(default_mode="broadcast"))
        self.assert_prompt(self.begin())

    def test_unmarked_transaction_of_a_held_peer_of_the_last_release_commits_unchecked(self):
        self.patch(coordinator, "for_one_flight", lambda labels: tuple(replace(it, instances=UNSET) for it in labels))
        self.start()
        self.assert_prompt(call := self.begin(b"no"))
        (label,) = self.world.applied[call.answer.seq - 1].flight.labels
        self.assertEqual((label.default_vote, label.instances), (True, UNSET))


class PausedInstanceTests(InstanceCase):
    def assert_only_its_manager_waits(self, instance, cause):
        instance.pause(20.0)
        calls = self.stream(40)
        self.assert_prompt(self.other_transaction())
        self.end(*calls)
        for call in calls:
            self.assertIs(type(call.answer), Aborted)
            self.assertRegex(str(call.answer), cause)

    def test_instance_that_hangs_delays_only_its_manager(self):
        self.start()
        self.assert_only_its_manager_waits(self.instance(2), "an instance of 'register' is paused or hangs")

    def test_paused_guest_delays_only_its_manager(self):
        self.start()
        self.assert_only_its_manager_waits(
            self.guest(3), "no instance of resource manager 'register' could vote.*paused"
        )

    def test_paused_guest_is_not_asked_beside_an_instance_at_home(self):
        self.start()
        self.instance(2)
        self.guest(3).pause(20.0)
        self.assert_prompt(self.begin())

    def test_votes_that_a_paused_guest_owes_do_not_stop_another_nodes_instance(self):
        self.patch(votes, "VOTES_MAX", 2)
        self.patch(guest_monitor, "CHECK_S", 60.0)
        self.start()
        self.guest(3).pause(20.0)
        self.end(*self.stream(2))
        self.instance(2 if self.registrations(1) else 1)
        self.assert_prompt(self.begin())

    def test_external_managers_leave_flights_to_the_others(self):
        self.patch(routing, "EXTERNAL_FLIGHTS_MAX", 3)
        self.start()
        self.instance(2).pause(20.0)
        self.stream(10)
        self.assertEqual(len(self.world.nodes[1].driver.replica.coordinator.in_progress), 3)


class GuestTests(InstanceCase):
    def test_only_instance_votes_as_a_guest(self):
        self.start()
        self.guest(3)
        for node_id in (1, 2, 3):
            self.assert_prompt(self.begin(b"no", node_id), Vetoed)
            self.assert_prompt(self.begin(b"yes", node_id))

    def test_only_instance_serves_through_the_restart_of_its_home(self):
        self.start()
        instance = self.instance(3)
        calls = self.stream(20)
        self.links.stop_faults()  # the host survives, and closes the connection
        self.world.crash(3)
        calls += self.stream(150)
        self.assertIsInstance(self.end(self.begin(b"no")).answer, Vetoed)
        self.world.restart(3)
        calls += self.stream(150)
        self.end(*calls)
        self.assertEqual({type(call.answer) for call in calls}, {Committed})
        self.until(lambda: len(instance.manager.applied) == len(calls))
        self.assertLessEqual(Counter(instance.manager.applied), Counter(instance.manager.asked))


class AbsentVoterTests(InstanceCase):
    def propose(self, node_id, *payloads):
        """Return a node's coordinator, and a flight for each payload, on which no other member has voted yet."""
        proposer = self.world.nodes[node_id].driver.replica.coordinator
        for payload in payloads:
            self.begin(payload, node_id)
            self.world.run(0.00001)
        return proposer, [each.core for each in proposer.in_progress.values()]

    def test_member_that_other_coordinators_need_not_wait_for_confirms_nothing(self):
        self.start()
        self.announce(3)
        self.world.run(0.5)
        proposer, (core,) = self.propose(1, b"yes")
        proposer.on_vote(3, Vote(core.flight.id, confirmed=(0,)))
        self.assertEqual(core.confirmed, set())

    def test_stand_in_master_counts_only_its_own_instance(self):
        self.start()
        self.instance(3)
        for node_id in (1, 2, 3):
            self.world.nodes[node_id].driver.absences.begin("snapshot", 20.0)
            self.world.run(0.3)
        self.world.run(1.0)
        self.assertEqual((self.world.master(), len(self.world.nodes[3].driver.view.dispatched_table.normal)), (3, 0))
        self.assert_prompt(self.begin(node_id=3))
        proposer, (core,) = self.propose(3, b"yes")
        proposer.on_vote(1, Vote(core.flight.id, confirmed=(0,)))
        self.assertEqual(core.confirmed, set())


class LateGuestTests(InstanceCase):
    def write(self, count, writers=8, veto_every=0):
        """Submit ``count`` transactions, each as soon as one of the writers is free, and check their results."""
        calls = []
        for number in range(1, count + 1):
            self.world.run_until(lambda: sum(call.answer is None for call in calls) < writers, 30, "a writer", 0.0002)
            is_vetoed = veto_every and number % veto_every == 0
            calls.append(call := self.begin(b"no" if is_vetoed else b"%d" % number, 1 + number % 2))
            call.expected = Vetoed if is_vetoed else Committed
        self.end(*calls)
        self.assertEqual([call for call in calls if type(call.answer) is not call.expected], [])
        return max(call.took_s for call in calls)

    def slow_down(self, instance, vote_s):
        """Make an instance vote asynchronously, so that it keeps polling."""
        prepare = instance.manager.prepare
        instance.manager.prepare = lambda tx: deferLater(instance.clock, vote_s, prepare, tx)

    def test_vetoes_of_a_guest_delay_no_concurrent_transaction(self):
        self.start(config=limited(flights=2))  # so that new transactions share flights with those that are resent
        self.guest(3)
        mixed, propose = [], coordinator.CoordinatedFlight.propose

        def record(core, waited):
            mixed.append(len({label.instances for label in core.flight.labels}) > 1)
            return propose(core, waited)

        self.patch(coordinator.CoordinatedFlight, "propose", record)
        self.assertLess(self.write(150, veto_every=7), PROMPT_S)
        self.assertFalse(any(mixed))  # a slow guest's vote on one part of a flight would wait for the other

    def test_vetoes_of_a_guest_that_was_late_once_delay_no_concurrent_transaction(self):
        self.start(config=limited(flights=2))
        self.guest(3).pause(1.0)
        self.write(1)
        self.write(1)
        self.assertLess(self.write(150, veto_every=7), PROMPT_S)

    def test_wait_for_a_paused_guest_ends_when_an_instance_can_vote_at_its_home(self):
        for home in (1, 2):
            self.start()
            self.guest(3).pause(20.0)
            calls = self.stream(10)
            self.world.run(1.0)
            self.instance(home)
            self.end(*calls)
            self.assertEqual({type(call.answer) for call in calls}, {Committed})

    def test_guest_that_polls_but_never_votes_is_not_waited_for_either(self):
        self.start()
        self.slow_down(self.guest(3), 20.0)
        call = self.begin()
        self.world.run(0.5)
        self.instance(2)
        self.assertIsInstance(self.end(call).answer, Committed)

    def test_only_instance_serves_as_a_slow_guest(self):
        self.start()
        self.slow_down(self.guest(3), 0.8)
        self.write(40)

    def test_only_instance_serves_as_a_guest_that_blocks_in_each_vote(self):
        self.start()
        guest = self.guest(3)
        guest.manager.on_prepare = lambda: guest.pause(0.6)
        self.write(24)

    def test_long_wait_for_a_slow_guest_ends_when_another_instance_has_voted(self):
        self.start()
        guest = self.guest(3)
        guest.pause(2.0)
        self.write(1)
        guest.pause(20.0)
        call = self.begin()
        self.world.run(0.5)
        self.instance(2)
        self.assert_prompt(self.begin())
        self.assertIsInstance(self.end(call).answer, Committed)

    def test_votes_that_a_guest_owes_do_not_stop_an_instance_of_the_same_node(self):
        self.patch(votes, "VOTES_MAX", 2)
        self.patch(guest_monitor, "CHECK_S", 60.0)
        self.start()
        self.guest(3).pause(20.0)
        self.end(*self.stream(2))
        self.instance(1 if self.registrations(1) else 2)
        self.assert_prompt(self.begin())


class BusyInstanceTests(InstanceCase):
    def test_instance_with_a_backlog_votes_only_after_it_has_caught_up(self):
        self.start()
        self.instance(1)
        self.end(*self.stream(30, 0.001))
        late = self.instance(3, lambda instance: len(instance.manager.applied) == 1 and instance.pause(2.0))
        for _ in range(5):
            self.assert_prompt(self.begin())
        self.assertEqual(late.manager.asked, [])
        self.world.run(2.1)
        self.assert_prompt(self.begin(b"last"))
        self.assertEqual(late.manager.asked, [b"last"])

    def start_snapshot(self, home):
        """Return an instance that has just begun a snapshot of two seconds."""

        def managers():
            manager = ExternalManager(Register.name, keep_bytes=3000 if len(made) + 1 == home else 1 << 20)
            made.append(manager)
            return [manager, manager.state]

        made, begun = [], []
        self.start(managers)
        instance = self.instance(home)
        instance.manager.on_snapshot = lambda: begun.append(instance.pause(2.0))
        for _ in range(30):
            if not begun:
                self.end(self.begin())
                self.world.run(0.02)
        self.assertTrue(begun)
        return instance

    def test_instance_that_takes_a_snapshot_delays_nobody_and_then_votes_again(self):
        busy = self.start_snapshot(3)
        self.instance(1)
        self.world.run(0.05)
        self.assert_prompt(self.begin())
        self.world.run(2.1)
        self.assert_prompt(self.begin(b"last"))
        self.assertEqual(busy.manager.asked[-1], b"last")

    def test_transaction_waits_for_the_snapshot_of_the_only_instance(self):
        self.start_snapshot(3)
        self.assertIsInstance(self.end(call := self.begin(b"no")).answer, Vetoed)
        self.assertGreater(call.took_s, 1.5)


class MutantTests(InstanceCase):
    """The rules that only prevent delays are each needed by one of the tests above."""

    def assert_fails(self, case, name):
        test = case(name)
        self.assertRaises((self.failureException, Violation), getattr(test, name))

    def test_instance_with_a_backlog_is_ready(self):
        self.patch(ExternalManager, "_is_at_end", lambda *arguments: True)
        self.assert_fails(BusyInstanceTests, "test_instance_with_a_backlog_votes_only_after_it_has_caught_up")

    def test_instance_is_ready_during_its_snapshot(self):
        self.patch(ExternalManager, "_on_upload_accepted", lambda *arguments: None)
        self.assert_fails(BusyInstanceTests, "test_instance_that_takes_a_snapshot_delays_nobody_and_then_votes_again")

    def test_guests_are_never_asked(self):
        self.patch(submission_queues, "for_next_proposal", tuple)
        self.assert_fails(GuestTests, "test_only_instance_votes_as_a_guest")

    def test_guests_are_always_asked(self):
        self.patch(
            ExternalManager,
            "prepare_or_abstain",
            lambda self, tx, asks_guests: self.votes.ask(tx, False, Instances.ANY),
        )
        self.assert_fails(PausedInstanceTests, "test_paused_guest_is_not_asked_beside_an_instance_at_home")

    def test_flight_asks_the_guests_only_about_some_transactions(self):
        self.patch(coordinator, "for_one_flight", tuple)
        self.assert_fails(LateGuestTests, "test_vetoes_of_a_guest_delay_no_concurrent_transaction")

    def test_late_guest_gets_no_more_time(self):
        excuse = votes.ExternalVotes.excuse

        def forgetfully(self, registration):
            registration.late_since_s = inf
            excuse(self, registration)

        self.patch(votes.ExternalVotes, "excuse", forgetfully)
        self.assert_fails(LateGuestTests, "test_only_instance_serves_as_a_slow_guest")

    def test_all_managers_share_their_flights(self):
        self.patch(coordinator, "external_of", lambda labels: "")
        self.patch(routing.Routing, "_externals", lambda self: [])
        self.assert_fails(PausedInstanceTests, "test_instance_that_hangs_delays_only_its_manager")

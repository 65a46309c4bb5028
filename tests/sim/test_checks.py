"""Unit tests of the simulator's invariant checks. ``test_mutants`` shows that they also detect protocol bugs."""

from types import SimpleNamespace

from twisted.trial import unittest

from tests.sim.mutants import QUIET
from tests.simulation.checks import all_checks
from tests.simulation.checks.agreement import Agreement
from tests.simulation.checks.confirmations import Confirmations
from tests.simulation.checks.facts import LogView, MemberEntryView, MembersView, Observations
from tests.simulation.checks.outcomes import check_outcomes
from tests.simulation.checks.reads import ReadCheck
from tests.simulation.checks.terms import ObservedClaim, Promise, Terms
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from txvbcast.core.base.effects import Persist, ReadReady, Send
from txvbcast.core.base.inputs import ReadRequested, Received
from txvbcast.errors import Aborted, Committed
from txvbcast.sim.base.outcomes import ClientRead, Outcome
from txvbcast.sim.base.violations import Violation
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import (
    NEW_DISK,
    Entry,
    Flight,
    FlightId,
    MemberRow,
    MembersEntry,
    Mode,
    QuorumCheck,
    QuorumCheckReply,
    Standing,
    StandingEntry,
)

EPOCH = 65537


def flight(seq: int, number: int = 1) -> Entry:
    """Return a log entry that holds a flight."""
    return Entry(seq, EPOCH, flight=Flight(FlightId(1, 1, number), Mode.BROADCAST, 0, 1, (b"x",)))


def standing(seq: int, node_id: int, standing: Standing, voter: bool) -> Entry:
    """Return a log entry that changes a member's standing."""
    return Entry(seq, EPOCH, standing=StandingEntry(node_id, standing, voter, 1, 0))


class ViolationTests(unittest.SynchronousTestCase):
    def test_invariant_number_is_parsed_from_start_of_message(self) -> None:
        self.assertEqual(Violation("invariant 12: no").invariant, 12)
        self.assertEqual(Violation("node 1 stopped: KeyError(3)").invariant, 0)
        self.assertEqual(Violation("not invariant 3: x").invariant, 0)


class AgreementTests(unittest.SynchronousTestCase):
    """Invariants 1, 2 and 5."""

    def test_gap_or_repeat_within_an_incarnation_is_a_violation(self) -> None:
        agreement = Agreement()
        agreement.note(1, 1, flight(1), False)
        self.assertRaises(Violation, agreement.note, 1, 1, flight(1), False)
        self.assertRaises(Violation, agreement.note, 1, 1, flight(3), False)
        agreement.note(1, 2, flight(1), False)  # a new incarnation starts from the beginning

    def test_different_entry_or_fencing_at_same_seq_is_a_violation(self) -> None:
        agreement = Agreement()
        agreement.note(1, 1, flight(1), False)
        self.assertRaises(Violation, agreement.note, 2, 1, standing(1, 1, Standing.NORMAL, True), False)
        self.assertRaises(Violation, agreement.note, 3, 1, flight(1), True)

    def test_flight_at_two_seqs_is_a_violation_even_if_fenced(self) -> None:
        for dead in (False, True):
            agreement = Agreement()
            agreement.note(1, 1, flight(1), False)
            self.assertRaises(Violation, agreement.note, 1, 1, flight(2), dead)


class OutcomeTests(unittest.SynchronousTestCase):
    """Invariants 3, 4 and 5, as clients see them."""

    def outcome(self, payload: bytes, answer: Committed | Exception, request_id: str | None = None) -> Outcome:
        return Outcome(payload, 1, 0.0, request_id=request_id, answer=answer)

    def test_outcome_that_contradicts_the_log_is_a_violation(self) -> None:
        committed = self.outcome(b"a", Committed(1, 0, b""))
        check_outcomes([committed], [(1, b"a")])
        self.assertRaises(Violation, check_outcomes, [committed], [])
        self.assertRaises(Violation, check_outcomes, [committed], [(2, b"a")])
        self.assertRaises(Violation, check_outcomes, [self.outcome(b"a", Aborted("no"))], [(1, b"a")])
        self.assertRaises(Violation, check_outcomes, [], [(1, b"a"), (2, b"a")])

    def test_all_attempts_must_report_the_one_that_took_effect(self) -> None:
        first = self.outcome(b"a.1", Committed(1, 0, b""), "a")
        second = self.outcome(b"a.2", Committed(1, 0, b""), "a")
        check_outcomes([first, second], [(1, b"a.1")])
        check_outcomes([first, second], [(1, b"a.2")])
        self.assertRaises(Violation, check_outcomes, [first, second], [(1, b"a.1"), (2, b"a.2")])
        other = self.outcome(b"a.2", Committed(2, 0, b""), "a")
        self.assertRaises(Violation, check_outcomes, [first, other], [(1, b"a.1")])


class LogViewTests(unittest.SynchronousTestCase):
    """Reconstruction of a node's log from its write requests."""

    def setUp(self) -> None:
        self.view = LogView(0, 0, 0, [MemberEntryView(0, 0, 0, MembersView.first([1, 2, 3]))])

    def test_uncommitted_standing_counts_until_it_is_truncated(self) -> None:
        self.view.write(Persist(1, entries=(flight(1), standing(2, 3, Standing.INACTIVE, False))), step=1)
        self.assertEqual(self.view.members.voters, {1, 2})
        self.assertFalse(self.view.members.normal(3))
        self.view.write(Persist(2, truncate_from=2, entries=(flight(2, 2),), log_epoch=7, promised_epoch=8), step=2)
        self.assertEqual(self.view.members.voters, {1, 2, 3})
        self.assertEqual((self.view.tail, self.view.log_epoch, self.view.promised), (2, 7, 8))

    def test_members_in_step_yields_views_before_and_after_each_change(self) -> None:
        self.view.write(Persist(1, entries=(standing(1, 3, Standing.INACTIVE, False),)), step=1)
        self.view.write(Persist(2, entries=(standing(2, 3, Standing.NORMAL, True),)), step=2)
        self.assertEqual([sorted(members.voters) for members in self.view.members_in(2)], [[1, 2, 3], [1, 2]])
        self.assertEqual([sorted(members.voters) for members in self.view.members_in(3)], [[1, 2, 3]])

    def test_quorum_is_a_majority_of_registered_voter_disks(self) -> None:
        members = MembersView.first([1, 2, 3, 4]).after(standing(1, 4, Standing.FAILED, True))
        disks = {node_id: Disk(f"disk-{node_id}") for node_id in (1, 2, 4)}
        self.assertFalse(members.has_quorum([(node_id, disks[node_id]) for node_id in (1, 2)]))
        self.assertTrue(members.has_quorum([(node_id, disks[node_id]) for node_id in (1, 2, 4)]))
        another = Disk(f"{NEW_DISK}4")
        self.assertFalse(members.has_quorum([(1, disks[1]), (2, disks[2]), (4, another)]))
        row = MemberRow(4, another.disk_id, True, Standing.NORMAL, 1, 0, 2)
        members = members.after(Entry(2, 65537, members=MembersEntry((row,))))
        self.assertTrue(members.has_quorum([(1, disks[1]), (2, disks[2]), (4, another)]))


class ElectionTests(unittest.SynchronousTestCase):
    """Invariants 3 and 9, for node 1 of three, which has one entry and counts the votes once its own is durable."""

    def vote(self, stored: int, disk_id: str = "disk") -> Promise:
        return Promise(EPOCH, stored, EPOCH, frozenset({1, 2, 3}), dict.fromkeys((1, 2, 3), "disk"), disk_id)

    def elect(self, adopted: int, *votes: tuple[int, Promise]) -> None:
        check = Terms(Observations())
        check.facts.world = SimpleNamespace(given_up=set())
        check._candidacies[1] = ObservedClaim(EPOCH, self.vote(1), list(votes))
        disk = SimpleNamespace(entries=[flight(seq + 1) for seq in range(adopted)])
        check._check_elected(SimpleNamespace(node_id=1, disk=disk), EPOCH, "node 1")

    def test_master_needs_a_quorum_and_its_best_log(self) -> None:
        votes = (2, self.vote(3)), (3, self.vote(2))
        self.elect(3, *votes)
        self.assertEqual(self.assertRaises(Violation, self.elect, 2, *votes).invariant, 3)
        self.assertEqual(self.assertRaises(Violation, self.elect, 1).invariant, 9)

    def test_vote_of_a_lost_disk_may_be_passed_over_only_with_another_quorum(self) -> None:
        votes = (2, self.vote(3)), (2, self.vote(0, "other")), (3, self.vote(2))
        self.elect(2, *votes)
        self.assertRaises(Violation, self.elect, 1, *votes)
        self.assertRaises(Violation, self.elect, 2, *votes[:2])


class ConfirmationTests(unittest.SynchronousTestCase):
    """Invariant 16, for a master whose only peer responds to one check several times."""

    def serve_read(self, *disk_ids: str) -> None:
        world, facts = World(nodes=2), Observations()
        check = Confirmations(facts)
        check.on_world(world)
        members = MembersView(dict.fromkeys((1, 2), Standing.NORMAL), {1, 2}, {1: "new-1", 2: "new-2"})
        facts.step, facts.views[1] = 1, SimpleNamespace(members=members, members_in=lambda step: [members])
        node, handlers = world.nodes[1], {**check.input_handlers(), **check.effect_handlers()}
        handlers[ReadRequested](node, ReadRequested(7, 5.0))
        handlers[QuorumCheck](node, Send(2, QuorumCheck(EPOCH, 1)))
        for disk_id in disk_ids:
            handlers[QuorumCheckReply](node, Received(2, QuorumCheckReply(EPOCH, 1, disk_id)))
        handlers[ReadReady](node, ReadReady(7, 0))

    def test_read_needs_one_response_from_the_registered_disk_in_any_order(self) -> None:
        self.serve_read("new-2", "new-other")
        self.serve_read("", "new-2")
        self.assertEqual(self.assertRaises(Violation, self.serve_read, "", "new-other").invariant, 16)


class ReadTests(unittest.SynchronousTestCase):
    """Invariant 16."""

    def setUp(self) -> None:
        """Create a cluster that has applied one write, with no client operations recorded yet."""
        self.world = World(nodes=2)
        for node in self.world.nodes.values():
            node.recorder.applied.append((1, b"k=1"))
        self.reads = ReadCheck()
        self.reads.on_world(self.world)

    def written(self, began_s: float, ended_s: float) -> None:
        """Record a client's successful write."""
        outcome = Outcome(b"k=1", 1, began_s, answer=Committed(1, 0, b""), ended_s=ended_s)
        self.world.outcomes.append(outcome)
        self.reads.on_answer(outcome)

    def read(self, began_s: float, ended_s: float, seq: int, value: bytes | None) -> ClientRead:
        """Record and return a client's read."""
        read = ClientRead(b"k", 2, began_s, seq, value, ended_s=ended_s)
        self.world.reads.append(read)
        return read

    def test_read_may_miss_a_concurrent_write_but_not_a_completed_one(self) -> None:
        self.written(1.0, 2.0)
        self.reads.on_read(self.read(1.5, 2.5, 0, None))
        self.reads.on_read(self.read(2.5, 3.0, 1, b"1"))
        self.reads.on_end()
        self.assertRaises(Violation, self.reads.on_read, self.read(2.5, 3.5, 0, None))
        self.assertRaises(Violation, self.reads.on_end)

    def test_read_older_than_a_previous_read_is_a_violation(self) -> None:
        self.written(1.0, 9.0)
        self.reads.on_read(self.read(2.0, 3.0, 1, b"1"))
        self.assertRaises(Violation, self.reads.on_read, self.read(4.0, 5.0, 0, None))

    def test_value_that_differs_from_the_log_is_a_violation(self) -> None:
        self.written(1.0, 2.0)
        self.reads.on_read(self.read(3.0, 4.0, 1, b"2"))
        self.assertRaises(Violation, self.reads.on_end)

    def test_read_of_a_write_that_was_submitted_later_is_a_violation(self) -> None:
        self.reads.on_read(self.read(1.0, 2.0, 1, b"1"))
        self.written(3.0, 4.0)
        self.assertRaises(Violation, self.reads.on_end)


class AllChecksTests(unittest.SynchronousTestCase):
    def test_each_call_creates_new_checks(self) -> None:
        one, other = all_checks(), all_checks()
        self.assertFalse(set(map(id, one)) & set(map(id, other)))

    def test_checks_are_enabled_and_a_quiet_run_passes(self) -> None:
        world = Swarm(0, QUIET).run()
        watching = {
            type(hook.__self__) for name in ("on_step", "on_apply", "on_end") for hook in world.observers.of(name)
        }
        self.assertLessEqual(
            {"Steps", "Agreement", "ReadCheck", "EqualSnapshots"}, {kind.__name__ for kind in watching}
        )

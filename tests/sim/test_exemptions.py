"""An exemption follows from the injected faults, covers only their consequence, and is counted."""

from random import Random

import attrs
from twisted.trial import unittest

from tests.sim.mutants import MUTANTS
from tests.simulation.campaign import Result, skipped_checks
from tests.simulation.checks.catch_up import OneSnapshot
from tests.simulation.checks.dropped_proposals import DroppedProposals
from tests.simulation.checks.read_progress import OVERTAKEN_MAX, ReadsProgress
from tests.simulation.checks.retention import LogSizes
from tests.simulation.checks.verdict import Exemption, Verdict
from tests.simulation.faults.injection import FaultInjector
from tests.simulation.faults.member_reverts import MemberReverts
from tests.simulation.faults.reverts import Reverts, VmSnapshot
from tests.simulation.machines.impairments import Machines
from tests.simulation.machines.scarcity import Ballast
from tests.simulation.options import ROTATION, SITUATIONS, Options
from tests.simulation.world import World
from txvbcast.config import ProtocolConfig, QueueConfig, QuorumConfig
from txvbcast.core.base import journal
from txvbcast.core.elections import election
from txvbcast.core.terms.pace import Pace
from txvbcast.core.terms.reads import QuorumChecks
from txvbcast.core.transactions import participant
from txvbcast.errors import Aborted, OutcomeUnknown, Vetoed
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import ChangeMember, MemberChange, Mode, Role, SnapshotChunk


def start(**options):
    world = World(1, 3, **options)
    world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
    return world


class TakenVoteTests(unittest.SynchronousTestCase):
    def setUp(self):
        """Leave node 1 as the only voter, and crash it. The verdict is not notified of the absences."""
        self.world = start(config=ProtocolConfig(1, (), quorum=QuorumConfig(planned_floor=1)))
        for node_id in (2, 3):
            self.world.nodes[node_id].sink.begin("snapshot", {"expected_s": 900}, "job", False)
            self.world.run(0.3)
        self.assertEqual(self.world.nodes[2].driver.view.table.voters, (1,))
        machines = Machines(self.world)
        self.verdict = Verdict(self.world, machines)
        machines.change(1, process="crashed")

    def test_votes_that_were_taken_without_an_injected_cause_excuse_nothing(self):
        self.assertEqual(self.assertRaises(Violation, self.verdict.check).invariant, 25)

    def test_announced_absences_excuse_the_round_and_the_skipped_checks_are_counted(self):
        self.verdict.absent |= {2, 3}
        self.assertIs(self.verdict.check(), Exemption.VOTES_TAKEN)
        self.assertEqual(+self.world.checks_skipped, {"service": 1, "calm": 1, "abandoned lease": 1})


class LastManTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.world = start(config=ProtocolConfig(1, (), quorum=QuorumConfig(last_man_standing=True)))
        self.machines = Machines(self.world)
        self.verdict = Verdict(self.world, self.machines)

    def change(self, node_id, **faults):
        self.machines.change(node_id, **faults)
        self.verdict.note_slowness()

    def lose_vote_and_master(self):
        """Let node 3 lose its vote in a pause of which the verdict is not told, and then crash the master."""
        self.world.freeze(3)
        self.world.run(2.0)
        self.assertEqual(self.world.nodes[2].driver.view.table.voters, (1, 2))
        self.change(1, process="crashed")
        self.world.thaw(3)
        return self.verdict.limit()

    def test_vote_that_was_cleared_on_healthy_machines_excuses_nothing(self):
        self.assertIsNone(self.lose_vote_and_master())

    def test_fault_of_the_member_explains_its_cleared_vote(self):
        self.change(3, delay_s=0.001)
        self.assertIs(self.lose_vote_and_master(), Exemption.VOTES_TAKEN)

    def test_fault_of_the_master_explains_any_cleared_vote(self):
        self.change(1, delay_s=0.001)
        self.assertIs(self.lose_vote_and_master(), Exemption.VOTES_TAKEN)

    def test_fault_of_another_follower_explains_nothing(self):
        self.change(2, delay_s=0.001)
        self.assertIsNone(self.lose_vote_and_master())

    def test_fault_explains_nothing_after_the_cluster_has_recovered(self):
        self.change(1, delay_s=0.001)
        self.machines.repair(1)
        self.assertIsNone(self.verdict.check())
        self.assertIsNone(self.lose_vote_and_master())


class LaterMemberTests(unittest.SynchronousTestCase):
    def setUp(self):
        """Save the disk of a sole voter, and add a learner."""
        self.world = world = World(1, 1, lossy=True)
        self.reverts = reverts = MemberReverts(FaultInjector(world, Random(1)), lambda: None)
        world.run_until(world.settled, 20, "the start", 0.05)
        reverts._snapshots[1] = VmSnapshot(world.clock.seconds(), world.disks[1].backup(), None)
        reverts._draw_change = lambda: ChangeMember(MemberChange.ADD, 2, "node2", "127.0.0.1:8402", Role.LEARNER)
        reverts._change_members()

    def bootstrap(self):
        """Revert the voter until it bootstraps. Return its members, and the excuse for a lack of progress."""
        world, reverts = self.world, self.reverts
        reverts._change(1, {"process": "suspended"})
        reverts._restore(1, has_generation=True)
        reverts._change(1, {"process": "running"})
        bootstraps = world.checks_due["bootstrap"]
        world.run_until(lambda: world.checks_due["bootstrap"] > bootstraps, 5, "the bootstrap")
        return len(world.nodes[1].driver.view.table.members), reverts.exemption(Violation("invariant 25: x"))

    def test_healthy_later_member_takes_part(self):
        self.assertEqual(self.bootstrap(), (2, None))

    def test_stopped_later_member_excuses_a_bootstrap_without_it(self):
        self.reverts._change(2, {"process": "frozen"})
        self.assertEqual(self.bootstrap(), (1, Exemption.LATER_MEMBERS_UNLINKED))

    def test_bootstrap_that_does_not_wait_has_no_excuse(self):
        self.patch(election, "ALONE_S", 0.0)
        self.world.network.conditions = attrs.evolve(self.world.network.conditions, reconnect_s=1.0)
        self.assertEqual(self.bootstrap(), (1, None))


class PendingWrite(Reverts):
    """A run whose only VM snapshot has a write that waits for a master."""

    def __init__(self):
        super().__init__(FaultInjector(World(1, 3, lossy=True), Random(1)), PendingWrite)

    def _take_snapshots(self):
        world = self._world
        world.run_until(world.settled, 20, "the start", 0.05)
        self._change(3, {"links": "isolated"})
        world.run(0.6)
        world.submit(3, b"k=earlier", timeout_s=0.1)
        world.run(0.2)
        world.submit(3, b"k=pending")
        self._snapshots[3] = VmSnapshot(world.clock.seconds(), world.disks[3].backup(), world.network.digest())
        yield 3


class PendingFailureTests(unittest.SynchronousTestCase):
    def test_only_the_failure_of_a_write_that_is_pending_in_the_image_is_void(self):
        reverts = PendingWrite()
        world = reverts._world
        next(reverts._take_snapshots())
        world.submit(3, b"k=later")
        world.run(6.0)
        self.assertEqual([each.kind for each in world.outcomes], ["NoQuorum"] * 3)
        reverts._change(3, {"process": "suspended", "links": "working"})
        reverts._restore(3, has_generation=False)
        reverts._change(3, {"process": "running"})
        world.run(4.0)
        self.assertEqual([payload for _, payload in world.nodes[1].recorder.applied], [b"k=pending"])
        self.assertEqual([each.kind for each in world.outcomes], ["NoQuorum", "OutcomeUnknown", "NoQuorum"])
        self.assertEqual(world.checks_skipped["failure before a revert"], 1)
        world.check()


class RevertTests(unittest.SynchronousTestCase):
    def setUp(self):
        world = World(1, 3, lossy=True)
        self.reverts = Reverts(FaultInjector(world, Random(1)), lambda: None)
        world.run_until(world.settled, 20, "the start", 0.05)
        self.reverts._evidence.has_acted_unaware = self.reverts._may_fork = True

    def excused(self):
        texts = [*(f"invariant {number}: x" for number in (1, 4, 16, 19, 25, 46)), "node 1 stopped: KeyError()"]
        return [each.invariant for each in map(Violation, texts) if self.reverts.exemption(each)]

    def test_unaware_node_excuses_only_a_lost_history(self):
        self.assertEqual(self.excused(), [1, 16])

    def test_excuse_ends_when_the_cluster_has_recovered(self):
        self.assertIsNone(self.reverts._judge())
        self.assertEqual(self.excused(), [])


class MinorityRevertTests(unittest.SynchronousTestCase):
    def is_excused(self, nodes, victims, lagging=(), **quorum):
        """Revert machines after a write that the lagging ones have missed. Return whether a loss would be excused."""
        world = World(1, nodes, lossy=True, config=ProtocolConfig(1, (), quorum=QuorumConfig(**quorum)))
        reverts = Reverts(FaultInjector(world, Random(1)), lambda: None)
        world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
        for node_id in victims:
            reverts._snapshots[node_id] = VmSnapshot(world.clock.seconds(), world.disks[node_id].backup(), None)
        for node_id in lagging:
            world.disk_factor[node_id] = 1e6
        world.submit(1, b"k=1")
        world.run(0.1)
        reverts._exchange_peers = reverts._resume = lambda *arguments: None
        reverts._revert(has_generation=False)
        reverts._evidence.has_acted_unaware = reverts._has_lost_all_copies = True
        return reverts.exemption(Violation("invariant 1: x")) is not None

    def test_one_revert_among_two_or_four_voters_excuses_nothing(self):
        self.assertFalse(self.is_excused(2, [2]))
        self.assertFalse(self.is_excused(4, [4], lagging=[3]))

    def test_revert_of_a_minority_excuses_a_loss_only_if_a_majority_lacks_the_write(self):
        self.assertFalse(self.is_excused(3, [3]))
        self.assertFalse(self.is_excused(5, [5], lagging=[4]))
        self.assertTrue(self.is_excused(3, [3], lagging=[2]))
        self.assertTrue(self.is_excused(3, [2, 3]))

    def test_revert_excuses_a_loss_if_absences_take_votes(self):
        self.assertTrue(self.is_excused(2, [2], planned_floor=1))


class OvertakenReadTests(unittest.SynchronousTestCase):
    def overtake(self, resets_link):
        """Let writes overtake a read whose request was lost."""
        world = start(observers=[ReadsProgress()])
        with MUTANTS["lost_read_is_not_repeated"].patch():
            world.network.break_link(1, 2, "the connection was reset")
            world.read(2, b"k")
            for number in range(OVERTAKEN_MAX + 1):
                world.run(0.15)
                world.submit(2, b"k=%d" % number)
                world.run(0.15)
                if resets_link:
                    world.network.break_link(1, 2, "the connection was reset")

    def test_read_may_be_overtaken_only_while_its_link_keeps_breaking(self):
        self.overtake(resets_link=True)
        self.assertEqual(self.assertRaises(Violation, self.overtake, resets_link=False).invariant, 45)


class CongestedReadTests(unittest.SynchronousTestCase):
    def overtake(self, size_bytes):
        """Let the master's writes overtake its read, while the only follower sends it a write of this size."""
        world = start(observers=[ReadsProgress()])
        world.crash(3)
        world.run(2.0)
        world.network.inbound_bytes_per_s[1] = 100_000
        world.submit(2, b"large=" + bytes(size_bytes))
        world.run(0.05)
        read = world.read(1, b"k")
        for number in range(OVERTAKEN_MAX + 1):
            world.run(0.15)
            world.submit(1, b"k=%d" % number)
            world.run(0.15)
        self.assertFalse(read.ended_s)
        world.run(2.0)
        return read

    def test_read_may_be_overtaken_while_its_confirmation_waits_for_bandwidth(self):
        self.assertIsNotNone(self.overtake(250_000).seq)

    def test_read_that_is_never_confirmed_is_found_on_a_thin_link(self):
        self.patch(QuorumChecks, "on_reply", lambda *arguments: None)
        self.assertEqual(self.assertRaises(Violation, self.overtake, 0).invariant, 45)


class ShortLogTests(unittest.SynchronousTestCase):
    def start(self, state_bytes=10_000):
        """Let node 3 return from a pause, in a cluster that retains 1000 bytes of its log."""
        self.world = start(config=ProtocolConfig(1, (), queue=QueueConfig(max_bytes=1000), state_bytes=state_bytes))
        self.verdict = Verdict(self.world, Machines(self.world))
        self.world.freeze(3)
        self.world.run(2.0)
        self.world.thaw(3)
        self.world.run(0.5)

    def write_during_one_sync(self):
        """Let node 3 receive 40 kB that it does not store. Return whether its lag is excused."""
        self.world.stalled_disks.add(3)
        for number in range(20):
            self.world.submit(1, b"%d=" % number + bytes(2000))
            self.world.run(0.02)
        self.assertEqual(*(self.world.nodes[node_id].driver.view.tail for node_id in (1, 3)))
        return self.verdict._lengthen_short_log([1, 2, 3])

    def test_log_that_is_compacted_during_a_members_sync_excuses_it_once(self):
        self.patch(Pace, "has_caught_up", lambda *arguments: False)
        self.start()
        self.assertEqual([self.write_during_one_sync(), self.verdict._lengthen_short_log([1, 2, 3])], [True, False])
        self.assertEqual(self.world.exemptions, {Exemption.SHORT_LOG.value: 1})

    def test_lag_within_the_log_excuses_nothing(self):
        self.start(state_bytes=1 << 20)
        self.assertFalse(self.write_during_one_sync())

    def test_member_that_never_becomes_ready_is_found_despite_a_short_log(self):
        self.patch(Pace, "has_caught_up", lambda *arguments: False)
        self.start()
        self.assertEqual(self.assertRaises(Violation, self.verdict.check).invariant, 29)


class QueuedSnapshotTests(unittest.SynchronousTestCase):
    def start_over(self, waited_s, replaced_after_s):
        """Deliver the first chunks of a snapshot that has waited on the link, and then of the one that replaced it."""
        world = self.world = start()
        world.run(10.0)
        machines = Machines(world)
        check, sent_s = OneSnapshot(machines, Verdict(world, machines).allowances), world.clock.seconds() - waited_s
        check.on_world(world)
        for name, offset, at_s in ("2:a", 0, sent_s), ("2:a", 1, sent_s), ("2:b", 0, sent_s + replaced_after_s):
            chunk = SnapshotChunk(1, 1, name, 1, 1, 100, offset, b"x")
            check.on_delivery(2, 3, at_s, chunk, True)
            check._check(3, chunk)

    def test_snapshot_that_is_replaced_on_a_congested_link_is_counted(self):
        self.start_over(9.0, 1.0)
        self.assertEqual(self.world.exemptions, {Exemption.QUEUED_SNAPSHOT.value: 1})

    def test_short_wait_or_replacement_after_the_arrival_is_a_violation(self):
        for times_s in (2.0, 1.0), (9.0, 9.5):
            self.assertEqual(self.assertRaises(Violation, self.start_over, *times_s).invariant, 39)


class DroppedProposalTests(unittest.SynchronousTestCase):
    def vote_during_stall(self, flights_max):
        """Propose a 2PC transaction on node 2 while the disk of node 3 stalls briefly, and return its outcome."""
        self.patch(journal, "WRITES_MAX", 1)
        self.patch(participant, "LAGGING_FLIGHTS_MAX", flights_max)
        world = self.world = start()
        self.dropped = DroppedProposals(world)
        world.observers.add(self.dropped)
        machines = Machines(world)
        machines.change(3, disk_hangs=True)
        for number in range(3):
            self.ended(world.submit(2, b"before %d" % number))
        outcome = world.submit(2, b"voted", Mode.TWO_PHASE)
        world.run(0.01)
        machines.change(3, disk_hangs=False)
        return self.ended(outcome)

    def ended(self, outcome):
        self.world.run_until(lambda: outcome.answer is not None, 20, "a response", 0.005)
        return outcome

    def test_transaction_times_out_and_its_repetition_commits(self):
        outcome = self.vote_during_stall(1)
        self.assertEqual((outcome.kind, outcome.answer.who), ("Aborted", (3,)))
        self.assertEqual(self.ended(self.dropped.repeat_if_excused(outcome)).kind, "committed")
        self.assertEqual(self.world.exemptions, {Exemption.DROPPED_PROPOSAL.value: 1})

    def test_other_coordinators_modes_and_failures_are_not_excused(self):
        outcome = self.vote_during_stall(1)
        answers = OutcomeUnknown("lost"), Vetoed("sold", (3,)), Aborted("timed out", (1, 3))
        for changes in {"node_id": 1}, {"mode": Mode.BROADCAST}, *({"answer": each} for each in answers):
            other = attrs.evolve(outcome, **changes)
            self.assertIs(self.dropped.repeat_if_excused(other), other)

    def test_member_below_its_limit_votes_and_excuses_nothing(self):
        outcome = self.vote_during_stall(100)
        self.assertEqual(outcome.kind, "committed")
        aborted = attrs.evolve(outcome, answer=Aborted("timed out"))
        self.assertIs(self.dropped.repeat_if_excused(aborted), aborted)


class SummaryTests(unittest.SynchronousTestCase):
    def counts(self, world, name):
        return world.checks_skipped[name], world.checks_due[name]

    def test_check_is_counted_as_skipped_after_a_disk_was_declared_lost(self):
        world = start(strict=True)
        for _ in range(2):
            world.read(1, b"k")
            world.run(0.1)
            world.given_up.add(3)
        self.assertEqual(self.counts(world, "current read"), (1, 2))

    def test_log_size_is_counted_as_skipped_on_a_node_with_a_further_manager(self):
        world = start(observers=[LogSizes()])
        world.further_managers = lambda: [Ballast(b"x")]
        world.crash(3)
        world.restart(3)
        world.run(2.0)
        world.check()
        self.assertEqual(self.counts(world, "log size"), (1, 3))

    def test_slow_lone_master_is_counted_as_skipped(self):
        world = start()
        machines = Machines(world)
        machines.change(1, links="isolated", delay_s=world.config.heartbeat.timeout_s)
        Verdict(world, machines)._check_lone_masters()
        self.assertEqual(self.counts(world, "lone master"), (1, 1))

    def test_skipped_checks_are_added_up_with_their_share(self):
        result = Result(0, checks_due={"service": 4, "calm": 2}, checks_skipped={"service": 1})
        results = [result, attrs.evolve(result, checks_skipped={})]
        self.assertEqual(skipped_checks(results), "calm 0 of 4 (0%), service 1 of 8 (12%)")

    def test_any_full_rotation_of_seeds_has_each_group_of_starved_situations(self):
        for first in (0, 9_100_000):
            drawn = {Options.draw(seed).starved for seed in range(first, first + len(ROTATION))}
            self.assertEqual([len(drawn.intersection(group)) for group in SITUATIONS], [1, 1, 1])

"""Regression tests for bugs that random runs found, each reduced to a minimal cluster."""

from itertools import pairwise

import attrs
from twisted.trial import unittest

from tests.sim.mutants import QUIET
from tests.simulation.reports.coverage import CoverageObserver
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from tests.tiers import extended, thorough
from txvbcast.config import HeartbeatConfig, MasterConfig, ProtocolConfig, QuorumConfig
from txvbcast.core.absences.proxy_announcements import END_REQUESTS_MAX
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.journal import INCARNATION_BITS
from txvbcast.core.base.states import MastershipRole, OwnState
from txvbcast.core.node_states.liveness import TICKS_PER_HEARTBEAT
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.sim.base.network import Conditions
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import (
    LEVEL,
    AbsenceOver,
    Entry,
    Inactive,
    MemberRow,
    MembersEntry,
    Message,
    Mode,
    Resumed,
    Standing,
    StandingEntry,
)

#: The interval at which these clusters' nodes check their timers.
TICK_S = HeartbeatConfig().interval_s / TICKS_PER_HEARTBEAT

#: A configuration that hands mastership back to node 1 soon after all members have returned.
SOON_BACK = ProtocolConfig(1, (), master=MasterConfig(handback_delay_s=0.1))

#: A fault profile with frequent disk losses and partitions.
LOSSES = attrs.evolve(QUIET, nodes=5, seconds=12.0, faults=("wiped", "isolated", "one_way"), fault_every_s=0.2)


def settled(seed: int, nodes: int, **quorum: int) -> World:
    """Return a settled cluster."""
    world = World(seed, nodes, config=ProtocolConfig(1, (), quorum=QuorumConfig(**quorum)))
    world.run_until(world.quiet, 30.0, "everything is settled")
    return world


class Resumes(SimObserver):
    """An observer that counts delivered RESUMED messages."""

    count = 0

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        self.count += isinstance(message, Resumed)


class RegressionTests(unittest.SynchronousTestCase):
    def test_member_that_cannot_reach_master_is_marked_failed_only_once(self) -> None:
        """Its messages still reach the master through other nodes, which must not count as a return."""
        world = settled(7, 5)
        before = len(world.logs()[1])
        world.network.cut.add((5, 1))
        world.network.break_link(1, 5, "cut off")
        world.run(3.0)
        self.assertEqual(len(world.logs()[1]), before + 1)
        world.network.heal()
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()

    def test_read_is_served_after_master_pauses_during_quorum_check(self) -> None:
        world = settled(9, 5)  # with three voters, a follower's read needs no check
        reads = world.nodes[1].driver.replica.term.reads
        read = world.read(2, b"k")
        world.run_until(lambda: reads.round is not None, 1.0, "the quorum check", every_s=0.0001)
        world.freeze(1)
        world.run(0.5)
        world.thaw(1)
        world.run_until(lambda: read.ended_s > 0, 10.0, "an answer")
        self.assertEqual(read.failed, "")

    def test_writes_that_waited_on_a_frozen_node_commit_when_it_resumes(self) -> None:
        """They must not be forwarded over the links that the node has just reset."""
        world = settled(9, 3)
        changes: list[Absence] = []
        world.nodes[2].driver.absences.begin("snapshot", 5.0).addCallback(changes.append)
        world.run_until(lambda: bool(changes), 5.0, "the absence is confirmed")
        world.run(0.5)
        node = world.nodes[2]
        node.freeze()
        world.run(1.5 * world.config.heartbeat.timeout_s)
        # A real node reads its clients' requests in the reactor turn in which it notices the pause.
        outcome = world.submit(2, b"k=waited")
        node.thaw()
        world.run_until(lambda: outcome.answer is not None, 10.0, "an answer")
        self.assertEqual(outcome.kind, "committed")

    def test_read_on_starting_master_is_served_once_the_term_opens(self) -> None:
        world = settled(10, 3)
        world.nodes[1].driver.move_master(2)
        starting = world.nodes[2].driver.replica.mastership.core
        world.run_until(lambda: starting.role is MastershipRole.STARTING, 5.0, "the handover", every_s=0.0001)
        read = world.read(2, b"k")
        world.run_until(lambda: read.ended_s > 0, 10.0, "an answer")
        self.assertEqual(read.failed, "")

    def test_returning_member_does_not_flood_blocked_master_with_resumed(self) -> None:
        resumes = Resumes()
        world = World(8, 5, Conditions(datagram_copy=0.3), observers=[resumes])
        world.run_until(world.quiet, 30.0, "everything is settled")
        for node_id in (2, 3, 4):
            world.freeze(node_id)
        world.nodes[1].driver.peers.received(4, Inactive(4, 1, 1, 1, "custom", 9000, 0, 0))  # cannot be committed now
        opened: list[Absence] = []
        world.nodes[5].driver.absences.begin("migrate_out", 20.0, wait_s=0.01).addCallback(opened.append)
        world.run(0.05)
        world.nodes[5].driver.absences.end(opened[0].change_id)
        world.run(0.5)
        # One is sent when the change ends. While the master cannot order it, one more is sent for each of the member's
        # heartbeats and each of the master's.
        self.assertLessEqual(resumes.count, 1 + 2 * 6)

    def test_vote_removed_by_an_absence_is_restored_only_with_normal_standing(self) -> None:
        """The master must not restore the vote from a stale table when it handles both changes in one pass."""
        world = settled(11, 5, planned_floor=1)
        for node_id in (5, 4):
            world.nodes[node_id].driver.absences.begin("migrate_out", 20.0)
            world.run(0.2)
        master = world.nodes[1].driver
        term = master.replica.term
        assert term is not None
        term.order_standing(StandingEntry(2, Standing.NORMAL, True, 1, 0))  # later changes must wait for this entry
        master.peers.received(3, Inactive(3, 1, 1, 1, "custom", 9000, 0, 0, "self"))
        master.peers.received(5, Resumed(5, 1, 1, 0, 0, 0))
        world.run(0.05)
        standings = [entry.standing for entry in world.logs()[1] if entry.standing and entry.standing.node_id == 5]
        taken = next(index for index, entry in enumerate(standings) if not entry.voter)
        back = next(index for index, entry in enumerate(standings) if index > taken and entry.voter)
        self.assertIs(standings[back].standing, Standing.NORMAL)

    def test_successor_confirms_leaving_master_without_a_second_announcement(self) -> None:
        world = settled(12, 3)
        begun: list[Absence] = []
        world.nodes[1].driver.absences.begin("migrate_out", 4.0).addCallback(begun.append)
        world.run_until(lambda: bool(begun), TICK_S, "the confirmation", every_s=0.001)
        self.assertTrue(begun[0].confirmed)

    def test_new_master_waits_before_marking_an_overdue_member_failed(self) -> None:
        world = settled(12, 3)
        world.nodes[3].driver.absences.begin("migrate_out", 0.3)
        world.run(0.1)
        world.freeze(3)
        world.run(0.7)  # its silence timeout, 0.3 s x 1.5 + 0.4 s from its announcement on, is about to end
        world.nodes[1].driver.move_master(2)
        world.run(0.3)
        world.thaw(3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        standings = [
            entry.standing.standing for entry in world.logs()[1] if entry.standing and entry.standing.node_id == 3
        ]
        self.assertNotIn(Standing.FAILED, standings)

    def test_flights_decided_during_cancelled_handover_are_ordered(self) -> None:
        world = settled(13, 3)
        refused: list[object] = []
        world.disk_factor[2] = 2000.0  # the successor does not store the log in time
        world.submit(3, b"fills the log")
        world.run(0.05)
        world.nodes[1].driver.move_master(2).addErrback(lambda failure: refused.append(failure.value))
        world.run(0.05)
        waiting = world.submit(3, b"waits", Mode.TWO_PHASE, 20.0)
        world.run_until(lambda: bool(refused), 10.0, "an answer to the move")
        world.disk_factor[2] = 1.0
        world.run_until(lambda: waiting.answer is not None, 10.0, "an answer to the client")
        self.assertEqual(waiting.kind, "committed")


class ClosedLoop(SimObserver):
    """A client of one node that always has exactly one transaction outstanding."""

    def __init__(self, node_id: int, mode: Mode) -> None:
        self._node_id, self._mode = node_id, mode
        self.answered_s: list[float] = []

    def on_world(self, world: Cluster) -> None:
        self._world = world

    def on_answer(self, outcome: Outcome) -> None:
        """Record the commit and submit the next transaction."""
        assert outcome.kind == "committed", outcome
        self.answered_s.append(outcome.ended_s)
        self.submit()

    def submit(self) -> None:
        self._world.submit(self._node_id, b"%d" % len(self._world.outcomes), self._mode)

    @property
    def longest_gap_s(self) -> float:
        """The longest time between two responses."""
        return max(later - earlier for earlier, later in pairwise(self.answered_s))


class HandoverTests(unittest.SynchronousTestCase):
    """Handovers under load."""

    @thorough
    def test_handover_does_not_delay_clients_until_a_tick(self) -> None:
        for mode in Mode:
            for node_id in (1, 2, 3):
                loop = ClosedLoop(node_id, mode)
                world = World(node_id, 3, Conditions(0.0001, 0.0002), (0.00025, 0.0005), observers=[loop])
                world.run_until(world.quiet, 30.0, "everything is settled")
                loop.submit()
                for move in range(20):
                    world.nodes[3].driver.move_master(2 - move % 2)
                    world.run(0.0577)  # slightly more than a tick, so that handovers start at varying offsets
                self.assertEqual(world.master(), 1)
                self.assertLess(loop.longest_gap_s, TICK_S / 4, (mode, node_id))

    def test_coordinator_learns_of_inherited_commit_as_soon_as_term_opens(self) -> None:
        for mode in Mode:
            waited_s = [self._waited_s(seed, mode) for seed in range(20)]
            self.assertLess(max(waited_s), TICK_S / 4, mode)

    @extended
    def test_announced_absence_does_not_delay_clients_until_a_tick(self) -> None:
        for mode in Mode:
            for absent, node_id in ((1, 2), (1, 3), (3, 1), (3, 2)):
                loop = ClosedLoop(node_id, mode)
                world = World(node_id, 3, Conditions(0.0001, 0.0002), (0.00025, 0.0005), SOON_BACK, observers=[loop])
                world.run_until(world.quiet, 30.0, "everything is settled")
                loop.submit()
                opened: list[Absence] = []
                absences, own = world.nodes[absent].driver.absences, world.nodes[absent].driver.replica.own
                absences.begin("freeze", 1.0).addCallback(opened.append)
                world.run_until(lambda: bool(opened), 1.0, "confirmed")  # noqa: B023
                world.run(0.1)
                world.freeze(absent)
                world.run(0.5)
                world.thaw(absent)
                absences.end(opened[0].change_id)
                self.assertNotEqual(own.state, OwnState.NORMAL)
                world.run_until(lambda: own.is_normal and world.master() == 1, 2.5, "returned")  # noqa: B023
                world.run(4 * TICK_S)
                self.assertEqual(world.master(), 1)
                self.assertLess(loop.longest_gap_s, TICK_S / 4, (mode, absent, node_id))

    def _waited_s(self, seed: int, mode: Mode) -> float:
        """Return the time from the opening of a term to the response for a flight from the previous term."""
        world = settled(seed, 3)
        world.run(seed * 0.0023)  # vary the offset between ticks at which the term opens
        last = world.nodes[3].driver.replica.journal
        before, outcome = last.tail, world.submit(3, b"x", mode)
        world.run_until(lambda: last.tail > before, 1.0, "the order", every_s=0.0001)
        world.network.cut.add((1, 3))
        world.network.break_link(1, 3, "cut off")  # before the master can announce the commit
        world.nodes[2].driver.move_master(2)
        core = world.nodes[2].driver.replica.mastership.core
        world.run_until(lambda: core.role is MastershipRole.MASTER, 1.0, "the handover", every_s=0.0001)
        opened_s = world.clock.seconds()
        world.run_until(lambda: outcome.answer is not None, 1.0, "an answer", every_s=0.0001)
        return outcome.ended_s - opened_s


class ElectionTests(unittest.SynchronousTestCase):
    """Elections after all nodes have crashed."""

    def test_candidate_without_a_vote_lets_others_claim(self) -> None:
        """Its log lacked the entry that removed its vote, and its low ID made the others defer to it forever."""
        world = settled(1, 3)
        for node_id in world.nodes:
            world.crash(node_id)
        leave = [
            StandingEntry(node_id, Standing.INACTIVE, False, 1, 1, "freeze", 1000, "self", "it announced its absence")
            for node_id in (1, 2)
        ]
        for node_id, known in ((3, 1), (2, 2)):
            disk = world.disks[node_id]
            for standing in leave[:known]:
                disk.entries.append(Entry(len(disk.entries) + 1, disk.log_epoch, standing=standing))
        for node_id in world.nodes:
            world.restart(node_id)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()

    def test_master_is_elected_when_newest_log_is_on_a_copied_disk(self) -> None:
        """Two other nodes were a quorum by that log but not by their own, so all waited for a lost disk."""
        world = settled(1, 4)
        for node_id in world.nodes:
            world.crash(node_id)
        disk = world.disks[1]
        admitted = MemberRow(2, "new-x", False, Standing.CATCHING_UP, 1 << INCARNATION_BITS, 0, LEVEL)
        disk.entries.append(Entry(len(disk.entries) + 1, disk.log_epoch, members=MembersEntry((admitted,))))
        world.change_disk(1, disk.copy("new-copy"))
        world.change_disk(2, Disk("new-x"))
        for node_id in world.nodes:
            world.restart(node_id)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()


@extended
class LostDiskTests(unittest.SynchronousTestCase):
    """Nodes that restart with a different disk."""

    def assert_reaches(self, seed: int, probe: CoverageProbe) -> None:
        """Check that a run violates no invariant, and still gets into the situation for which its seed was chosen."""
        observer = CoverageObserver()
        Swarm(seed, LOSSES, (observer,)).run()
        self.assertIn(probe, observer.reached, f"seed {seed} no longer hits {probe.name}; choose one that does")

    def test_flight_proposed_from_previous_disk_is_not_aborted_and_then_committed(self) -> None:
        self.assert_reaches(30, CoverageProbe.ASKED_ABOUT_FLIGHT_OF_LOST_DISK)

    def test_nodes_with_empty_disks_do_not_block_the_only_node_with_a_log(self) -> None:
        self.assert_reaches(18, CoverageProbe.EMPTY_DISK_LEAVES_CLAIM_TO_OTHERS)

    def test_bootstrap_does_not_wait_for_a_rolled_back_disk(self) -> None:
        world = World(13, 3)
        core = world.nodes[1].driver.replica.mastership.core
        world.run_until(
            lambda: core.role is MastershipRole.STARTING, 5.0, "all nodes grant the first epoch", every_s=0.0001
        )
        world.crash(3)
        world.change_disk(3, world.disks[3].copy("another"))
        world.restart(3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()

    def test_node_that_reuses_ids_ignores_responses_to_its_previous_process(self) -> None:
        world = World(14, 3, vote_delay=lambda: 0.3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        original = world.disks[2]
        for payload, disk in ((b"by the copy", original.copy("copy")), (b"by the original", original)):
            world.crash(2)
            world.change_disk(2, disk)
            world.restart(2)
            outcome = world.submit(2, payload, Mode.TWO_PHASE)
            world.run(0.1)
        world.run_until(lambda: outcome.answer is not None, 10.0, "an answer")
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()

    def test_absence_that_ends_before_its_member_learns_its_new_incarnation_is_not_adopted(self) -> None:
        """A proxy takes the incarnation from the log, which the member may not have received yet."""
        world = settled(1, 3)
        world.crash(3)
        world.change_disk(3, world.disks[3].copy("copy"))
        world.restart(3)
        member, source = world.nodes[3].driver, "node 2: host"
        incarnation = world.nodes[1].driver.replica.journal.next_incarnation(3)
        member.peers.received(2, AbsenceOver(3, incarnation, 1, source))
        world.run_until(world.quiet, 30.0, "everything is settled")
        self.assertEqual(member.replica.context.incarnation, incarnation)

        world.nodes[1].driver.peers.received(2, Inactive(3, incarnation, 1, 0, "suspend", 60_000, 0, 0, source))
        world.run(1.0)
        self.assertEqual(member.replica.changes.in_progress, {})
        world.run_until(world.quiet, 10.0, "everything is settled")
        world.check()

    def test_member_keeps_only_the_latest_ends_for_its_new_incarnation_and_is_readmitted(self) -> None:
        world = settled(1, 3)
        world.crash(3)
        world.change_disk(3, world.disks[3].copy("copy"))
        world.restart(3)
        member = world.nodes[3].driver
        incarnation = world.nodes[1].driver.replica.journal.next_incarnation(3)
        ends = [AbsenceOver(3, incarnation, n, "node 2: host") for n in range(1, END_REQUESTS_MAX + 2)]
        for end in (*ends, ends[-1]):
            member.peers.received(2, end)
        world.run_until(world.quiet, 30.0, "everything is settled")
        self.assertEqual(member.replica.changes.proxied, {(end.change_id, end.source) for end in ends[1:]})
        world.check()

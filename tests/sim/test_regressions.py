"""What random runs have found, each in the smallest cluster that shows it."""

from __future__ import annotations

from itertools import pairwise

import attrs
from twisted.trial import unittest

from tests.sim.mutants import QUIET
from tests.tiers import extended
from txvbcast.config import HeartbeatConfig, MasterConfig, ProtocolConfig
from txvbcast.core.journal import INCARNATION_BITS
from txvbcast.core.liveness import TICKS_PER_HEARTBEAT
from txvbcast.node.absence_records import ChangeReceipt
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.network import Conditions
from txvbcast.sim.outcomes import Outcome
from txvbcast.sim.swarm import Swarm
from txvbcast.sim.watch import Watcher
from txvbcast.sim.world import World
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import (
    LEVEL,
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

#: At which the nodes of these clusters look at their timers.
TICK_S = HeartbeatConfig().interval_s / TICKS_PER_HEARTBEAT

#: Mastership goes back to node 1 soon after everyone is back.
SOON_BACK = ProtocolConfig(1, (), master=MasterConfig(handback_delay_s=0.1))

#: Disks are lost all the time, and nodes are cut off.
LOSSES = attrs.evolve(QUIET, nodes=5, seconds=12.0, faults=("wiped", "isolated", "one_way"), fault_every_s=0.2)


def settled(seed: int, nodes: int) -> World:
    """A cluster that has begun its work."""
    world = World(seed, nodes)
    world.run_until(world.quiet, 30.0, "everything is settled")
    return world


class Resumes(Watcher):
    """Counts the RESUMED that come in."""

    count = 0

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        """A message comes in."""
        self.count += isinstance(message, Resumed)


class FoundTests(unittest.SynchronousTestCase):
    """A defect that was found is not found again."""

    def test_mute_member_fills_the_log(self) -> None:
        """A member whose words reach the master only through others is not back, and not failed anew for each copy."""
        world = settled(7, 5)
        before = len(world.logs()[1])
        world.network.cut.add((5, 1))
        world.network.break_link(1, 5, "cut off")
        world.run(3.0)
        self.assertEqual(len(world.logs()[1]), before + 1)
        world.network.heal()
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()

    def test_read_forgotten_by_a_master_that_was_stopped(self) -> None:
        """A read whose quorum check was under way when the master was stopped is served when it goes on."""
        world = settled(9, 3)
        checks = world.nodes[1].driver.replica.checks
        read = world.read(2, b"k")
        world.run_until(lambda: checks.round is not None, 1.0, "the quorum check", every_s=0.0001)
        world.freeze(1)
        world.run(0.5)
        world.thaw(1)
        world.run_until(lambda: read.ended_s > 0, 10.0, "an answer")
        self.assertEqual(read.failed, "")

    def test_writes_that_waited_on_a_frozen_node_commit_when_it_resumes(self) -> None:
        """They must not be forwarded over the links that the node has just reset."""
        world = settled(9, 3)
        changes: list[ChangeReceipt] = []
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

    def test_read_before_the_term_is_open(self) -> None:
        """A read that is asked while the master waits for a majority to hold its log is served once one does."""
        world = settled(10, 3)
        world.nodes[1].driver.move_master(2)
        starting = world.nodes[2].driver.replica.mastership.core
        world.run_until(lambda: starting.role == "starting", 5.0, "the handover", every_s=0.0001)
        read = world.read(2, b"k")
        world.run_until(lambda: read.ended_s > 0, 10.0, "an answer")
        self.assertEqual(read.failed, "")

    def test_resumed_and_heartbeats_go_round(self) -> None:
        """A member that is back while the master can order nothing does not fill the network with RESUMED."""
        resumes = Resumes()
        world = World(8, 5, Conditions(datagram_copy=0.3), watchers=[resumes])
        world.run_until(world.quiet, 30.0, "everything is settled")
        for node_id in (2, 3, 4):
            world.freeze(node_id)
        world.nodes[1].driver.received(4, Inactive(4, 1, 1, 1, "custom", 9000, 0, 0))  # cannot be committed now
        opened: list[ChangeReceipt] = []
        world.nodes[5].driver.absences.begin("migrate_out", 20.0, wait_s=0.01).addCallback(opened.append)
        world.run(0.05)
        world.nodes[5].driver.absences.end(opened[0].change_id)
        world.run(0.5)
        # One at the end of the change; then, for as long as the master cannot order it, one each heartbeat of
        # its own and one for each of the master's.
        self.assertLessEqual(resumes.count, 1 + 2 * 6)

    def test_vote_given_back_by_a_stale_look(self) -> None:
        """The flag that one member's leave takes from another is not given back by the other's return in one look."""
        world = settled(11, 5)
        for node_id in (5, 4):
            world.nodes[node_id].driver.absences.begin("migrate_out", 20.0)
            world.run(0.2)
        master = world.nodes[1].driver
        term = master.replica.term
        assert term is not None
        term.order_standing(StandingEntry(2, Standing.NORMAL, True, 1, 0))  # what comes now has to wait for it
        master.received(3, Inactive(3, 1, 1, 1, "custom", 9000, 0, 0, "self"))
        master.received(5, Resumed(5, 1, 1, 0, 0, 0))
        world.run(0.05)
        told = [entry.standing for entry in world.logs()[1] if entry.standing and entry.standing.node_id == 5]
        taken = next(place for place, entry in enumerate(told) if not entry.voter)
        back = next(place for place, entry in enumerate(told) if place > taken and entry.voter)
        self.assertIs(told[back].standing, Standing.NORMAL)

    def test_leaving_master_need_not_ask_twice(self) -> None:
        """Who takes mastership over answers what was announced before, and does not wait to be asked again."""
        world = settled(12, 3)
        begun: list[ChangeReceipt] = []
        world.nodes[1].driver.absences.begin("migrate_out", 4.0).addCallback(begun.append)
        world.run_until(lambda: bool(begun), TICK_S, "the answer", every_s=0.001)
        self.assertTrue(begun[0].confirmed)

    def test_overdue_for_a_new_master(self) -> None:
        """A master that has just begun fails nobody for being overdue before it has listened for a while itself."""
        world = settled(12, 3)
        world.nodes[3].driver.absences.begin("migrate_out", 0.3)
        world.run(0.1)
        world.freeze(3)
        world.run(0.7)  # its silence timeout, 0.3 s x 1.5 + 0.4 s from its announcement on, is about to end
        world.nodes[1].driver.move_master(2)
        world.run(0.3)
        world.thaw(3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        told = [entry.standing.standing for entry in world.logs()[1] if entry.standing and entry.standing.node_id == 3]
        self.assertNotIn(Standing.FAILED, told)

    def test_flights_of_a_handover_that_is_called_off(self) -> None:
        """What coordinators have had decided meanwhile is ordered when the master goes on."""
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


class ClosedLoop(Watcher):
    """A client of one node with one transaction under way."""

    def __init__(self, node_id: int, mode: Mode) -> None:
        self._node_id, self._mode = node_id, mode
        self.answered_s: list[float] = []

    def on_world(self, world: Cluster) -> None:
        """The cluster that is used."""
        self._world = world

    def on_answer(self, outcome: Outcome) -> None:
        """The next one, please."""
        assert outcome.kind == "committed", outcome
        self.answered_s.append(outcome.ended_s)
        self.submit_validated()

    def submit_validated(self) -> None:
        """One transaction."""
        self._world.submit(self._node_id, b"%d" % len(self._world.outcomes), self._mode)

    @property
    def longest_gap_s(self) -> float:
        """The longest time without an answer."""
        return max(later - earlier for earlier, later in pairwise(self.answered_s))


class HandoverTests(unittest.SynchronousTestCase):
    """Mastership changes hands under load."""

    @extended
    def test_nobody_waits_for_a_tick(self) -> None:
        """The clients of any node have their next answer after some messages, not when timers are looked at."""
        for mode in Mode:
            for node_id in (1, 2, 3):
                loop = ClosedLoop(node_id, mode)
                world = World(node_id, 3, Conditions(0.0001, 0.0002), (0.0005, 0.001), watchers=[loop])
                world.run_until(world.quiet, 30.0, "everything is settled")
                loop.submit_validated()
                for move in range(20):
                    world.nodes[3].driver.move_master(2 - move % 2)
                    world.run(0.0577)  # a bit more than a tick: every move comes at another moment between two
                self.assertEqual(world.master(), 1)
                self.assertLess(loop.longest_gap_s, TICK_S / 4, (mode, node_id))

    def test_what_the_term_began_with(self) -> None:
        """Who coordinated what a master finds in its log hears at once that it is committed."""
        for mode in Mode:
            waited_s = [self._waited_s(seed, mode) for seed in range(20)]
            self.assertLess(max(waited_s), TICK_S / 4, mode)

    @extended
    def test_announced_absence(self) -> None:
        """A member that says so leaves, is away, and comes back without the others' clients waiting for a tick."""
        for mode in Mode:
            for absent, node_id in ((1, 2), (1, 3), (3, 1), (3, 2)):
                loop = ClosedLoop(node_id, mode)
                world = World(node_id, 3, Conditions(0.0001, 0.0002), (0.0005, 0.001), SOON_BACK, watchers=[loop])
                world.run_until(world.quiet, 30.0, "everything is settled")
                loop.submit_validated()
                opened: list[ChangeReceipt] = []
                absences, own = world.nodes[absent].driver.absences, world.nodes[absent].driver.replica.own
                absences.begin("freeze", 1.0).addCallback(opened.append)
                world.run_until(lambda: bool(opened), 1.0, "its leave")  # noqa: B023
                world.run(0.1)
                world.freeze(absent)
                world.run(0.5)
                world.thaw(absent)
                absences.end(opened[0].change_id)
                self.assertNotEqual(own.state, "normal")
                world.run_until(lambda: own.state == "normal" and world.master() == 1, 2.5, "its return")  # noqa: B023
                world.run(4 * TICK_S)
                self.assertEqual(world.master(), 1)
                self.assertLess(loop.longest_gap_s, TICK_S / 4, (mode, absent, node_id))

    def _waited_s(self, seed: int, mode: Mode) -> float:
        """How long after the opening of a term the coordinator of a flight from before hears of it."""
        world = settled(seed, 3)
        world.run(seed * 0.0023)  # the term opens at another moment between two ticks
        last = world.nodes[3].driver.replica.journal
        before, outcome = last.tail, world.submit(3, b"x", mode)
        world.run_until(lambda: last.tail > before, 1.0, "the order", every_s=0.0001)
        world.network.cut.add((1, 3))
        world.network.break_link(1, 3, "cut off")  # before the master can say that it is committed
        world.nodes[2].driver.move_master(2)
        core = world.nodes[2].driver.replica.mastership.core
        world.run_until(lambda: core.role == "master", 1.0, "the handover", every_s=0.0001)
        opened_s = world.clock.seconds()
        world.run_until(lambda: outcome.answer is not None, 1.0, "an answer", every_s=0.0001)
        return outcome.ended_s - opened_s


class Election(unittest.SynchronousTestCase):
    """Who becomes master after all were gone."""

    def test_candidate_without_a_vote_lets_others_claim(self) -> None:
        """Its log was behind one that had taken its vote; first by its id, it put the others off for ever."""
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

    def test_newest_log_is_that_of_a_copy(self) -> None:
        """By it two others are a quorum, and by their own logs they are none: everybody waited for a lost disk."""
        world = settled(1, 4)
        for node_id in world.nodes:
            world.crash(node_id)
        disk = world.disks[1]
        taken_in = MemberRow(2, "new-x", False, Standing.CATCHING_UP, 1 << INCARNATION_BITS, 0, LEVEL)
        disk.entries.append(Entry(len(disk.entries) + 1, disk.log_epoch, members=MembersEntry((taken_in,))))
        world.change_disk(1, disk.copy("new-copy"))
        world.change_disk(2, Disk("new-x"))
        for node_id in world.nodes:
            world.restart(node_id)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()


class LostDisks(unittest.SynchronousTestCase):
    """What a node says whose disk is another one than before."""

    def test_flights_of_the_last_disk(self) -> None:
        """It said that nothing comes of a flight that it had proposed: that was aborted, and then committed."""
        Swarm(30, LOSSES).run()

    def test_last_log(self) -> None:
        """Nodes on empty disks claimed by the log of the only one that had any, and put that off for ever."""
        Swarm(18, LOSSES).run()

    def test_founder_with_another_disk(self) -> None:
        """A master that waits for somebody's disk to have the log does not wait for one that was set back."""
        world = World(13, 3)
        core = world.nodes[1].driver.replica.mastership.core
        world.run_until(lambda: core.role == "starting", 5.0, "everybody grants the first epoch", every_s=0.0001)
        world.crash(3)
        world.change_disk(3, world.disks[3].copy("another"))
        world.restart(3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.check()

    def test_answers_to_a_process_that_is_gone(self) -> None:
        """An older disk makes a node use names again; it hears nothing of what they stood for."""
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

"""Tests of applying log entries in slices, in simulated clusters."""

from collections.abc import Iterable

import attrs
from twisted.trial import unittest

from tests.simulation.machines.slices import SlicedRecorder, SlowApplies
from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from tests.tiers import THOROUGH, cpu_bound, extended
from txvbcast.config.settings import QueueConfig
from txvbcast.core.base import apply_progress
from txvbcast.errors import Committed, OutcomeUnknown, Overloaded
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Mode, Standing


class Stalls(SimObserver):
    """Makes every node pause 2000 times, which takes two seconds, before each transaction while ``is_on`` is true."""

    is_on = False

    def on_world(self, world: Cluster) -> None:
        world.make_recorder = lambda: SlicedRecorder(lambda: 2000 * self.is_on)


class ApplyBacklogTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.stalls = Stalls()
        self.world = World(1, 3, observers=[self.stalls])
        self.settle()
        self.master = self.world.master()
        self.driver = self.world.nodes[self.master].driver

    def settle(self) -> None:
        self.world.run_until(self.world.quiet, 30.0, "the cluster is idle", every_s=0.05)
        self.world.check()

    def begin_long(self, timeout_s: float = 5.0) -> Outcome:
        """Submit a long transaction, and return once all nodes are applying it."""
        self.stalls.is_on = True
        outcome = self.world.submit(self.master, b"k=long", timeout_s=timeout_s)
        self.world.run_until(lambda: all(node.driver.backlog.is_active for node in self.world.alive), 1.0, "slices")
        self.stalls.is_on = False
        return outcome

    def test_long_entry_changes_no_epoch_and_later_requests_wait_for_it(self) -> None:
        epoch, applied = self.driver.replica.journal.promised, self.driver.applied
        long = self.begin_long()
        read, later = self.world.read(self.master, b"k"), self.world.submit(self.master, b"other=1")
        self.world.run(1.0)
        self.assertEqual(self.driver.replica.journal.committed, applied + 2)
        self.assertEqual((self.driver.applied, self.driver.status()["applied"]), (applied, applied))
        self.assertEqual((long.answer, later.answer, read.seq), (None, None, None))
        self.settle()
        self.assertEqual(long.answer, Committed(applied + 1, 0, b"done k=long"))
        self.assertEqual(later.answer, Committed(applied + 2, 0, b"done other=1"))
        self.assertEqual((read.value, self.driver.replica.journal.promised), (b"long", epoch))

    def test_vote_waits_for_the_long_entry(self) -> None:
        self.begin_long()
        self.world.run(1.9)
        voted = self.world.submit(self.master, b"k=voted", Mode.TWO_PHASE)
        self.settle()
        self.assertIsInstance(voted.answer, Committed)

    def test_master_is_elected_during_a_long_entry(self) -> None:
        self.begin_long()
        self.world.crash(self.master)
        self.world.run_until(lambda: self.world.master() not in (0, self.master), 1.5, "a new master")
        self.assertTrue(all(node.driver.backlog.is_active for node in self.world.alive))

    def test_requests_time_out_while_they_wait(self) -> None:
        long = self.begin_long(timeout_s=0.5)
        read = self.world.read(self.master, b"k", timeout_s=0.5)
        self.world.run(0.7)
        self.assertIsInstance(long.answer, OutcomeUnknown)
        self.assertIn("timed out while this node was applying log entry", read.failed)
        self.settle()

    def test_half_full_backlog_rejects_transactions_and_full_backlog_is_worked_off(self) -> None:
        self.driver.view.apply_progress.bytes_max = 10_000
        long = self.begin_long()
        self.world.submit(self.master, b"a" * 6000)
        self.world.run(0.1)
        self.assertIsInstance(self.world.submit(self.master, b"rejected").answer, Overloaded)
        self.assertIsNone(long.answer)
        self.world.submit(self.master % 3 + 1, b"b" * 6000)
        self.world.run(0.1)
        self.assertIsInstance(long.answer, Committed)
        self.settle()

    def test_replay_finishes_long_entries_before_the_node_starts(self) -> None:
        self.begin_long()
        self.world.submit(self.master, b"other=1")  # its write also stores the commit watermark
        self.world.run(0.1)
        self.world.crash(self.master, keep=1.0)
        self.stalls.is_on = True
        self.world.restart(self.master)
        self.stalls.is_on = False
        self.assertEqual(self.world.nodes[self.master].recorder.registers[b"k"], b"long")
        self.settle()

    def test_backlog_is_worked_off_before_a_snapshot_is_installed(self) -> None:
        config = attrs.evolve(self.world.config, state_bytes=5000, queue=QueueConfig(max_bytes=1000))
        self.world = World(1, 3, config=config, observers=[self.stalls])
        self.settle()
        self.master = self.world.master()
        lagging = self.world.nodes[self.master % 3 + 1]
        self.begin_long()
        lagging.driver.slice_pause_s = 1.0
        lagging.deafen()
        lagging.reset_links("test")
        for number in range(40):
            self.world.submit(self.master, b"k=%d" % number)
            self.world.run(0.1)
        self.assertTrue(lagging.driver.backlog.is_active)
        lagging.listen()
        self.settle()  # long before the remaining pauses would be over
        self.assertEqual(lagging.recorder.registers, {b"k": b"39"})

    def test_node_with_a_large_backlog_fetches_no_more_entries_until_it_has_shrunk(self) -> None:
        self.patch(apply_progress, "FETCH_BYTES_MAX", 50_000)
        lagging = self.world.nodes[self.master % 3 + 1]
        self.begin_long()
        lagging.driver.slice_pause_s = 0.1
        self.world.network.cut.update((other, lagging.node_id) for other in self.world.nodes)
        for number in range(100):
            self.world.submit(self.master, b"k=%d" % number + bytes(10_000))
            self.world.run(0.03)
        self.world.network.cut.clear()
        self.world.run(2.0)
        self.assertTrue(50_000 < lagging.driver.backlog.size_bytes < 200_000, lagging.driver.backlog.size_bytes)
        lagging.driver.slice_pause_s = 0.001
        self.settle()

    def test_announcement_is_confirmed_during_a_long_entry(self) -> None:
        self.begin_long()
        member = self.master % 3 + 1
        self.world.nodes[member].driver.absences.begin("migrate_out", expected_s=1.0)
        self.world.run(0.5)
        self.assertIs(self.driver.replica.journal.dispatched_table[member].standing, Standing.INACTIVE)
        self.assertTrue(self.driver.backlog.is_active)

    def test_shutdown_does_not_wait_for_the_whole_entry(self) -> None:
        long = self.begin_long()
        stopped = self.world.stop(self.master)
        self.world.run(2 * self.driver.config.heartbeat.timeout_s + 0.01)
        self.successResultOf(stopped)
        self.driver.halt()
        self.assertIsInstance(long.answer, OutcomeUnknown)
        self.world.run(3.0)
        self.assertEqual(self.world.nodes[self.master].recorder.registers, {})


class RandomRunTests(unittest.SynchronousTestCase):
    def run_seeds(self, seeds: Iterable[int], rate_max: float) -> None:
        slowed = 0
        for seed in seeds:
            options = Options.draw(seed)
            slow = SlowApplies(seed, longest_s=1.0, bytes_max=20_000 if seed % 3 == 0 else None)
            Swarm(seed, attrs.evolve(options, rate=min(options.rate, rate_max), aimed=False), [slow]).run()
            slowed += slow.slowed
        self.assertGreater(slowed, 0)

    def test_invariants_hold_under_faults(self) -> None:
        self.run_seeds(range(1, 4), rate_max=20)

    @extended
    @cpu_bound
    def test_invariants_hold_in_many_runs(self) -> None:
        self.run_seeds(range(60 if THOROUGH else 4), rate_max=100)

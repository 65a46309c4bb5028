"""Clusters that recover with a gap in their log."""

import attrs
from twisted.trial import unittest

from tests.sim.mutants import QUIET
from tests.sim.test_bootstrap import BootstrapCase
from tests.simulation.options import ROTATION, Options
from tests.simulation.swarm import BEGAN_UNIX_S, Swarm
from tests.tiers import cpu_bound, extended
from txvbcast.api.http.metrics import METRICS, MetricsSample
from txvbcast.config import ProtocolConfig
from txvbcast.wire.messages import Role, Standing


class RecoveryTests(BootstrapCase):
    def recover(self, **options):
        world = self.start(3, **options)
        world.began_unix_s = BEGAN_UNIX_S
        self.write()
        self.save(1, 2, 3)
        self.restore(1, 2, 3)
        self.settle()
        return world

    def test_each_restore_of_the_same_disks_continues_above_all_earlier_seqs_and_revisions(self):
        world, seen = self.recover(), []
        for _ in range(2):
            self.write()
            seen.append((self.replica().journal.tail, world.nodes[1].kv_managers[0].store.revision))
            self.restore(1, 2, 3)
            world.forget_history(0.0)
            self.settle()
            ((gap,), store) = self.replica().journal.table.gaps, world.nodes[1].kv_managers[0].store
            self.assertTrue(gap.first < seen[-1][0] < gap.last and store.revision > seen[-1][1], (gap, seen))

    def test_metrics_and_queues_count_entries(self):
        world = self.recover()
        world.run(1.0)
        driver, count = world.nodes[1].driver, len(world.applied)
        sample = MetricsSample(driver.status(), driver.node_metrics, driver.view.count_entries)
        found = {each.name: [*each.read(sample)] for each in METRICS if "_log_" in each.name and "entries" in each.name}
        self.assertEqual(list(found.values()), [[(count,)]] * 4, found)
        self.assertEqual([each["lag"] for each in sample.status["members"]], [0, 0, 0])

    def test_gap_causes_no_snapshot_and_a_new_member_receives_the_whole_log(self):
        world = self.recover()
        self.add(4, Role.MEMBER)
        self.assertEqual([disk.state for disk in world.disks.values()], [""] * 4)
        self.assertEqual(world.disks[4].entries, world.applied)

    def test_entries_before_a_gap_are_retained_for_an_absent_member(self):
        world = self.start(3, config=ProtocolConfig(1, (), state_bytes=2000))
        world.began_unix_s = BEGAN_UNIX_S
        for _ in range(10):
            self.write()
        self.save(1, 2, 3)
        self.restore(1, 2, 3)
        self.settle()
        world.crash(3)
        world.run_until(lambda: self.replica().journal.committed_table[3].standing is Standing.FAILED, 10, "a failure")
        begin = self.replica().journal.begin
        for _ in range(20):
            self.write()
        self.assertGreater(len(self.replica().journal.marks), 2)
        self.assertEqual(self.replica().journal.begin, begin)


class DrawTests(unittest.SynchronousTestCase):
    def test_random_runs_recover_in_every_kind_of_cluster(self):
        runs = [options for seed in range(20 * len(ROTATION)) if (options := Options.draw(seed)).recoveries]
        features = {
            "several": [len(each.recoveries) > 1 for each in runs],
            "by an operator": ["replaced" in each.recoveries for each in runs],
            "five nodes": [each.nodes == 5 for each in runs],
            "witness": [each.witness for each in runs],
            "slices": [bool(each.apply_s) for each in runs],
        }
        self.assertEqual([name for name, found in features.items() if not any(found)], [])


@extended
@cpu_bound
class RunTests(unittest.SynchronousTestCase):
    def test_run_with_five_nodes_a_witness_slices_and_absences_makes_several_gaps(self):
        options = attrs.evolve(QUIET, nodes=5, witness=True, apply_s=0.05, rate=5.0, seconds=20.0, state_bytes=10_000)
        options = attrs.evolve(options, faults=("announced",), fault_every_s=3.0, recoveries=("copied",) * 3)
        world = Swarm(0, options).run()
        self.assertGreater(sum(entry.first != entry.seq for entry in world.applied), 1)

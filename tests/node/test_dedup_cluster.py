"""Deduplication in a simulated cluster whose tables are small."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.errors import Settlement
from txvbcast.node.managers.dedup import DedupLimits
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Standing


class SmallTables(SimObserver):
    def on_world(self, world: Cluster) -> None:
        world.dedup_limits = DedupLimits(results=4, sessions=2, fingerprints=4)


class SmallTableTests(unittest.SynchronousTestCase):
    def test_all_nodes_use_the_limits_of_the_cluster(self) -> None:
        world = World(observers=[SmallTables()])
        for name in "abc":
            world.submit(1, name.encode(), request_id=name)
        drivers = [node.driver for node in world.nodes.values()]
        world.run_until(lambda: all(each.resource_managers.outcome("c") for each in drivers), 5.0, "the last request")
        self.assertEqual([each.resource_managers.outcome("a") for each in drivers], [None] * 3)

    def test_forwarded_request_is_not_applied_again_after_its_session_was_forgotten(self) -> None:
        world = World(observers=[SmallTables()])
        world.run_until(world.quiet, 30.0, "the cluster is idle")
        master, absent = world.nodes[1].driver, world.nodes[3].driver
        absent.absences.begin("migrate_out", 600.0)
        world.run_until(
            lambda: absent.view.dispatched_table[3].standing is Standing.INACTIVE, 5.0, "node 3 is inactive"
        )
        world.network.clogged[1, 3] = world.clock.seconds() + 0.3
        outcome = world.submit(3, b"a", request_id="a")
        world.run_until(lambda: bool(master.outcome("a")), 5.0, "the first attempt is applied")
        for name in "bc":
            world.submit(1, name.encode(), request_id=name)
        world.run_until(lambda: not master.outcome("a"), 5.0, "its session is forgotten")
        world.network.break_link(1, 3, "for the test")
        world.run_until(lambda: outcome.kind != "waiting", 5.0, "the response")
        self.assertEqual([payload for _, payload in world.nodes[1].recorder.applied], [b"a", b"b", b"c"])
        self.assertIn("was applied earlier", str(outcome.answer))

    def test_settlement_without_since_reports_only_what_is_certain(self) -> None:
        world = World(observers=[SmallTables()])
        for name in "abcdefgh":
            outcome = world.submit(1, name.encode(), request_id=name)
            world.run_until(lambda outcome=outcome: outcome.kind != "waiting", 5.0, "the response")
        answers = []
        for name in ("h", "e", "a", "never used"):
            settled = world.nodes[2].driver.settle(name).addErrback(lambda failure: failure.value.code)
            world.run_until(lambda settled=settled: settled.called, 5.0, "the settlement")
            answers.append(self.successResultOf(settled))
        self.assertEqual(answers, [Settlement(True, outcome.answer), Settlement(True), *["session-forgotten"] * 2])

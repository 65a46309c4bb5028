"""Corruption checks of resource managers that provide only ``snapshot()``, in simulated clusters."""

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import capturedLogs, formatEvent
from twisted.trial import unittest
from zope.interface import implementer

from tests.simulation.world import World
from txvbcast.cli.diagnostics.data_checks import of_data
from txvbcast.core.replication import plain_results
from txvbcast.interfaces import IResourceManager, Tx
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.labels import CHECK_DATABASES, CHECK_MARKER
from txvbcast.wire.messages import ChangeMember, MemberChange

INTERVAL_S = 3.0


@implementer(IResourceManager)
class Pool:
    """A manager whose snapshot is ``state``, or the result of calling that."""

    required_mode = "broadcast"

    def __init__(self, name: str) -> None:
        self.name, self.applied_seq, self.calls = name, 0, 0
        self.state: bytes | Callable[[], object] = b"equal"

    def prepare(self, tx: Tx) -> bool:
        return True

    def commit(self, tx: Tx) -> bytes:
        return b""

    def abort(self, tx: Tx) -> None:
        pass

    def snapshot(self) -> Any:
        self.calls += 1
        return self.state() if callable(self.state) else self.state

    def restore(self, state: bytes, seq: int) -> None:
        pass


@attrs.define(eq=False, slots=False)
class Pools(SimObserver):
    """Gives every node some pools. ``settings`` has the attributes of the first at each start of a node."""

    interval_s: float
    names: tuple[str, ...]
    settings: dict[int, dict[str, object]] = attrs.field(factory=dict)

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.further_managers = lambda: [Pool(name) for name in self.names]
        world.config = attrs.evolve(world.config, check_interval_s=self.interval_s)

    def on_life(self, node: SimNode) -> None:
        for manager in node.managers[:1]:
            vars(manager).update(self.settings.get(node.node_id, {}))


class PlainCase(unittest.TestCase):
    def start(self, nodes: int, interval_s: float = 0.0, names: tuple[str, ...] = ("pool",), **options: Any) -> None:
        self.pools = Pools(interval_s, names)
        self.world = World(1, nodes, observers=(self.pools,), **options)
        self.world.run(2)

    def pool(self, node_id: int) -> Pool:
        return self.world.nodes[node_id].managers[0]

    def set(self, *node_ids: int, **attributes: object) -> None:
        for node_id in node_ids:
            self.pools.settings.setdefault(node_id, {}).update(attributes)
            vars(self.pool(node_id)).update(attributes)

    def calls_during(self, action: Callable[[], object]) -> list[int]:
        """Return the number of calls of ``snapshot()`` on each node."""
        for node_id in self.world.nodes:
            self.pool(node_id).calls = 0
        action()
        return [self.pool(node_id).calls for node_id in self.world.nodes]

    def check(self, asked: int = 1) -> dict[str, Any]:
        done = self.world.nodes[asked].driver.check_corruption(5.0)
        self.world.run_until(lambda: bool(done.called and not done.paused), 6, "the check is over", 0.05)
        self.world.run(0.5)
        return self.successResultOf(done)

    def results(self, report: dict[str, Any]) -> tuple[str, list[int]]:
        """Return the result of a check, and the nodes that differ."""
        return report["result"], [node["node_id"] for node in report["nodes"] if node["result"] == "undecided"]

    def status(self, node_id: int) -> Any:
        return self.world.nodes[node_id].driver.status()

    def reporters(self) -> list[int]:
        checks = {node.node_id: node.driver.check_status() for node in self.world.alive}
        return sorted(node_id for node_id, check in checks.items() if check and check["reason"])

    def restart(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.world.crash(node_id)
            self.world.restart(node_id)
            self.world.run(4)


class DifferenceTests(PlainCase):
    def test_equal_snapshots_are_compared(self) -> None:
        for nodes in (1, 2, 3):
            self.start(nodes)
            report = self.check(nodes)
            self.assertEqual((report["result"], report["not_compared"], self.reporters()), ("ok", [], []))

    def test_difference_is_reported_by_all_with_both_causes(self) -> None:
        for odd, asked in ((1, 1), (1, 2), (3, 1), (3, 3)):
            self.start(3)
            self.set(odd, state=b"other")
            report = self.check(asked)
            self.assertEqual((self.results(report), self.reporters()), (("undecided", [odd]), [1, 2, 3]))
            self.assertEqual((report["differing_snapshots"], report["only_snapshots_differ"]), (["pool"], True))
            self.assertRegex(
                report["reason"], f"pool differs from the others on node {odd}; .* either .* state .* bytes"
            )
            (finding,) = of_data(self.status(2))
            self.assertEqual((finding.state, finding.detail), ("problem", report["reason"]))
            self.assertIn("is_compared = False", finding.advice)

    def test_difference_stops_and_withholds_nothing(self) -> None:
        for nodes in (2, 3):
            self.start(nodes)
            self.set(2, state=b"other")
            self.assertEqual(self.results(self.check()), ("undecided", [2] if nodes == 3 else [1, 2]))
            self.world.run(3)
            self.assertEqual([self.status(k)["state_on_disk"]["withheld"] for k in self.world.nodes], [None] * nodes)
            self.assertEqual([event for _, _, event in self.world.events if event["kind"] == "state_differs"], [])

    def test_other_difference_is_reported_beside_it(self) -> None:
        self.start(2)
        self.set(2, state=b"other")
        self.world.nodes[2].kv_managers[0].store.leases.now["99"] = 1
        report = self.check()
        self.assertRegex(report["reason"], "no majority.*; .* pool differs between node 1, node 2")
        self.assertFalse(report["only_snapshots_differ"])

    def test_witness_takes_no_part(self) -> None:
        self.start(3, witnesses=frozenset({3}))
        self.assertEqual(self.check()["not_compared"], [])
        self.set(2, state=b"other")
        self.assertEqual((self.results(self.check()), self.reporters()), (("undecided", [1, 2]), [1, 2]))

    def test_each_of_many_managers_is_compared(self) -> None:
        self.start(3, names=tuple(f"pool{k:02}" for k in range(3 * plain_results.RESULTS_PER_BEAT)))
        self.world.nodes[3].managers[-1].state = b"other"
        report = self.check(2)
        self.assertEqual((report["differing_snapshots"], report["not_compared"]), ([self.pools.names[-1]], []))

    def test_managers_beyond_the_limit_are_not_compared(self) -> None:
        self.patch(plain_results, "MANAGERS_MAX", 1)
        self.start(3)
        self.assertEqual(self.check()["not_compared"], ["recorder"])


class EndTests(PlainCase):
    def start_differing(self, nodes: int, *odd: int) -> None:
        self.start(nodes)
        self.set(*odd, state=b"other")
        self.assertEqual(self.check()["result"], "undecided")

    def test_report_ends_when_a_later_check_agrees(self) -> None:
        for nodes in (2, 3):
            self.start_differing(nodes, 2)
            self.set(2, state=b"equal")
            self.assertEqual((self.check()["result"], self.reporters()), ("ok", []))

    def test_report_outlasts_a_rolling_restart(self) -> None:
        self.start_differing(3, 3)
        self.restart(1, 2, 3)
        self.assertEqual(self.reporters(), [1, 2, 3])

    def test_report_outlasts_checks_without_the_node_that_differs(self) -> None:
        self.start_differing(3, 3)
        self.world.crash(3)
        self.world.run(3)
        self.assertEqual((self.check()["result"], self.reporters()), ("undecided", [1, 2]))

    def test_agreement_among_the_nodes_that_differ_does_not_end_it(self) -> None:
        self.start_differing(5, 4, 5)
        self.set(1, 2, 3, state=b"")
        self.assertEqual(self.results(self.check()), ("undecided", [4, 5]))

    def test_report_ends_when_the_node_is_removed(self) -> None:
        self.start_differing(4, 4)
        self.world.crash(4)
        self.world.run(3)
        self.world.change_member(1, ChangeMember(MemberChange.REMOVE, 4))
        self.world.run(2)
        self.assertEqual(self.reporters(), [])

    def test_report_ends_at_once_when_all_opt_out(self) -> None:
        self.start_differing(3, 3)
        self.set(1, 2, 3, is_compared=False)
        self.assertEqual((self.reporters(), self.calls_during(self.check)), ([], [0, 0, 0]))
        self.assertEqual(self.check()["not_compared"], ["pool"])

    def test_report_ends_at_the_next_check_when_the_node_that_differs_opts_out(self) -> None:
        for nodes, odd in ((2, 1), (2, 2), (3, 1), (3, 3)):
            self.start_differing(nodes, odd)
            self.set(odd, is_compared=False)
            report = self.check(2)
            self.assertEqual((report["result"], report["not_compared"], self.reporters()), ("ok", ["pool"], []))

    def test_other_nodes_are_compared_if_one_opts_out(self) -> None:
        self.start_differing(3, 3)
        self.set(1, is_compared=False)
        self.assertEqual((self.results(self.check(2)), self.reporters()), (("undecided", [2, 3]), [2, 3]))


class CallTests(PlainCase):
    def slow_down(self, node_id: int, timeouts: float) -> None:
        """Make a node's ``snapshot()`` take that many heartbeat timeouts."""
        node, state = self.world.nodes[node_id], self.pool(node_id).state

        def snapshot() -> object:
            node.clock._behind_s -= timeouts * self.world.config.heartbeat.timeout_s
            return state() if callable(state) else state

        self.pool(node_id).state = snapshot

    def periodic_calls(self) -> list[int]:
        """Return the number of calls on each node in the next periodic check."""
        seq = (self.status(1)["corruption_check"] or {"seq": 0})["seq"]

        def is_checked() -> bool:
            return (self.status(1)["corruption_check"] or {"seq": 0})["seq"] > seq

        return self.calls_during(lambda: self.world.run_until(is_checked, 2 * INTERVAL_S, "a check is over", 0.1))

    def test_periodic_check_finds_a_difference(self) -> None:
        self.start(3, INTERVAL_S)
        self.set(3, state=b"other")
        self.assertEqual(self.periodic_calls(), [1, 1, 1])
        self.world.run_until(lambda: self.reporters() == [1, 2, 3], 1, "all nodes report it")

    def test_periodic_check_of_a_single_node_calls_nothing(self) -> None:
        self.start(1, INTERVAL_S)
        self.assertEqual(self.periodic_calls(), [0])

    def test_only_periodic_checks_skip_a_slow_snapshot_and_keep_its_report(self) -> None:
        self.start(3, INTERVAL_S)
        self.set(3, state=b"other")
        self.slow_down(2, 0.45)
        self.slow_down(3, 0.55)
        self.assertEqual(self.periodic_calls(), [1, 1, 1])
        with capturedLogs() as events:
            self.assertEqual([self.periodic_calls(), self.periodic_calls()], [[1, 1, 0]] * 2)
        self.assertEqual(sum("over half the heartbeat timeout" in formatEvent(each) for each in events), 1)
        self.assertEqual((self.status(1)["corruption_check"]["not_compared"], self.reporters()), (["pool"], [1, 2, 3]))
        self.set(3, state=b"equal")
        self.assertEqual((self.calls_during(self.check), self.reporters()), ([1, 1, 1], []))
        self.assertEqual(self.periodic_calls(), [1, 1, 1])

    def test_check_on_demand_waits_for_a_member_that_a_slow_snapshot_has_made_fail(self) -> None:
        def stall() -> bytes:
            self.world.clock.post(0.0, self.world.freeze, 3)
            self.world.clock.post(2.5 * self.world.config.heartbeat.timeout_s, self.world.thaw, 3)
            return b"other"

        self.start(3)
        self.slow_down(2, 0.6)
        self.set(3, state=stall)
        self.assertEqual(self.results(self.check(2)), ("undecided", [3]))
        self.assertIn("node_failed", [event["kind"] for _, _, event in self.world.events])

    def called_after_restart(self) -> list[int]:
        """Restart all nodes, and return those that call ``snapshot()`` in the time of two periodic checks."""
        for node_id in (1, 2, 3):
            self.world.crash(node_id, keep=1.0)
        for node_id in (1, 2, 3):
            self.world.restart(node_id)
        self.world.run(2.5 * INTERVAL_S)
        return [node_id for node_id in (1, 2, 3) if self.pool(node_id).calls]

    def test_periodic_checks_skip_a_slow_snapshot_after_a_restart_until_a_call_is_quick(self) -> None:
        self.start(3, INTERVAL_S)
        self.world.nodes[1].driver.submit("pool", b"")  # a start calls snapshot() of a manager that has had none
        self.slow_down(3, 0.55)
        self.assertEqual(self.periodic_calls(), [1, 1, 1])
        self.assertEqual(self.called_after_restart(), [1, 2])
        self.assertEqual(self.calls_during(self.check), [1, 1, 1])
        self.assertEqual(self.called_after_restart(), [1, 2, 3])

    def test_quick_snapshot_writes_no_record(self) -> None:
        self.start(3, INTERVAL_S)
        self.slow_down(3, 0.45)
        self.assertEqual(self.periodic_calls(), [1, 1, 1])
        self.assertEqual(self.world.nodes[3].driver.disk.store.read_comparisons(), b"")

    def test_slow_call_for_an_ordinary_snapshot_counts(self) -> None:
        self.start(3, INTERVAL_S)
        self.slow_down(3, 0.55)
        self.world.nodes[3].driver.resource_managers.capture_for_request()
        self.assertEqual(self.periodic_calls(), [1, 1, 0])

    def test_check_for_a_decision_of_a_node_calls_nothing_and_postpones_no_periodic_one(self) -> None:
        self.start(3, INTERVAL_S)

        def check_databases(times: int) -> None:
            for _ in range(times):
                self.world.nodes[1].driver.submit(CHECK_MARKER, CHECK_DATABASES)
                self.world.run(INTERVAL_S / 2)

        self.periodic_calls()
        self.assertEqual(self.calls_during(lambda: check_databases(1)), [0, 0, 0])
        self.assertEqual(self.calls_during(lambda: check_databases(2)), [1, 1, 1])

    def test_node_calls_nothing_for_the_checks_that_it_replays_or_has_missed(self) -> None:
        self.start(3)
        for is_down in (False, False, True, True):
            if is_down and self.world.nodes[3].running:
                self.world.crash(3)
                self.world.run(3)
            self.check()
        self.world.restart(3)
        self.world.run(0.001)
        at_start = self.pool(3).calls  # the node may take a first snapshot
        self.world.run(4)
        self.assertLessEqual(at_start, 1)
        self.assertLessEqual(self.pool(3).calls, 1)
        self.assertEqual((self.calls_during(self.check), self.reporters()), ([1, 1, 1], []))

    def test_manager_whose_own_data_is_ahead_is_left_out(self) -> None:
        self.start(3)
        managers = self.world.nodes[1].driver.resource_managers
        managers.held_at_start["pool"] = 9
        self.assertEqual([dict(managers.plain.compute(seq, False))["pool"] is None for seq in (9, 10)], [True, False])

    def test_manager_without_a_usable_snapshot_is_left_out(self) -> None:
        def raising(error: Exception) -> Callable[[], object]:
            def snapshot() -> object:
                raise error

            return snapshot

        for state, logged in (
            (raising(NotImplementedError()), 0), (b"", 0), (lambda: None, 0),
            (raising(OSError("broken")), 1), (Deferred, 1), (lambda: "text", 1),
        ):  # fmt: skip
            self.start(3)
            self.set(3, state=state)
            with capturedLogs() as events:
                report = self.check()
            self.assertEqual((report["result"], report["not_compared"]), ("ok", ["pool"]))
            self.assertEqual(sum("out of the corruption check" in formatEvent(each) for each in events), logged)
            self.assertIsNone(self.status(3)["state_on_disk"]["problem"])

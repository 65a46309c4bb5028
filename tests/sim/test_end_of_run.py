"""The checks at the end of a random run object to each kind of leftover, and to state that a restart changes."""

import re
from collections import Counter
from random import Random

import attrs
from twisted.internet.task import LoopingCall
from twisted.trial import unittest

from tests import ROOT
from tests.sim.mutants import QUIET
from tests.simulation import swarm
from tests.simulation.campaign import run_seed
from tests.simulation.checks.lasting_state import COUNTERS, LASTING, PERIODIC, UNTIL_NEXT_WRITES
from tests.simulation.checks.leaks import PACKAGES
from tests.simulation.faults.bad_reads import BadReads
from tests.simulation.machines.scarcity import Ballast
from tests.simulation.world import World
from txvbcast.core.base.inputs import PastAbsence
from txvbcast.kv.history import STEP_PARTS, KeyHistory
from txvbcast.node.managers.dedup import DedupTable
from txvbcast.node.snapshots.snapshot_storage import SnapshotStorage
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.observer import SimObserver

SHORT = attrs.evolve(
    QUIET, seconds=2.0, rate=10.0, retries=1.0, disk_s=(0.0002, 0.002), state_bytes=10_000, final_restart=True
)


class AtPeace(SimObserver):
    """Calls a function with node 2 when the faults end."""

    def __init__(self, call) -> None:
        self.call = call

    def on_fault(self, what: str) -> None:
        if what == "peace":
            self.call(self.world.nodes[2])


class LeftForWrites(AtPeace):
    """Gives the idle node 2 a value in each field that only a further write releases."""

    def __init__(self) -> None:
        super().__init__(self.leave)

    def leave(self, node) -> None:
        if not self.world.quiet():
            node.clock.callLater(0.001, self.leave, node)
            return
        node.kv_managers[0].store.history._garbage += [None] * 5 * STEP_PARTS
        node.driver.resource_managers._dedup._refused.add(0)
        node.store.remember(PastAbsence(2, "snapshot", "job", 1.0, 1.0, 1.0, 1.0, "told", True, "", "done"))


class LeakTests(unittest.SynchronousTestCase):
    def assert_found(self, leave, name: str) -> None:
        self.patch(swarm, "RELEASE_S", 3.0)
        violation = run_seed(1, options=SHORT, observers=[AtPeace(leave)]).violation
        self.assertRegex(violation, f"^invariant 46: .* node 2 has {re.escape(name)}")

    def test_run_without_a_leftover_passes(self) -> None:
        self.assertEqual(run_seed(1, options=SHORT).violation, "")

    def test_pin_is_found(self) -> None:
        self.assert_found(lambda node: node.driver.snapshotter.pin_snapshot(), "SnapshotStorage._pinned")

    def test_field_that_no_list_names_is_found(self) -> None:
        for value in ([1], {1: 2}, True):
            self.assert_found(lambda node, value=value: setattr(node.driver.admin, "new", value), "Admin.new")

    def test_counter_is_found(self) -> None:
        def count(node) -> None:
            node.driver.replica.participant.held_bytes += 1

        self.assert_found(count, "Participant.held_bytes")

    def test_second_periodic_timer_is_found(self) -> None:
        self.assert_found(lambda node: node.assembled.snapshot_monitor.start(), "timers for SnapshotMonitor._poll = 2")

    def test_file_is_found(self) -> None:
        def write(node) -> None:
            node.store.snapshots.keep = lambda names: None
            node.disk.files["stray"] = b""

        self.assert_found(write, "the file")

    def test_unanswered_lease_request_is_found(self) -> None:
        def lose_request(node) -> None:
            node.assembled.leases._send = lambda to, message: None
            node.assembled.leases.look_up(7)

        self.assert_found(lose_request, "OutstandingRequests.")

    def test_what_the_next_writes_release_is_no_leak(self) -> None:
        self.patch(swarm, "RELEASE_S", 3.0)
        left = LeftForWrites()
        self.assertEqual(run_seed(1, options=SHORT, observers=[left]).violation, "")
        self.assertIn("release", left.world.nodes[2].kv_managers[0].store.values)

    def test_what_the_next_writes_should_release_is_found_if_they_do_not(self) -> None:
        self.patch(swarm, "RELEASE_S", 3.0)
        self.patch(swarm, "RELEASE_WRITES", 200)
        self.patch(KeyHistory, "free_some", lambda history: False)
        violation = run_seed(1, options=SHORT, observers=[LeftForWrites()]).violation
        self.assertRegex(violation, "^invariant 46: [^;]* node 2 has KeyHistory._garbage[^;]*$")

    def test_timers_of_an_observer_are_no_leak(self) -> None:
        def poll(node) -> None:
            timer = LoopingCall(lambda: None)
            timer.clock = node.clock
            timer.start(0.5)

        self.assertEqual(run_seed(1, options=SHORT, observers=[AtPeace(poll)]).violation, "")

    def test_custom_manager_without_snapshots_fails_no_run(self) -> None:
        class Unsaved(Ballast):
            pass

        class Added(SimObserver):
            def on_world(self, world) -> None:
                world.further_managers = lambda: [Unsaved(b"")]

        options = attrs.evolve(SHORT, seconds=8.0, faults=("crashed",), fault_every_s=1.0, bad_reads=True)
        result = run_seed(1, options=options, observers=[Added()])
        self.assertEqual((result.violation, result.checks_skipped["leaks"]), ("", 3))

    def test_each_listed_name_belongs_to_exactly_one_class(self) -> None:
        """A class of the same name would be exempted too."""
        paths = (path for package in PACKAGES for path in (ROOT / package.replace(".", "/")).rglob("*.py"))
        classes = Counter(name for path in paths for name in re.findall(r"^class (\w+)", path.read_text(), re.M))
        kinds = {name.partition(".")[0] for name in LASTING | COUNTERS | PERIODIC | UNTIL_NEXT_WRITES}
        self.assertEqual({kind: classes[kind] for kind in kinds if classes[kind] != 1}, {})


class RestartTests(unittest.SynchronousTestCase):
    def test_node_whose_tables_differ_is_found(self) -> None:
        forget = AtPeace(lambda node: node.driver.resource_managers._dedup._sessions.popitem())
        violation = run_seed(1, options=SHORT, observers=[forget]).violation
        self.assertRegex(violation, "^invariant 60: node 2 differs from node 1: row '0' of its requests")

    def test_table_that_a_restart_loses_is_found(self) -> None:
        restore_rows = DedupTable.restore_rows
        self.patch(
            DedupTable,
            "restore_rows",
            lambda table, rows: restore_rows(table, {k: v for k, v in rows.items() if k != "0"}),
        )
        self.assertRegex(run_seed(1, options=SHORT).violation, "^invariant 60: a restart has changed node")
        self.flushLoggedErrors(Violation)


class OperatorTests(unittest.SynchronousTestCase):
    options = attrs.evolve(SHORT, seconds=12.0, rate=20.0, operators=True, full_disks=True, bad_reads=True)

    def test_commands_and_faulty_disks_harm_no_cluster(self) -> None:
        result = run_seed(1, options=self.options)
        self.assertEqual(result.violation, "")
        self.assertLessEqual({"disk_full", "bad_read"}, set(result.faults))

    def test_log_is_spared_only_until_the_feature_level_permits_snapshots(self) -> None:
        world = World(1, 3, upgraded=1)
        BadReads(Random(1)).on_world(world)
        world.crash(3)  # the level does not rise without a member

        def has_bad_log() -> bool:
            return any(node.store.fails_next_read for node in world.alive)

        world.run(20.0)
        self.assertEqual((world.nodes[1].driver.replica.journal.committed_table.level, has_bad_log()), (1, False))
        world.restart(3)
        world.run(20.0)
        self.assertTrue(has_bad_log())

    def test_deletion_of_a_pinned_file_is_found(self) -> None:
        self.patch(SnapshotStorage, "pin", lambda storage: storage.latest)
        self.patch(SnapshotStorage, "unpin", lambda storage, snapshot: None)
        violations = (run_seed(seed, options=self.options).violation for seed in range(20))
        self.assertTrue(any(each.startswith("invariant 61: ") for each in violations))

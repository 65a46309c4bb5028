"""No backup and no member gets a doubtful snapshot, in simulated clusters."""

import attrs

from tests.node.database import Database, Table
from tests.node.dump_cases import RulesCase, TwoManagersCase
from tests.node.test_database_cluster import WorldWithStores
from tests.node.test_database_snapshots import DumpCase, NodeOrWitness
from tests.node.test_snapshotter import Sum
from txvbcast.cli.diagnostics.cluster_checks import of_cluster
from txvbcast.cli.diagnostics.dump_checks import of_copies, of_initial_rows
from txvbcast.core.base.membership_table import NEW_DISK
from txvbcast.errors import StoreError
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.node.snapshots.snapshot_monitor import POLL_INTERVAL_S
from txvbcast.store.memory import Disk
from txvbcast.testing.simulation import Simulation
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import ChangeMember, MemberChange, Role

#: The copy has the majority's rows, and nobody is warned. Any other cell has the words of the warning.
QUIET = ""
COPIES = ("backup", "join", "lost_disk", "self_repair")
TABLE = {
    "outage": ("connection refused", QUIET, QUIET, QUIET),
    "changed_schema": (QUIET, QUIET, QUIET, QUIET),
    "neighbour": (QUIET, QUIET, QUIET, QUIET),
}


class CopyCase(TwoManagersCase):
    """Node 1 has the condition. It is the first source of a new disk, unless an outage ends its mastership."""

    def check(self):
        result = self.outcome(self.driver(1).check_corruption(5.0))["result"]
        self.world.run(1.0)
        return result

    def advice(self, node):
        return "; ".join(each.advice for each in of_cluster(self.driver(node).admin.status()))

    def restart_master(self):
        self.restart(1)
        self.until(lambda: self.driver(2).view.master == 1)

    def remove(self, node):
        self.world.crash(node)
        self.assertIsNone(self.outcome(self.world.change_member(1, ChangeMember(MemberChange.REMOVE, node))))

    def damage_memory(self, node):
        """Commit a key to which one node gives another value."""
        manager = self.world.nodes[node].kv_managers[0]
        commit, wrong = manager.commit_in_slices, [put_payload("key", b"wrong")]
        patch = self.patch(manager, "commit_in_slices", lambda run: commit(attrs.evolve(run, payloads=wrong)))
        self.outcome(self.driver(node).submit("kv", put_payload("key", b"right")))
        patch.restore()

    def outage(self):
        self.stop_databases(1)
        self.databases[2].held.add("read")  # a slow dump makes the new disk try the other members
        self.databases[3].held.add("read")
        for node in (2, 3):
            self.world.clock.post(20.0, self.databases[node].release)

    def changed_schema(self):
        for database in self.databases.values():
            database.rows[:] = [row + b"!" for row in database.rows] + [b"initial"]

    def neighbour(self):
        self.write_second()

    def copy_by_backup(self):
        """Load what a backup has, which is the node's snapshot and log, into empty databases."""
        warning = self.back_up(1)
        self.world.crash(1)
        self.databases[1], self.second[1] = Database(), Database()
        self.world.restart(1)
        self.served(1)
        self.assertNotIn("replaying the whole log", self.logged())
        return 1, warning

    def copy_by_join(self):
        self.join()
        return 4, self.served(4)

    def copy_by_lost_disk(self):
        self.second[3] = Database()
        self.replace_disk(3)
        return 3, self.served(3)

    def copy_by_self_repair(self):
        """Replace only the log store, as a repair does, while the database misses a transaction."""
        self.world.crash(3)
        self.until(lambda: self.driver(2).view.master in (1, 2) and 3 not in self.driver(2).view.table.normal)
        self.write(2)
        self.world.change_disk(3, Disk(f"{NEW_DISK}repaired", admitted=self.world.disks[3].admitted))
        self.world.restart(3)
        return 3, self.served(3)

    def served(self, node):
        """Wait until a node has caught up, and return the warnings of its sources."""
        self.until(lambda: node in self.world.nodes and self.driver(node).view.is_normal)
        self.until(lambda: self.driver(node).applied == max(self.driver(k).applied for k in (1, 2)))
        return "".join(line for line in self.logged().splitlines() if line.startswith("serving the new disk"))


class TableTests(CopyCase):
    """One test for each cell of :data:`TABLE`."""


def _cell(condition, copy, expected):
    def test(self):
        self.write(1, 3)
        self.settle()
        getattr(self, condition)()
        node, warning = getattr(self, f"copy_by_{copy}")()
        self.assertRegex(warning, expected or "^$")
        self.assertEqual(self.databases[node].rows, self.databases[2].rows)
        self.assertEqual(self.second[node].rows, self.second[2].rows)

    return test


for _condition, _row in TABLE.items():
    for _copy, _expected in zip(COPIES, _row, strict=True):
        setattr(TableTests, f"test_{_copy}_after_{_condition}", _cell(_condition, _copy, _expected))


class TieCase(CopyCase):
    """Node 3 is down, so nothing decides between node 1 and the damaged node 2."""

    has_second = False
    config = DumpCase.config
    words = "table differs between"

    def setUp(self):
        super().setUp()
        self.write(1)
        self.settle()
        self.world.crash(3)
        self.damage()
        self.assertEqual(self.check(), "undecided")

    def damage(self):
        self.databases[2].rows.append(b"stray")

    def save_damage(self):
        for node in (1, 2):
            self.assertIsNone(self.outcome(self.driver(node).rewrite_snapshot()))

    def data(self, node):
        return self.databases[node].rows

    def return_behind_the_log(self):
        applied = self.driver(3).applied
        self.grow_log(4)
        self.until(lambda: min(self.driver(node).view.log_begin for node in (1, 2)) > applied)
        self.world.restart(3)


class TieTests(TieCase):
    def test_backups_are_refused_without_a_new_dump(self):
        for node in (1, 2):
            self.assertIn(self.words, self.back_up(node))
            self.assertEqual((self.dumps(node), self.driver(node).database_guard.copy_gate.is_healthy()), (1, False))
        self.assertIn(self.words, next(of_copies(self.snapshot(1))).detail)

    def test_new_member_waits_and_says_why(self):
        self.join()
        self.assertRegex(self.refused(4), f"^node 1 gives no copy: .*{self.words}.*see docs.*; node 2 gives no copy")
        self.world.run(2 * POLL_INTERVAL_S)
        self.assertEqual(self.logged().count("waiting for a copy of the data: node 1 gives no copy"), 1)
        self.assertIn("waits for a copy", self.advice(4))
        self.assertEqual(self.databases[4].calls, ["start"])

    def test_member_that_is_behind_waits_until_the_wrong_member_has_a_new_disk(self):
        self.return_behind_the_log()
        self.assertIn(self.words, self.refused(3))
        self.assertIn(self.words, next(of_copies(self.driver(3).admin.status()["state_on_disk"])).detail)
        self.assertLess(self.driver(3).applied, self.driver(1).view.log_begin)
        self.replace_disk(2)
        self.settle()
        self.assertEqual([self.data(2), self.data(3), self.check()], [self.data(1), self.data(1), "ok"])
        self.assertEqual([self.back_up(node) for node in (1, 2, 3)], [""] * 3)

    def test_doubt_outlasts_a_restart_of_either_node(self):
        self.save_damage()
        for node in (2, 1):
            self.world.crash(node)
            self.world.restart(node)
            self.world.run(3.0)
            self.assertIn(self.words, self.back_up(node))

    def test_doubt_outlasts_a_restart_of_all_nodes(self):
        self.save_damage()
        for node in (1, 2):
            self.world.crash(node)
        self.world.restart(2)
        self.world.run(1.0)
        self.assertIn(self.words, self.back_up(2))


class MemoryTieTests(TieTests):
    words = "different data in memory"

    def damage(self):
        self.damage_memory(2)

    def data(self, node):
        return list(self.world.nodes[node].kv_managers[0].items())

    def test_etcd_snapshots_share_the_doubt(self):
        self.assertIn(self.words, self.driver(1).database_guard.copy_gate.memory_doubt())

    def test_restart_of_all_nodes_that_undoes_the_damage_ends_the_doubt(self):
        for node in (1, 2):
            self.world.crash(node)
        for node in (1, 2):
            self.world.restart(node)
        self.until(
            lambda: not any(self.driver(node).database_guard.copy_gate.doubt() for node in (1, 2)), 3 * POLL_INTERVAL_S
        )


class RepairByHandTests(TieCase):
    def test_dump_from_before_the_repair_is_replaced_before_a_member_gets_it(self):
        self.assert_replaced(lambda: None)

    def test_restart_after_the_repair_does_not_forget_that(self):
        def restart():
            self.until(lambda: self.data(2) == self.data(1))  # a database without a later write reloads its dump
            self.world.crash(2)
            self.world.restart(2)
            self.world.run(3.0)

        self.assert_replaced(restart)

    def assert_replaced(self, after_repair):
        self.save_damage()
        applied = self.driver(3).applied
        self.grow_log(4)
        self.until(lambda: self.driver(2).view.log_begin > applied)
        self.world.run(POLL_INTERVAL_S)
        self.patch(
            self.driver(2).database_guard.copy_gate, "poll", lambda: None
        )  # the member asks before the next poll
        self.databases[2].rows.remove(b"stray")
        self.check()
        self.write(1)
        repaired = self.driver(1).applied
        after_repair()
        self.patch(self.driver(1).database_guard.copy_gate, "withheld", lambda: "it is not asked in this test")
        self.world.restart(3)
        self.settle()
        self.assertGreaterEqual(self.snapshot(3)["seq"], repaired)
        self.assertEqual(self.data(3), self.data(1))


class ThreeContentsTests(CopyCase):
    has_second = False

    def test_no_node_dumps_or_serves_while_two_contents_are_left(self):
        self.databases[2].rows.append(b"stray")
        self.databases[3].rows.append(b"wrong")
        self.assertEqual(self.check(), "undecided")
        self.join()
        self.refused(4)
        self.assertIn("table differs", self.back_up(1))
        self.assertEqual(self.driver(1).database_guard.copy_gate.memory_doubt(), "")
        self.remove(3)
        self.refused(4)
        self.assertEqual([self.dumps(node) for node in (1, 2, 3)], [1] * 3)

    def test_backup_warns_of_a_difference_that_is_found_during_its_dump(self):
        self.databases[1].held.add("read")
        wait = self.request(1)
        self.until(lambda: wait.is_over() or self.databases[1].waiting)
        self.databases[2].rows.append(b"stray")
        self.databases[3].rows.append(b"wrong")
        self.check()
        self.databases[1].release()
        self.until(wait.is_over)
        self.assertIn("table differs", wait.warning())


class SnapshotChecksumTests(CopyCase):
    has_second = False
    config = DumpCase.config

    def test_snapshot_checksums_without_a_majority_put_every_node_in_doubt(self):
        self.world.crash(3)
        self.until(lambda: 3 not in self.driver(1).view.table.normal)
        self.damage_memory(2)
        self.grow_log()
        self.until(
            lambda: all("different data in memory" in self.driver(k).database_guard.copy_gate.doubt() for k in (1, 2)),
            5.0,
        )


class OmittedManagerTests(CopyCase):
    """The manager ``second`` keeps its state in memory."""

    has_second = declares = False
    config = DumpCase.config

    def make_second(self, node):
        return Sum()

    def restart_with(self, *nodes, has_second=False, declares=False):
        self.has_second, self.declares = has_second, declares
        for node in nodes:
            self.restart(node)

    def add(self, *nodes):
        self.restart_with(*nodes, has_second=True)
        self.outcome(self.driver(nodes[0]).submit("second", b"1"))
        self.until(self.world.quiet)

    def assert_start_is_refused(self, node=3):
        self.has_second, files = False, set(self.world.disks[node].files)
        self.world.crash(node)
        with self.assertRaises(StoreError) as raised:
            self.world.restart(node)
            self.world.run(1.0)
        self.assertRegex(str(raised.exception), r"has data of resource manager second.*\{name: second, plugin: removed")
        self.assertEqual(set(self.world.disks[node].files), files)

    def test_start_is_refused_if_the_log_has_the_data_and_the_manager_can_return(self):
        self.add(3, 2, 1)
        self.assert_start_is_refused()
        self.restart_with(3, has_second=True)
        self.assertEqual(self.back_up(), "")

    def test_start_is_refused_if_only_the_snapshot_has_the_data(self):
        self.add(3, 2, 1)
        self.grow_log(4)
        self.assert_start_is_refused()

    def test_start_is_refused_if_only_entries_of_unknown_outcome_have_the_data(self):
        self.add(3, 2, 1)
        self.world.disks[3].committed = self.driver(3).applied - 1
        self.assert_start_is_refused()

    def test_unknown_name_is_rejected_before_it_reaches_the_log(self):
        self.assertRaises(ValueError, self.driver(1).submit, "tabel", b"1")
        self.restart(1)

    def test_declared_removal_allows_backups_at_once_and_is_final_after_a_snapshot(self):
        self.add(3, 2, 1)
        self.grow_log()
        self.put(1)
        self.restart_with(3, declares=True)
        self.assertEqual((self.driver(3).resource_managers.ignored, self.back_up()), ((), ""))
        self.restart_with(2, 1, declares=True)
        self.restart_with(3)
        self.assertEqual(self.back_up(), "")

    def test_final_removal_of_an_external_manager_includes_its_uploaded_snapshot(self):
        self.has_helper = True
        self.add(3, 2, 1)
        self.grow_log()
        self.outcome(self.driver(3).submit("second", b"1"))
        as_in_0_12 = self.patch(ResourceManagers, "require_all", lambda *_: None)
        self.restart_with(3, 2, 1)
        self.grow_log()
        as_in_0_12.restore()
        self.restart_with(3)
        self.assertEqual(self.back_up(), "")

    def test_running_node_that_meets_the_data_gives_no_copy_and_takes_no_extra_snapshot(self):
        self.add(3)
        self.assertRegex(self.back_up(1), "^node 1 has met data of resource manager second.*plugin: removed")
        self.join()
        self.assertEqual((self.served(4), self.snapshot(1)["made"], self.snapshot(2)["made"]), ("", 1, 1))
        self.assertIn("refusing a copy to the new disk of node 4: node 1 has met", self.logged())
        self.assert_start_is_refused(2)
        self.restart_with(2, has_second=True)
        self.assertEqual(self.back_up(2), "")

    def test_own_regular_snapshot_does_not_make_such_a_node_a_source(self):
        self.add(3)
        self.grow_log()
        self.world.crash(3)
        self.assertIn("has met data of resource manager second", self.back_up(1))

    def test_backup_is_refused_during_a_rolling_addition_but_a_restart_is_not(self):
        self.restart_with(2, has_second=True)
        self.restart_with(3)
        self.assertIn("lacks resource manager second", self.back_up())
        self.restart_with(3, has_second=True)
        self.assertEqual(self.back_up(), "")

    def test_master_that_has_removed_the_database_leaves_an_empty_one_to_another_member(self):
        self.without_table, self.declares = {1}, True
        self.restart_master()
        self.join()
        self.assertEqual((self.served(4), self.databases[4].rows), ("", [b"initial"]))


class WitnessCase(RulesCase):
    """Node 3 has been a witness from the start, so it has only the log until its first snapshot falls due."""

    rows = (b"initial",)

    def setUp(self):
        def start_with_witness(world):
            world.witnesses = {3}
            del self.databases[3]
            Simulation.start(world)

        self.patch(WorldWithStores, "node_class", NodeOrWitness)
        self.patch(WorldWithStores, "start", start_with_witness)
        super().setUp()

    def make_database(self, node):
        return attrs.evolve(super().make_database(node), rows=list(self.rows))


class WitnessTests(WitnessCase):
    def test_backup_of_only_the_log_warns_of_the_initial_rows(self):
        self.write(1)
        self.assertIn("lacks the initial rows of resource manager table", self.back_up(3))

    def test_backup_prefers_a_data_node(self):
        self.assertEqual([self.driver(k).database_guard.copy_gate.is_healthy() for k in (1, 3)], [True, False])

    def test_backup_of_a_copied_snapshot_does_not_warn(self):
        self.write(1)
        self.join(role=Role.WITNESS)
        self.until(lambda: self.world.disks[4].state)
        self.world.run(1.0)
        self.assertEqual(self.back_up(4), "")

    def test_backup_of_only_the_log_does_not_warn_if_the_database_began_empty(self):
        self.rows = ()
        self.setUp()
        self.write(1)
        self.assertEqual(self.back_up(3), "")


class WitnessInDoubtTests(WitnessCase):
    config = DumpCase.config

    def test_witness_withholds_its_snapshot_until_it_has_one_from_after_the_repair(self):
        self.databases[2].rows.append(b"stray")
        self.write(1)
        self.grow_log(2)
        self.until(lambda: self.world.disks[3].state)
        gate, held = self.driver(3).database_guard.copy_gate, self.world.disks[3].state
        self.outcome(self.driver(1).check_corruption(5.0))
        self.until(gate.withheld)
        self.assertIn("databases of resource manager table differ", self.back_up(3))
        self.world.crash(3)
        self.replace_disk(2)
        self.world.restart(3)
        gate = self.driver(3).database_guard.copy_gate
        self.until(lambda: "has yet to replace" in gate.withheld())
        self.until(lambda: not gate.withheld())
        self.assertNotEqual(self.world.disks[3].state, held)
        self.settle()


class WithoutSnapshots(Table):
    async def snapshot(self):
        return b""


class NeighbourWithoutSnapshotsTests(CopyCase):
    """No snapshot can have the database, because the manager ``second`` provides none."""

    without_table = frozenset({1, 2, 3})

    def make_second(self, node):
        return WithoutSnapshots(self.second[node])

    def test_empty_member_waits_until_it_has_the_rows_and_the_operator_is_told(self):
        self.write_second()
        self.without_table = ()
        for node in (3, 2, 1):
            self.restart(node)
        self.join()
        self.assertRegex(self.refused(4), "initial rows of resource manager table.*load the same")
        self.assertRegex(str(list(of_initial_rows(self.driver(1).admin.status()["databases"]))), "load the same")
        self.databases[4].rows.append(b"initial")
        self.restart(4)
        self.settle()


class ReplacedManagerTests(CopyCase):
    without_table = frozenset({1, 2, 3})

    def test_one_restart_can_remove_a_manager_and_add_a_database_with_initial_rows(self):
        self.write_second()
        self.has_second, self.without_table = False, ()
        for node in (3, 2, 1):
            self.restart(node)
        self.write(1)
        self.assertEqual(self.copy_by_join(), (4, ""))
        self.settle()

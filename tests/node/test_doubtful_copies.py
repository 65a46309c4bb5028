"""Every doubtful condition of a source, crossed with every kind of copy, in simulated clusters."""

from __future__ import annotations

import attrs

from tests.node.database import Database
from tests.node.dump_cases import RulesCase, TwoManagersCase
from tests.node.test_database_cluster import WorldWithStores
from tests.node.test_database_snapshots import NodeOrWitness
from tests.node.test_snapshotter import Sum
from txvbcast.cli.diagnostics.cluster_checks import of_cluster
from txvbcast.cli.diagnostics.dump_checks import of_initial_rows
from txvbcast.core.base.membership_table import NEW_DISK
from txvbcast.node.databases.new_disks import JOIN_STALL_S
from txvbcast.store.memory import Disk
from txvbcast.testing.simulation import Simulation
from txvbcast.wire.messages import ChangeMember, MemberChange, Role

#: The copy has the majority's rows, and nobody is warned. Any other cell has the words of the warning.
QUIET = ""
OMITTED = "removal of resource manager second"
COPIES = ("backup", "join", "lost_disk", "self_repair")
TABLE = {
    "difference": ("table differs", QUIET, QUIET, QUIET),
    "outage": ("connection refused", QUIET, QUIET, QUIET),
    "forgotten_manager": (OMITTED, OMITTED, OMITTED, OMITTED),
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

    def difference(self):
        self.databases[1].rows[0] = b"wrong"
        self.assertEqual(self.check(), "undecided")

    def outage(self):
        self.stop_databases(1)
        self.databases[2].held.add("read")  # a slow dump makes the new disk try the other members
        self.databases[3].held.add("read")
        for node in (2, 3):
            self.world.clock.post(20.0, self.databases[node].release)

    def forgotten_manager(self):
        self.has_second = False
        self.write_second()
        self.restart_master()
        self.has_second = True

    def changed_schema(self):
        for database in self.databases.values():
            database.rows[:] = [row.upper() for row in database.rows]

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
        self.world.change_disk(3, Disk(f"{NEW_DISK}repaired"))
        self.world.restart(3)
        return 3, self.served(3)

    def served(self, node):
        """Wait until a node has caught up, and return the warnings of its sources."""
        self.until(lambda: node in self.world.nodes and self.driver(node).view.is_normal)
        self.until(lambda: self.driver(node).applied == self.driver(2).applied)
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


class DifferenceTests(CopyCase):
    has_second = False

    def test_new_dump_serves_with_a_warning_if_all_three_databases_differ(self):
        self.databases[2].rows.append(b"stray")
        self.difference()
        self.assertRegex(self.back_up(1), "^the database of resource manager table differs on node 1[^;]*$")
        self.assertEqual(self.dumps(1), 2)
        self.join()
        self.until(lambda: self.databases[4].rows == [b"wrong"], 3.0)
        self.assertIn("table differs", self.served(4))

    def test_last_snapshot_serves_after_a_tie_of_two_contents(self):
        self.join()
        self.settle()
        self.databases[2].rows[0] = b"wrong"
        self.difference()
        dumps = self.dumps(1)
        self.assertIn("takes no dump while its database differs", self.back_up(1))
        self.assertEqual(self.dumps(1), dumps)

    def test_one_corrupt_database_overwrites_none_if_an_outage_leaves_no_majority(self):
        self.join()
        self.settle()
        self.world.crash(3)
        self.difference()
        self.assertIn("takes no dump while its database differs", self.back_up(1))
        self.copy_by_self_repair()
        self.assertEqual(self.databases[3].rows, self.databases[2].rows)

    def test_new_dump_serves_if_all_databases_differ_and_a_later_check_misses_one(self):
        self.databases[2].rows.append(b"stray")
        self.difference()
        self.world.crash(3)
        self.check()
        self.assertNotIn("takes no dump", self.back_up(1))
        self.assertEqual(self.dumps(1), 2)

    def test_last_snapshot_serves_if_only_two_databases_were_compared(self):
        self.world.crash(3)
        self.difference()
        self.assertIn("takes no dump while its database differs", self.back_up(1))
        self.assertEqual(self.dumps(1), 1)

    def test_check_during_an_outage_leaves_the_intact_node_as_the_source(self):
        self.difference()
        self.world.crash(3)
        self.check()
        self.outcome(self.driver(1).rewrite_snapshot())
        self.assertEqual(self.copy_by_self_repair(), (3, ""))
        self.assertEqual(self.databases[3].rows, self.databases[2].rows)

    def test_differing_node_serves_once_no_healthy_member_is_left(self):
        self.difference()
        for node in (2, 3):
            self.databases[node].held.add("read")
        self.join()
        self.world.run(20.0)
        self.assertEqual((self.databases[4].rows, self.logged().count("leaving the new disk of node 4")), ([], 1))
        self.assertRegex(self.logged(), "unanswered: .*repair this node")
        self.assertIn("waits for a copy", self.advice(4))
        self.stop_databases(2, 3)
        self.until(lambda: self.databases[4].rows == [b"initial"], 3.0)

    def test_member_without_the_database_is_no_better_source(self):
        self.difference()
        self.without_table = {2, 3}
        for node in (2, 3):
            self.restart(node)
        self.join()
        self.until(lambda: self.databases[4].rows == [b"initial"], 3.0)

    def test_dumps_resume_after_a_check_has_found_the_database_equal(self):
        self.difference()
        self.assertEqual([self.driver(k).source_health.is_healthy() for k in (1, 2)], [False, True])
        self.databases[1].rows[0] = b"initial"
        self.assertEqual((self.check(), self.back_up(1), self.dumps(1)), ("ok", "", 2))

    def test_difference_outlasts_a_restart_but_not_the_other_compared_members(self):
        self.difference()
        self.restart_master()
        for node in (3, 2):
            self.assertIn("table differs", self.back_up(1))
            self.assertIsNone(self.outcome(self.world.change_member(1, ChangeMember(MemberChange.REMOVE, node))))
            self.world.run(1.0)
        self.assertEqual((self.back_up(1), self.dumps(1)), ("", 2))

    def test_backup_warns_of_a_difference_that_is_found_during_its_dump(self):
        self.databases[1].held.add("read")
        wait = self.request(1)
        self.until(lambda: wait.is_over() or self.databases[1].waiting)
        self.difference()
        self.databases[1].release()
        self.until(wait.is_over)
        self.assertIn("table differs", wait.warning())


class OmittedManagerTests(CopyCase):
    has_second = False

    def add_and_forget(self, *nodes):
        """Use a manager that no snapshot has, and restart some nodes without it."""
        self.has_second, self.make_second = True, lambda node: Sum()
        for node in (1, 2, 3):
            self.restart(node)
        self.outcome(self.driver(3).submit("second", b"1"))
        self.has_second = False
        for node in nodes:
            self.restart(node)

    def test_manager_that_only_the_log_has_prevents_a_dump(self):
        self.add_and_forget(3)
        self.assertIn(OMITTED, self.back_up())
        self.assertEqual((self.dumps(), self.driver(3).source_health.is_healthy()), (1, False))

    def test_manager_that_every_node_omits_causes_a_warning_only_while_a_member_is_not_linked(self):
        self.add_and_forget(1, 2, 3)
        self.databases[3].columns = "more"
        self.restart()
        self.assertEqual(self.back_up(), "")
        self.world.crash(2)
        self.until(lambda: 2 not in self.driver(3).view.links)
        self.assertIn("lacks resource manager second", self.back_up())

    def test_backup_warns_of_a_manager_that_only_other_members_have_ever_run(self):
        self.has_second = True
        self.restart(2)
        self.assertIn("lacks resource manager second", self.back_up())
        self.restart(3)
        self.assertEqual(self.back_up(), "")

    def test_backup_that_still_has_an_omitted_manager_does_not_warn(self):
        self.without_table = {3}
        self.restart()
        self.assertEqual(self.back_up(), "")
        self.outcome(self.driver(3).rewrite_snapshot())
        self.assertIn("lacks resource manager table", self.back_up())

    def test_backup_that_still_has_an_omitted_manager_warns_if_its_database_differs(self):
        self.difference()
        self.without_table = {1}
        self.restart_master()
        self.world.run(1.0)
        self.assertIn("table differs", self.back_up(1))
        self.outcome(self.driver(1).rewrite_snapshot())
        self.assertNotIn("table differs", self.back_up(1))

    def test_master_without_the_database_leaves_an_empty_one_to_another_member(self):
        self.without_table = {1}
        self.restart_master()
        self.join()
        self.assertEqual((self.served(4), self.databases[4].rows), ("", [b"initial"]))


class WitnessTests(RulesCase):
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

    def test_backup_of_only_the_log_warns_of_the_initial_rows(self):
        self.write(1)
        self.assertIn("lacks the initial rows of resource manager table", self.back_up(3))

    def test_backup_prefers_a_data_node(self):
        self.assertEqual([self.driver(k).source_health.is_healthy() for k in (1, 3)], [True, False])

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


class ReplacedManagerTests(CopyCase):
    """One restart removes ``second`` and adds the database, which no snapshot can therefore have."""

    without_table = frozenset({1, 2, 3})

    def replace(self):
        self.has_second, self.without_table = False, ()
        for node in (3, 2):
            self.restart(node)
        self.restart_master()
        self.write(1)

    def findings(self, node=1):
        return [attrs.astuple(each) for each in of_initial_rows(self.driver(node).admin.status()["databases"])]

    def join_and_wait(self, wait_s=15.0):
        self.replace()
        self.join()
        self.world.run(wait_s)
        self.write(1)
        self.assertEqual((self.databases[4].calls, self.driver(4).view.is_normal), (["start"], False))

    def test_empty_member_waits_for_a_snapshot_and_the_operator_is_told(self):
        self.join_and_wait(JOIN_STALL_S + 10)
        self.assertRegex(self.logged(), "new disk of node 4 .*initial rows of resource manager table.*load the same")
        self.assertRegex(str(self.findings()), "warning.*new member.*load the same")
        self.outcome(self.driver(3).rewrite_snapshot())
        self.settle()
        self.assertEqual(self.findings(3), [])

    def test_doctor_of_the_waiting_member_blames_the_network_only_if_it_is_alone(self):
        self.join_and_wait()
        self.assertIn("waits for a copy", self.advice(4))
        self.assertNotIn("firewall", self.advice(4))
        for node in (1, 2, 3):
            self.world.crash(node)
        self.until(lambda: "firewall" in self.advice(4))

    def test_member_proceeds_once_it_has_the_rows(self):
        self.join_and_wait()
        self.databases[4].rows.append(b"initial")
        self.restart(4)
        self.settle()

    def test_member_proceeds_once_the_removed_manager_is_back(self):
        self.join_and_wait()
        self.has_second = True
        self.restart(3)
        self.settle()

    def test_member_with_a_position_does_not_wait(self):
        self.replace()
        self.copy_by_self_repair()
        self.settle()

    def test_nobody_waits_if_the_database_began_empty(self):
        for database in self.databases.values():
            database.rows.clear()
        self.replace()
        self.join()
        self.settle()
        self.assertEqual(self.findings(), [])

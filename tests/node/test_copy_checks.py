"""The databases are compared before a backup or a new member gets a dump, in simulated clusters."""

import attrs

from tests.node.test_differing_databases import UNDECIDED, DifferingCase
from txvbcast.config import ProtocolConfig
from txvbcast.node.databases import copy_checks
from txvbcast.node.databases.copy_checks import PATIENCE_S
from txvbcast.wire.messages import ChangeMember, MemberChange, Role


class CopyCheckCase(DifferingCase):
    config = ProtocolConfig(1, ())

    def request(self, node=3, is_forced=False):
        return self.driver(node).database_guard.dump_waits.for_backup(is_forced)

    def finish(self, *waits, limit_s=2.0):
        """Wait as backups do, and return their warnings."""
        self.until(lambda: {each.is_over() for each in waits} == {True}, limit_s)
        return [each.warning() for each in waits]

    def poll(self, seconds, *waits):
        """Require that backups keep waiting for their comparison."""
        for _ in range(round(seconds / 0.05)):
            self.assertEqual({(each.is_over(), each.is_comparing) for each in waits}, {(False, True)})
            self.world.run(0.05)

    def calls(self, method):
        return [database.calls.count(method) for database in self.databases.values()]

    def join(self, node):
        self.databases[node] = attrs.evolve(self.make_database(node), rows=[])
        change = ChangeMember(MemberChange.ADD, node, f"node{node}", f"127.0.0.1:{8400 + node}", Role.MEMBER)
        self.assertIsNone(self.outcome(self.world.change_member(1, change)))


class BackupTests(CopyCheckCase):
    def test_each_backup_costs_every_node_one_scan(self):
        for count in (1, 2):
            self.assertEqual((self.finish(self.request()), self.calls("checksum")), ([""], [count] * 3))

    def test_differing_source_takes_no_dump_and_stops(self):
        self.damage(3)
        self.assertRegex(self.finish(self.request())[0], "^the database of resource manager table differs on node 3")
        self.until(lambda: self.stops)
        self.assertEqual((list(self.stops), self.calls("snapshot")), ([3], [1, 1, 1]))
        self.assertEqual(self.finish(self.request(1), limit_s=5.0), [""])

    def test_differing_master_gives_no_backup(self):
        self.damage(1)
        self.assertIn("differs on node 1", self.finish(self.request(1))[0])

    def test_intact_source_gives_its_backup_while_another_node_stops(self):
        self.damage(2)
        self.assertEqual(self.finish(self.request()), [""])
        self.until(lambda: list(self.stops) == [2])

    def test_intact_source_waits_for_the_slow_member_that_breaks_the_tie(self):
        self.damage(2)
        self.databases[1].held.add("compute")
        wait = self.request()
        self.poll(3.0, wait)
        self.databases[1].release()
        self.assertEqual(self.finish(wait), [""])

    def test_majority_does_not_wait_for_a_slow_member(self):
        self.databases[2].held.add("compute")
        self.assertEqual(self.finish(self.request()) + self.finish(self.request()), ["", ""])

    def test_absent_member_is_not_awaited_and_the_others_are_compared(self):
        self.take_down(2)
        self.assertEqual(self.finish(self.request()), [""])
        self.damage(3)
        self.assertIn(UNDECIDED, self.finish(self.request())[0])

    def test_member_with_another_schema_is_not_compared(self):
        self.databases[3].columns = "other"
        self.damage(3)
        self.assertEqual((self.finish(self.request()), self.stops), ([""], {}))

    def test_failed_scans_do_not_refuse_the_backup(self):
        for nodes in ((3,), (1, 2), (1, 2, 3)):
            for node, database in self.databases.items():
                database.failing = {"compute"} if node in nodes else set()
            self.assertEqual(self.finish(self.request()), [""])

    def test_forced_backup_and_disabled_checks_cause_no_scan(self):
        self.finish(self.request(is_forced=True))
        self.driver(3).reconfigure(attrs.evolve(self.driver(3).config, check_interval_s=0.0))
        self.assertEqual((self.finish(self.request()), self.calls("checksum")), ([""], [0] * 3))

    def test_loss_of_the_quorum_ends_the_wait(self):
        for node in (1, 2):
            self.world.crash(node)
        self.assertEqual(self.finish(self.request(), limit_s=5.0), [""])

    def test_simultaneous_backups_share_one_check(self):
        self.assertEqual(self.finish(self.request(), self.request(), self.request()), [""] * 3)
        self.assertEqual((self.calls("checksum"), self.calls("snapshot")), ([1] * 3, [1, 1, 2]))

    def test_earlier_check_is_neither_cancelled_nor_trusted(self):
        for database in self.databases.values():
            database.held.add("compute")
        first = self.request(1)
        self.poll(1.0, first)
        self.damage(3)
        later = self.request(3), self.request(3)
        self.poll(1.0, first, *later)
        self.assertEqual(self.calls("checksum"), [1] * 3)
        for database in self.databases.values():
            database.release()
        self.assertEqual([bool(each) for each in self.finish(first, *later)], [False, True, True])
        self.assertEqual(self.calls("checksum"), [2] * 3)

    def test_check_of_another_node_serves_a_backup(self):
        waits = self.request(1), self.request(3)
        self.assertEqual(self.finish(waits[0]) + self.finish(waits[1]), ["", ""])
        self.assertEqual(self.calls("checksum"), [1] * 3)


class NotComparedTests(CopyCheckCase):
    def not_compared(self, node=3, is_forced=False, limit_s=5.0):
        self.assertEqual(self.finish(wait := self.request(node, is_forced), limit_s=limit_s), [""])
        return wait.not_compared()

    def test_backup_of_any_node_is_compared_while_another_has_the_same_rows(self):
        self.assertEqual([self.not_compared(node) for node in (1, 2, 3)], [()] * 3)
        self.databases[2].held.add("compute")
        self.assertEqual([self.not_compared(node) for node in (1, 3)], [()] * 2)
        self.databases[2].release()
        self.take_down(2)
        self.assertEqual([self.not_compared(node) for node in (1, 3)], [()] * 2)

    def test_only_the_node_with_another_schema_is_not_compared(self):
        for odd in (1, 3):
            self.setUp()
            self.assertEqual(self.not_compared(odd), ())
            self.databases[odd].columns = "other"
            self.damage(odd)
            self.assertEqual((self.not_compared(odd), self.not_compared(2)), (("table",), ()))

    def test_failed_scans_leave_a_backup_uncompared_unless_two_remain(self):
        for nodes, expected in ((3,), ("table",)), ((1,), ()), ((1, 2), ("table",)), ((1, 2, 3), ("table",)):
            for node, database in self.databases.items():
                database.failing = {"compute"} if node in nodes else set()
            self.assertEqual(self.not_compared(), expected, nodes)

    def test_earlier_comparison_does_not_count_after_slow_scans(self):
        self.patch(copy_checks, "PATIENCE_S", 2.0)
        self.assertEqual(self.not_compared(), ())
        for node in (1, 2):
            self.databases[node].held.add("compute")
        self.assertEqual(self.not_compared(), ("table",))

    def test_backup_without_a_check_is_not_compared(self):
        self.assertEqual(self.not_compared(is_forced=True), ("table",))
        self.driver(3).reconfigure(attrs.evolve(self.driver(3).config, check_interval_s=0.0))
        self.assertEqual(self.not_compared(), ("table",))


class SingleNodeTests(CopyCheckCase):
    nodes = 1

    def test_only_copy_needs_no_comparison(self):
        self.finish(wait := self.request(1))
        self.assertEqual(wait.not_compared(), ())


class WitnessTests(CopyCheckCase):
    nodes = 2

    def test_backup_of_a_witness_is_not_compared(self):
        self.databases[3] = self.make_database(3)
        change = ChangeMember(MemberChange.ADD, 3, "node3", "127.0.0.1:8403", Role.WITNESS)
        self.assertIsNone(self.outcome(self.world.change_member(1, change)))
        self.until(self.world.settled)
        self.finish(data := self.request(1), limit_s=5.0)
        self.world.run(1.0)
        self.finish(witness := self.request(3))
        self.assertEqual((data.not_compared(), witness.not_compared()), ((), ("table",)))


class PairTests(CopyCheckCase):
    nodes = 2

    def test_neither_of_two_differing_nodes_gives_a_backup_or_stops(self):
        self.damage(1)
        for node in (2, 1):
            self.assertIn(UNDECIDED, self.finish(self.request(node))[0])
        self.assertEqual(self.stops, {})

    def test_new_member_copies_neither_of_two_differing_nodes(self):
        self.damage(1)
        self.join(3)
        self.world.run(10.0)
        self.assertIn(UNDECIDED, self.driver(3).refused_copy)
        self.assertEqual((self.databases[3].rows, self.stops), ([], {}))

    def test_hanging_scan_delays_a_backup_by_a_time_that_grows_with_the_dump(self):
        for database in self.databases.values():
            database.rows.append(bytes(100_000))
        self.finish(self.request(2))
        self.patch(copy_checks, "SCAN_BYTES_PER_S", self.driver(2).snapshotter.dump_bytes / 10)
        self.databases[1].held.add("compute")
        wait = self.request(2)
        self.poll(PATIENCE_S + 9, wait)
        self.assertLess(wait.stalled_s(), 1.0)
        self.assertEqual(self.finish(wait), [""])

    def test_outage_of_the_other_database_ends_the_wait_and_later_backups_cause_no_scan(self):
        self.databases[2].held.add("compute")
        wait = self.request(1)
        self.poll(1.0, wait)
        self.stop_databases(2)
        self.assertEqual(self.finish(wait) + self.finish(self.request(1)), ["", ""])
        self.assertEqual(self.calls("checksum"), [1, 1])


class NewMemberTests(CopyCheckCase):
    def assert_copied(self, node, limit_s=10.0):
        self.until(lambda: self.is_normal(node), limit_s)
        self.assertEqual(self.databases[node].rows, [b"initial"])

    def test_join_costs_one_check(self):
        self.join(4)
        self.assert_copied(4)
        self.assertEqual(self.calls("checksum")[:3], [1] * 3)

    def test_new_member_takes_its_copy_from_an_intact_node(self):
        self.damage(1)
        self.join(4)
        self.assert_copied(4)
        self.assertEqual(list(self.stops), [1])

    def test_member_that_the_quorum_needs_does_not_wait_for_the_check(self):
        self.databases[2].held.add("compute")
        self.rebuild(3)
        self.until(lambda: self.calls("checksum")[0])
        self.world.crash(2)
        self.until(lambda: self.databases[3].rows == [b"initial"], 10.0)


class FourNodeTests(CopyCheckCase):
    nodes = 4

    def test_copies_do_not_wait_for_the_scan_of_a_member_that_has_lost_its_disk(self):
        self.databases[3].held.add("compute")
        self.rebuild(2)
        self.until(lambda: self.calls("checksum")[0])
        self.world.crash(4)
        self.rebuild(4)
        self.databases[3].release()
        self.until(lambda: all(self.driver(node).applied == self.driver(1).applied for node in (2, 4)), PATIENCE_S / 2)
        self.assertEqual([each.rows for each in self.databases.values()], [[b"initial"]] * 4)

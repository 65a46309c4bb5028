"""Tests of the dumps for backups and new members, and of reloads at a start, in simulated clusters."""

from tests.node.database import Database, Table
from tests.node.dump_cases import RulesCase, TwoManagersCase
from tests.node.test_snapshotter import Sum
from txvbcast.core.base.membership_table import RESTORED
from txvbcast.errors import CorruptStore, NoQuorum
from txvbcast.node.databases import dump_waits
from txvbcast.node.managers.manager_snapshots import FAILURES_MAX
from txvbcast.node.snapshots.free_space import FreeSpace
from txvbcast.node.snapshots.snapshotter import SNAPSHOT_RETRY_S
from txvbcast.store.memory import MemoryStore
from txvbcast.wire.messages import LEVEL, Entry, MemberRow, MembersEntry, Standing


class BackupTests(RulesCase):
    def test_database_is_dumped_without_a_commit_and_without_a_quorum(self):
        self.load_by_hand()
        for node in (1, 2):
            self.world.crash(node)
        self.until(lambda: self.driver(3).no_quorum_reason)
        self.assertEqual((self.back_up(), self.dumps()), ("", 2))
        for node in (1, 2):
            self.world.restart(node)
        self.restart_empty_alone()
        self.assertEqual(self.databases[3].rows, [b"initial", b"loaded"])

    def restart_empty_alone(self):
        self.databases[3] = Database()
        self.restart()

    def test_requests_during_a_dump_share_the_next_one_and_writes_continue(self):
        self.databases[3].held.add("read")
        first = self.request()
        self.until(lambda: first.is_over() or first.dumped_bytes and self.dumps() == 2)
        later = [self.request(), self.request()]
        self.write(3)
        self.assertEqual([each.is_over() for each in (first, *later)], [False] * 3)
        self.databases[3].release()
        self.until(lambda: {each.is_over() for each in (first, *later)} == {True})
        self.assertEqual((self.dumps(), later[0].warning(), self.snapshot()["seq"]), (3, "", self.driver(3).applied))

    def test_backups_in_a_loop_leave_one_dump_in_few_files(self):
        for database in self.databases.values():
            database.rows.append(b"x" * 400_000)
        for _ in range(20):
            self.assertEqual(self.back_up(), "")
            self.assertLess(self.snapshot()["size_bytes"], 450_000)
        self.world.run(1.0)
        self.assertLess(len(self.world.disks[3].files), 6)

    def test_failed_dumps_fall_back_are_not_repeated_and_lose_no_key(self):
        for method in ("snapshot", "read") * FAILURES_MAX:
            self.put(3)
            self.databases[3].failing = {method}
            self.assertRegex(self.back_up(), f"earlier dump of resource manager table.*{method} failed")
        self.databases[3].failing.clear()
        self.world.run(SNAPSHOT_RETRY_S + 1)
        self.assertEqual((self.dumps(), self.snapshot()["problem"]), (1 + 2 * FAILURES_MAX, None))
        self.assertEqual(self.back_up(), "")
        self.restart_empty()

    def test_dump_that_does_not_fit_is_not_read(self):
        self.patch(self.driver(3).snapshotter._storage.files, "measure", lambda done: done(FreeSpace(1 << 20, 1 << 20)))
        self.assertIn("disk space", self.back_up())
        self.assertEqual((self.request().dumped_bytes, self.world.nodes[3].table.views), (0, []))

    def test_outage_falls_back_at_once(self):
        self.stop_databases(3)
        self.assertTrue(self.request().is_over())
        self.assertIn("connection refused", self.back_up())


class NoSnapshotTests(RulesCase):
    failing = frozenset({"read"})

    def test_backup_has_no_fallback(self):
        self.assertFalse(self.request().has_fallback)
        self.assertRaises(NoQuorum, self.driver(3).database_guard.dump_waits.check_backup)


class NewMemberTests(RulesCase):
    def hold_dumps(self):
        for database in self.databases.values():
            database.held.add("read")

    def test_each_disk_waits_for_one_new_dump_per_node_while_writes_continue(self):
        self.load_by_hand()
        self.hold_dumps()
        self.join()
        self.world.run(25.0)
        self.write(1)
        self.assertEqual(self.databases[4].calls, ["start"])
        for database in self.databases.values():
            database.release()
        self.settle()
        self.assertEqual(max(map(self.dumps, (1, 2, 3))), 2)
        self.load_by_hand()
        self.replace_disk(4)
        self.settle()
        self.assertEqual((self.databases[4].rows, self.dumps(1)), ([b"initial", b"loaded", b"0", b"loaded"], 3))

    def test_another_member_serves_if_the_dump_fails(self):
        self.load_by_hand()
        self.databases[1].failing.add("read")
        self.join()
        self.settle()
        self.assertRegex(self.logged(), "refusing a copy to the new disk of node 4: .*read failed")

    def test_failing_dumps_are_repeated_with_a_back_off_until_one_succeeds(self):
        self.load_by_hand()
        for database in self.databases.values():
            database.failing.add("read")
        self.join()
        self.assertRegex(self.refused(4), "^node 1 gives no copy: .*read failed")
        self.world.run(10.0)
        self.assertEqual((self.databases[4].calls, self.dumps(1)), (["start"], 1 + 4))
        self.databases[2].failing.clear()
        self.settle()
        self.assertIsNone(self.snapshot(4)["refused"])

    def test_member_is_told_of_a_stalled_dump_and_keeps_waiting(self):
        self.patch(dump_waits, "JOIN_STALL_S", 0.5)
        self.hold_dumps()
        self.join()
        self.assertIn("has not ended in time", self.refused(4))
        self.databases[3].release()
        self.settle()


class WithoutStreamsTests(RulesCase):
    table = Table

    def test_backups_and_new_members_get_a_new_dump_even_without_a_commit(self):
        self.load_by_hand()
        self.join()
        self.settle()
        self.assertEqual((self.databases[4].rows, self.dumps(1)), ([b"initial", b"loaded"], 2))
        self.assertEqual((self.back_up(1), self.dumps(1)), ("", 3))

    def test_backup_warns_if_the_new_dump_fails(self):
        self.databases[3].failing.add("snapshot")
        self.assertRegex(self.back_up(), "earlier dump of resource manager table.*snapshot failed")

    def test_slow_dump_counts_as_stalled_only_for_later_requests(self):
        self.databases[3].held.add("snapshot")
        first = self.request()
        self.until(lambda: first.is_over() or self.databases[3].waiting)
        later = self.request()
        self.world.run(2.0)
        self.assertEqual((first.stalled_s(), later.stalled_s() > 1.0), (0.0, True))
        self.databases[3].release()
        self.until(first.is_over)
        self.assertEqual(first.warning(), "")

    def test_survivor_whose_first_snapshot_cannot_come_is_backed_up_at_once(self):
        self.write(1)
        self.settle()
        for node in self.databases:
            self.world.crash(node)
        self.world.disks[3].state = ""
        self.world.restart(3)
        self.until(lambda: not self.driver(3).is_starting)
        self.assertTrue(self.request().is_over())
        self.assertIn("initial rows of resource manager table may be missing", self.back_up())

    def test_rows_that_are_loaded_before_the_first_transaction_are_kept_and_dumped_again(self):
        self.put(1)
        self.load_by_hand()
        for node in (1, 2, 3):
            self.restart(node)
        self.assertEqual((self.dumps(), self.databases[3].calls.count("restore")), (2, 0))
        self.join()
        self.settle()
        self.assertEqual(self.databases[4].rows, [b"initial", b"loaded"])

    def test_outdated_dump_is_not_sent_if_the_kept_rows_cannot_be_dumped(self):
        self.load_by_hand()
        for node in (1, 2, 3):
            self.databases[node].failing.add("snapshot")
            self.restart(node)
        self.join()
        self.assertIn("the initial rows of resource manager table may be missing", self.refused(4))
        self.assertNotIn("restore", self.databases[4].calls)
        self.databases[2].failing.clear()
        self.until(lambda: self.databases[4].rows == [b"initial", b"loaded"])

    def test_emptied_database_is_reloaded_after_a_transaction_that_the_snapshot_covers(self):
        self.write(3)
        self.outcome(self.driver(3).rewrite_snapshot())
        self.world.crash(3)
        self.databases[3] = Database(held={"restore"})
        self.world.restart(3)
        self.until(lambda: self.databases[3].waiting)
        self.assertRegex(self.logged(), "reloading the database of resource manager table.*has a transaction for it")
        self.databases[3].release()
        self.settle()

    def test_database_is_reloaded_if_the_log_lacks_its_beginning(self):
        self.join()
        self.settle()
        self.restart_empty(4)
        self.assertRegex(self.logged(), "reloading the database .*the log begins after seq")

    def test_corrupt_entry_that_the_snapshot_covers_does_not_prevent_the_start(self):
        intact = MemoryStore.entries

        def entries(store, bytes_max, after=0):
            if not after:
                raise CorruptStore("entry 1 of the log is corrupt")
            yield from intact(store, bytes_max, after)

        self.patch(MemoryStore, "entries", entries)
        self.restart_empty()
        self.assertRegex(self.logged(), "reloading the database .*entry 1 of the log is corrupt")

    def test_restored_log_is_a_reason_to_reload(self):
        end = Entry(1, 1, members=MembersEntry((MemberRow(1, RESTORED, True, Standing.NORMAL, 0, 0, LEVEL),)))
        self.assertIn("restored", self.driver(3).snapshotter.rules._reasons_to_reload({"table"}, [end])["table"])


class MixedManagersTests(TwoManagersCase):
    def test_backup_gets_a_dump_of_both_managers(self):
        self.write_second()
        self.assertEqual((self.back_up(), self.dumps(), self.second[3].calls.count("snapshot")), ("", 2, 2))
        self.restart()
        self.assertEqual((self.back_up(), self.dumps(), self.second[3].calls.count("snapshot")), ("", 3, 3))

    def test_first_snapshot_of_new_tables_includes_the_other_database(self):
        self.write_second()
        self.databases[3].columns = "more"
        self.restart()
        self.assertEqual(self.snapshot()["made"], 1)


class ManagerInMemoryTests(TwoManagersCase):
    def make_second(self, node):
        return Sum()

    def test_backup_gets_a_new_dump_and_a_new_snapshot(self):
        calls = []
        self.patch(Sum, "snapshot", lambda manager: calls.append(manager) or b"0")
        self.assertEqual((self.back_up(), len(calls), self.dumps()), ("", 1, 2))

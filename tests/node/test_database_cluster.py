"""Tests of managers with a database, beside a key-value store, in simulated clusters."""

from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.trial import unittest

from tests.node.database import Database, Table
from tests.tiers import THOROUGH, cpu_bound, extended
from txvbcast.builtin.users import UsersManager
from txvbcast.config import ProtocolConfig, QueueConfig
from txvbcast.core.elections.health import Concern
from txvbcast.core.master.member_monitor import MemberMonitor
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, Overloaded, StoreError
from txvbcast.interfaces import Tx
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.databases.database_check import ForeignDatabase
from txvbcast.node.driver import Driver
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.node.snapshots.snapshotter import SNAPSHOT_RETRY_S
from txvbcast.security.users import Users
from txvbcast.sim.node import ObservedResourceManagers
from txvbcast.store.memory import Disk
from txvbcast.testing import MemoryCluster
from txvbcast.testing.simulation import ApplicationNode, Simulation
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import Mode
from txvbcast.wire.users import USERS_MANAGER, RemoveUser, encode_command

COMPACTING = ProtocolConfig(1, (), state_bytes=20_000, queue=QueueConfig(max_bytes=1))


class NodeWithStore(ApplicationNode):
    def make_resource_managers(self, config: ProtocolConfig) -> ResourceManagers:
        self.table: Any = self.world.make_manager(self.node_id)
        self.kv_managers.append(KeyValueManager())
        managers = [self.table, *self.kv_managers, UsersManager(Users())]
        return ObservedResourceManagers(managers, self.observe_apply, lambda seq: None)


class WorldWithStores(Simulation):
    node_class = NodeWithStore


class DatabaseCase(unittest.SynchronousTestCase):
    config = ProtocolConfig(1, ())
    table = Table
    nodes = 3

    def setUp(self, seed: int = 0) -> None:
        self.databases = {k: self.make_database(k) for k in range(1, self.nodes + 1)}
        self.random, self.numbers, self.delay_s = Random(seed), count(), 0.004
        self.world: Any = WorldWithStores(lambda k: self.table(self.databases[k]), seed, self.nodes, self.config)
        self.world.start()
        self.settle()

    def make_database(self, node: int) -> Database:
        return Database(delay=partial(self.delay, node))

    def delay(self, node: int) -> Deferred[None]:
        over: Deferred[None] = Deferred()
        self.world.nodes[node].clock.callLater(self.random.random() * self.delay_s, over.callback, None)
        return over

    def driver(self, node: int) -> Driver:
        return self.world.nodes[node].driver

    def until(self, condition: Callable[[], object], limit_s: float = 60.0) -> None:
        self.world.run_until(condition, limit_s, "the condition", 0.01)

    def outcome(self, deferred: Deferred[Any]) -> Any:
        results: list[Any] = []
        deferred.addErrback(lambda failure: failure.value).addCallback(results.append)
        self.until(lambda: results, 5.5)
        return results[0]

    def submit(self, node: int, mode: Mode = Mode.TWO_PHASE, timeout_s: float = 5.0) -> Any:
        return self.outcome(self.driver(node).submit("table", b"%d" % next(self.numbers), mode, timeout_s))

    def write(self, node: int, times: int = 1, mode: Mode = Mode.TWO_PHASE) -> None:
        for _ in range(times):
            self.assertIsInstance(self.submit(node, mode, 2.0), Committed)

    def put(self, node: int) -> Any:
        return self.outcome(self.driver(node).submit("kv", put_payload(f"k{next(self.numbers)}", b"v")))

    def stop_databases(self, *nodes: int) -> None:
        for node in nodes:
            self.databases[node].go_down()
        self.world.run(0.5)

    def settle(self) -> None:
        """Wait until the cluster is idle, and check that the nodes are equal and were called in order."""
        self.until(self.world.quiet)
        for k, database in self.databases.items():
            node = self.world.nodes[k]
            self.assertEqual((database.mistakes, node.table.prepared), ([], set()))
            self.assertEqual(database.rows, self.databases[1].rows)
            self.assertEqual(list(node.kv_managers[0].items()), list(self.world.nodes[1].kv_managers[0].items()))


class PendingCallTests(DatabaseCase):
    def test_memory_cluster_runs_the_manager(self) -> None:
        databases: dict[Path, Database] = {}
        cluster = MemoryCluster(lambda path: Table(databases.setdefault(path, Database())), directory=self.mktemp())
        self.assertEqual(cluster.submit(b"a", "3pc").result, b"done")
        cluster.crash(2)
        cluster.restart(2)
        self.assertEqual(cluster.read(2).database.rows, [b"a"])

    def test_master_keeps_its_term_and_log_while_its_own_requests_time_out(self) -> None:
        driver = self.driver(1)
        epoch, applied = driver.view.log_epoch, driver.applied
        self.databases[1].held.add("commit")
        self.write(2)
        self.assertIsInstance(self.put(2), Committed)
        self.assertIsInstance(self.put(1), OutcomeUnknown)
        self.assertIsInstance(self.outcome(driver.read_barrier()), NoQuorum)
        self.assertEqual((driver.applied, driver.view.stored, driver.view.log_epoch), (applied, applied + 3, epoch))
        self.assertEqual(driver.unserved_work(), "")
        self.databases[1].release()
        self.until(lambda: driver.applied == applied + 3, 0.02)
        self.settle()

    def test_node_stops_following_the_log_at_the_limit(self) -> None:
        for node, other in ((3, 1), (1, 2)):
            driver = self.driver(node)
            driver.view.apply_progress.bytes_max = 20_000
            self.databases[node].held.add("commit")
            self.write(other, 100, Mode.BROADCAST)
            before = driver.backlog.size_bytes, driver.view.tail
            self.write(other, 30)
            self.assertIsInstance(self.put(node), Overloaded)
            self.assertIsInstance(self.outcome(driver.read_barrier()), NoQuorum)
            self.assertEqual((driver.backlog.size_bytes, driver.view.tail), before)
            self.assertLess(before[0], 30_000)
            self.databases[node].release()
            self.settle()

    def test_node_serves_local_reads_although_its_backlog_has_never_been_empty(self) -> None:
        def snapshot(table: Table) -> bytes:
            raise NotImplementedError

        self.patch(Table, "snapshot", snapshot)  # node 3 must then apply the log
        self.setUp()
        self.write(1, 2)
        self.settle()
        self.world.crash(3)
        self.world.disks[3] = Disk("new")
        database = self.databases[3] = Database(held={"commit"})
        self.world.restart(3)
        self.until(lambda: self.driver(3).view.has_dispatched_admission)
        self.assertFalse(self.driver(3).serves_local_reads)
        self.write(1, 1, Mode.BROADCAST)
        self.world.run(0.5)
        for _ in range(2):
            database.waiting.pop()[1].callback(None)
            self.until(lambda: database.waiting)
        self.until(lambda: self.driver(3).serves_local_reads, 1.0)

    def test_failed_commit_stops_the_node(self) -> None:
        self.databases[3].failing.add("commit")
        error = self.assertRaises(OSError, self.write, 1, 2)
        self.assertIn("resource manager table raised this OSError", error.__notes__[0])
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)


class LagTests(DatabaseCase):
    def hang(self, *nodes: int) -> None:
        """Let these nodes' databases hang without reporting an outage, while the log grows."""
        for node in nodes:
            self.databases[node].held.add("commit")
        self.driver(1).submit("table", b"hangs").addErrback(lambda _: None)
        self.world.run(2.0)

    def successor(self) -> int:
        self.driver(1).absences.begin("migrate_out", expected_s=60.0)
        self.until(lambda: self.world.master() in (2, 3), 1.0)
        return self.world.master()

    def test_statuses_give_the_position_of_the_managers(self) -> None:
        applied = self.driver(2).applied
        self.hang(2)
        self.put(1)
        self.world.run(0.5)
        own, masters = self.driver(2).status(), self.driver(1).status()
        reported = own["applied"], own["members"][1]["applied"], masters["members"][1]["applied"]
        self.assertEqual((reported, own["committed"]), ((applied,) * 3, applied + 2))

    def test_master_hands_over_to_a_member_whose_managers_keep_up(self) -> None:
        self.hang(2)
        self.assertEqual(self.successor(), 3)

    def test_member_whose_snapshot_hangs_is_passed_over_although_it_has_applied_every_entry(self) -> None:
        self.write(1)  # an unchanged database is not dumped
        self.settle()
        self.databases[2].held.add("snapshot")
        self.driver(2).rewrite_snapshot()
        self.world.run(2.0)
        self.assertEqual(self.driver(2).applied, self.driver(1).applied)
        self.assertEqual(self.successor(), 3)

    def test_lag_that_the_master_shares_changes_no_successor(self) -> None:
        self.hang(1, 2)
        self.assertEqual(self.successor(), 2)

    def test_ordinary_lag_under_load_changes_no_successor(self) -> None:
        self.patch(self.databases[2], "delay", lambda: deferLater(self.world.nodes[2].clock, 0.02))
        for _ in range(10):
            for _ in range(20):
                self.driver(1).submit("table", b"load")
            self.world.run(0.4)
        self.assertLess(self.driver(2).applied, self.driver(1).applied)
        self.assertEqual(self.successor(), 2)

    def test_pause_during_a_call_is_no_lag(self) -> None:
        self.databases[2].held.add("commit")
        self.write(1, 1, Mode.BROADCAST)
        self.until(lambda: self.databases[2].waiting)
        self.world.nodes[2].freeze(True)
        self.world.run(5.0)
        self.world.nodes[2].thaw()
        self.world.run(0.3)
        self.assertLess(self.driver(2).view.apply_lag_s, 0.5)

    def test_handback_waits_until_the_managers_have_caught_up(self) -> None:
        self.outcome(self.driver(1).move_master(2))
        self.hang(1)
        term = self.driver(2).replica.term
        self.assertEqual(self.driver(2).replica.health.against_handback(term, 1), Concern.MANAGERS_BEHIND)
        self.databases[1].release()
        self.until(lambda: not self.driver(2).replica.health.against_handback(term, 1), 0.5)


class FullBacklogTests(DatabaseCase):
    def fill(self, node: int, through: int, size_bytes: int = 30_000) -> None:
        """Fill a node's backlog at once, so that it cannot announce an absence before."""
        self.driver(node).view.apply_progress.bytes_max = 20_000
        self.databases[node].held.add("commit")
        self.driver(through).submit("table", b"hangs")
        self.world.run(0.1)
        self.driver(through).submit("table", b"x" * size_bytes)
        self.until(lambda: self.driver(node).view.apply_progress.is_full, 0.1)

    def test_master_hands_over_without_delaying_a_write(self) -> None:
        self.fill(1, 2)
        while self.world.master() != 2:
            self.assertIsInstance(self.submit(2, Mode.BROADCAST, timeout_s=0.2), Committed)

    def test_master_stays_if_reads_have_filled_every_backlog(self) -> None:
        for node in self.databases:
            self.driver(node).view.apply_progress.bytes_max = 20_000
        self.stop_databases(1, 2, 3)
        self.assertIsInstance(self.submit(2, Mode.BROADCAST), OutcomeUnknown)
        for node in [1, 2, 3] * 50:
            self.driver(node).read_barrier(1.0).addErrback(lambda _: None)
            self.world.run(0.03)
        self.world.run(10.0)
        self.assertTrue(all(self.driver(node).view.apply_progress.is_full for node in self.databases))
        self.assertIsInstance(self.put(2), Overloaded)

    def test_master_that_can_order_nothing_makes_way_for_the_others(self) -> None:
        self.fill(1, 2, 50_000)
        self.write(2, 3)
        self.assertNotEqual(self.world.master(), 1)
        self.databases[1].release()
        self.settle()

    def test_member_stays_absent_without_growing(self) -> None:
        self.fill(3, 1)
        tail = self.driver(3).view.tail
        for _ in range(30):
            self.write(1)
            self.world.run(1.0)
            self.assertTrue(self.driver(1).absences.is_announced(3))
        self.assertEqual((self.driver(3).view.tail, self.driver(3).replica.journal.writing), (tail, False))
        self.databases[3].release()
        self.settle()

    def test_read_fails_with_the_true_position_and_does_not_queue(self) -> None:
        self.fill(3, 1)
        size_bytes = self.driver(3).backlog.size_bytes
        self.assertIn(f"applied seq {self.driver(3).applied},", str(self.outcome(self.driver(3).read_barrier(1.0))))
        self.assertEqual(self.driver(3).backlog.size_bytes, size_bytes)


class OutageTests(DatabaseCase):
    config = attrs.evolve(DatabaseCase.config, inactivity=attrs.evolve(DatabaseCase.config.inactivity, max_s=20.0))

    def test_others_commit_during_an_outage_of_any_length(self) -> None:
        for node in (1, 3):
            self.stop_databases(node)
            for _ in range(60):
                self.write(2)
                self.world.run(1.0)
                self.assertTrue(self.driver(2).absences.is_announced(node))
            self.databases[node].come_back()
            self.settle()

    def test_manager_learns_whether_the_coordinator_of_a_transaction_votes_too(self) -> None:
        self.stop_databases(3)
        transactions = [Tx("table", b"", Mode.TWO_PHASE, f"{origin}.1.1", 0) for origin in (1, 2, 3)]
        self.assertEqual([*map(self.databases[1].status.coordinator_also_votes, transactions)], [False, True, False])

    def test_absence_lasts_until_the_database_has_caught_up(self) -> None:
        self.stop_databases(3)
        self.write(1, 40)
        self.delay_s = 0.2
        self.databases[3].come_back()
        self.until(lambda: self.driver(3).view.is_normal)
        self.assertEqual(len(self.databases[3].rows), 40)

    def test_lag_makes_no_absence_on_a_node_that_has_caught_up_since_its_own_return(self) -> None:
        """Other events, such as the return of another member, must not make it count as returning."""
        self.databases[3].held.add("commit")
        self.write(1, 3, Mode.BROADCAST)
        for kind, node_id in (("node_normal", 2), ("node_inactive", 2), ("master_changed", 3)):
            self.driver(3).events.add({"kind": kind, "node_id": node_id, "reason": ""}, 0.0)
        self.world.run(3.0)
        self.assertTrue(self.driver(3).view.is_normal)
        self.databases[3].release()
        self.settle()

    def test_restarted_node_whose_database_lags_does_not_hold_up_votes_under_an_older_master(self) -> None:
        self.patch(MemberMonitor, "_awaits_database", lambda *_: False)  # as in 0.10.0
        self.world.crash(3)
        self.write(1, 5, Mode.BROADCAST)
        self.databases[3].held.add("commit")
        self.world.restart(3)
        self.until(lambda: self.driver(3).view.is_normal)
        self.write(1, 5)
        self.databases[3].release()
        self.settle()

    def test_other_managers_continue_while_all_databases_are_down(self) -> None:
        self.stop_databases(1, 2, 3)
        for node in (1, 2, 3):
            self.assertIn("connection refused", str(self.submit(node)))
            self.assertIsInstance(self.put(node), Committed)
            self.world.run(15.0)
        for node in (3, 2, 1):
            self.databases[node].come_back()
            self.until(lambda node=node: self.driver(node).view.is_normal)
            self.write(node)
        self.settle()

    def test_transactions_are_not_retried_during_a_lasting_outage_of_all_databases(self) -> None:
        self.stop_databases(1, 2, 3)
        self.world.run(2.0)
        coordinator = self.driver(self.world.master()).replica.coordinator
        before = coordinator.next_number
        self.assertIsInstance(self.submit(2), Aborted)
        self.assertEqual(coordinator.next_number, before + 1)

    def test_cluster_resumes_after_all_databases_went_down_during_a_commit(self) -> None:
        self.stop_databases(1, 2, 3)
        self.assertIsInstance(self.submit(1, Mode.BROADCAST), OutcomeUnknown)
        for node in (1, 2, 3):
            self.assertIsInstance(self.submit(node), (Aborted, OutcomeUnknown))
        for database in self.databases.values():
            database.come_back()
        self.settle()
        self.write(2)


class SnapshotTests(DatabaseCase):
    config = COMPACTING

    def fall_behind(self) -> None:
        """Make node 3 receive a snapshot."""
        self.world.network.part({3}, {1, 2})
        self.write(1, 30, Mode.BROADCAST)
        self.put(1)
        self.until(lambda: self.driver(1).view.log_begin > self.driver(3).view.tail)
        self.world.run(5.0)
        self.world.network.heal()
        self.until(lambda: self.driver(3).view.dispatched == self.driver(1).applied)

    def test_installations_wait_for_a_pending_call(self) -> None:
        for method in ("commit", "snapshot", "restore"):
            self.databases[3].held.add(method)
            self.write(1, 12, Mode.BROADCAST)
            self.world.run(0.5)
            applied = self.driver(3).applied
            self.fall_behind()
            self.fall_behind()
            self.assertEqual(self.driver(3).applied, applied)
            self.databases[3].release()
            self.settle()
        self.assertEqual(self.databases[3].calls.count("restore"), 6)

    def test_pending_restore_holds_up_no_vote(self) -> None:
        self.databases[3].held.add("restore")
        self.fall_behind()
        for _ in range(30):
            self.assertIsInstance(self.submit(1, timeout_s=0.2), Committed)
        self.databases[3].release()
        self.settle()

    def test_start_restore_and_replay_wait_for_the_database(self) -> None:
        self.write(1, 24)
        self.settle()
        self.world.crash(3)
        database = self.databases[3] = Database(held={"start", "restore", "commit"})
        self.world.restart(3)
        for method in ("start", "restore", "commit"):
            self.world.run(3.0)
            self.assertEqual(database.calls[-1], method)
            self.assertIsInstance(self.put(3), NoQuorum)
            self.write(1)
            database.release(method)
        self.settle()

    def test_failed_snapshot_is_reported_and_repeated_on_an_idle_node(self) -> None:
        self.databases[3].failing.add("snapshot")
        self.write(1, 12)
        status = self.driver(3).snapshotter.to_json
        self.assertIn("snapshot failed", status()["problem"])
        self.databases[3].failing.clear()
        self.until(lambda: status()["seq"] == self.driver(3).applied, SNAPSHOT_RETRY_S + 1)
        self.assertIsNone(status()["problem"])

    def test_failed_start_and_foreign_database_stop_the_node(self) -> None:
        self.world.crash(3)
        for database, error in (Database(failing={"start"}), StoreError), (Database(position=(99, 0)), ForeignDatabase):
            self.databases[3] = database
            self.world.restart(3)
            self.assertRaises(error, self.world.run, 5.0)


class OutdatedUsersTests(DatabaseCase):
    config = COMPACTING

    def setUp(self) -> None:
        super().setUp()
        self.checks: list[bool] = []
        self.world.nodes[3].assembled.database_monitor.on_users_checked = self.checks.append

    def remove_user(self) -> None:
        removal = self.driver(1).submit(USERS_MANAGER, encode_command(RemoveUser("eve")))
        self.assertIsInstance(self.outcome(removal), Committed)

    def test_users_are_outdated_from_a_second_after_a_change_until_all_changes_are_applied(self) -> None:
        database = self.databases[3]
        database.held.add("commit")
        self.write(1, 1, Mode.BROADCAST)
        self.world.run(5.0)
        self.assertEqual(set(self.checks), {False})
        self.remove_user()
        self.until(lambda: self.checks[-1], 1.5)
        self.write(1, 1, Mode.BROADCAST)
        self.remove_user()
        self.checks.clear()
        database.waiting.pop()[1].callback(None)
        self.world.run(2.0)
        self.assertEqual(set(self.checks), {True})
        database.release()
        self.until(lambda: not self.checks[-1], 0.5)

    def test_change_that_waits_only_briefly_for_managers_that_are_behind_refuses_nobody(self) -> None:
        self.databases[3].held.add("commit")
        self.write(1, 1, Mode.BROADCAST)
        self.world.run(5.0)
        self.remove_user()
        self.world.run(0.7)
        self.assertEqual(set(self.checks), {False})

    def test_users_are_outdated_while_a_snapshot_waits_for_the_database(self) -> None:
        self.databases[3].held.add("restore")
        SnapshotTests.fall_behind(self)
        self.until(lambda: self.checks[-1], 1.5)
        self.databases[3].release()
        self.until(lambda: not self.checks[-1], 1.0)

    def test_users_are_outdated_while_the_node_may_have_stopped_following_the_log(self) -> None:
        self.driver(3).view.apply_progress.bytes_max = 2000
        self.databases[3].held.add("commit")
        self.write(1, 5, Mode.BROADCAST)
        self.until(lambda: self.checks and self.checks[-1], 0.5)

    def test_steady_changes_on_a_busy_database_never_make_users_outdated(self) -> None:
        self.delay_s = 0.1
        for _ in range(60):
            for rm, payload in (("table", b"a"), (USERS_MANAGER, encode_command(RemoveUser("eve")))):
                self.driver(1).submit(rm, payload)
            self.world.run(0.06)
        self.assertEqual(set(self.checks), {False})


@extended
@cpu_bound
class RandomFaultTests(DatabaseCase):
    config = COMPACTING

    def test_databases_end_equal_with_exactly_the_committed_transactions(self) -> None:
        for seed in range(60 if THOROUGH else 4):
            self.setUp(seed)
            outcomes: dict[bytes, Any] = {}
            for _ in range(10):
                undo = [self.inject(node) for node in self.random.sample((1, 2, 3), self.random.choice((1, 1, 2, 3)))]
                for end in undo:
                    self.load(outcomes)
                    end()
                self.load(outcomes)
            self.world.run(6.0)
            self.settle()
            rows = self.databases[1].rows
            for payload, outcome in outcomes.items():
                self.assertIsNotNone(outcome, seed)
                if not isinstance(outcome, OutcomeUnknown):
                    self.assertEqual(rows.count(payload), isinstance(outcome, Committed), (seed, outcome))

    def load(self, outcomes: dict[bytes, Any]) -> None:
        self.delay_s = self.random.choice((0.001, 0.01, 0.1))
        for _ in range(self.random.randrange(40)):
            node, payload = self.world.nodes[self.random.randint(1, 3)], b"%d" % next(self.numbers)
            if node.able:
                mode, outcomes[payload] = self.random.choice(list(Mode)), None
                result = node.driver.submit("table", payload, mode).addErrback(lambda failure: failure.value)
                result.addCallback(partial(outcomes.__setitem__, payload))
                node.driver.submit("kv", put_payload(payload.decode(), b"v"), mode).addErrback(lambda _: None)
            self.world.run(self.random.choice((0.001, 0.01, 0.2)))

    def inject(self, node: int) -> Callable[[], None]:
        world, database = self.world, self.databases[node]
        faults = (
            (database.go_down, database.come_back),
            (partial(database.held.update, ("prepare", "snapshot")), database.release),
            (partial(world.crash, node), partial(world.restart, node)),
            (partial(world.nodes[node].freeze, True), world.nodes[node].thaw),
            (partial(world.network.part, {node}, {1, 2, 3} - {node}), world.network.heal),
        )
        begin, end = self.random.choice(faults)
        begin()
        return end

"""A data directory refuses the positions that may stem from another history, and no others."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from tests.cluster.ledger import Ledger
from tests.node.test_database_check import DatabasesCase, repair
from txvbcast.api.native.external_managers import ExternalManagerHost, ExternalManagerQueries
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.interfaces import Tx
from txvbcast.node.managers.admissions import REFUSED_MAX, Admitted, InstanceRefused, OtherHistory
from txvbcast.node.managers.manager_calls import CALLS_PART, CallsRow, JumpCall
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.store.memory import Disk
from txvbcast.testing import MemoryCluster
from txvbcast.wire.client_messages import AskWork
from txvbcast.wire.external_messages import Resumption, encode_state_message
from txvbcast.wire.levels import RESUMPTION_LEVEL
from txvbcast.wire.messages import LEVEL, Entry, MemberRow, MembersEntry, Mode, Standing

NEW = Admitted({})


class Node:
    """The resource managers of one process, and the record that it leaves in its directory."""

    def __init__(self, *managers: Any, record: Admitted | None = NEW, level: int = LEVEL) -> None:
        self.record, self.writes = record, 0
        self.managers = ResourceManagers(managers)
        self.admissions = self.managers.admissions
        self.admissions.start(record, self._save)
        self.managers.on_level(level, 1)

    def _save(self, record: Admitted) -> None:
        self.record, self.writes = record, self.writes + 1

    def recover(self, seq: int, jumps: bool = True, disk_id: str = "own") -> None:
        """Apply a bootstrap entry that registers one disk."""
        row = MemberRow(1, disk_id, True, Standing.NORMAL, 1, 0, LEVEL)
        entry = Entry(seq, 1, members=MembersEntry((row,), founding=True, **({"min_revision": 1} if jumps else {})))
        self.managers.apply(entry, False)
        self.admissions.on_members(entry, "own")


def snapshot(seq: int, jump: int) -> Any:
    """Return what matters of a snapshot that has a revision jump, and a dump of the manager ``ledger``."""
    parts = {CALLS_PART: {"": CallsRow((JumpCall(jump, 1, True),))}}
    delta = SimpleNamespace(header=SimpleNamespace(whole=("ledger",)))
    return SimpleNamespace(prefix=SimpleNamespace(seq=seq), parts=parts, deltas=[delta])


class SqlLedger(Ledger):
    """A ledger that knows its cluster and its last transaction, as an SQL manager does."""

    def __init__(self, last_seq: int) -> None:
        super().__init__(applied_seq=last_seq - 1)
        self.txvbcast_last_seq, self.is_trusted = last_seq, True

    def txvbcast_distrust_position(self) -> None:
        self.is_trusted = False


class ManagerTests(SynchronousTestCase):
    def restarted(self, seq: int, record: Admitted | None = None) -> Node:
        return Node(Ledger(applied_seq=seq), record=record or Node(Ledger()).record)

    def test_manager_that_is_new_to_a_directory_must_be_empty(self) -> None:
        for record in NEW, Node(Ledger("other")).record:
            self.assertEqual(self.assertRaises(OtherHistory, self.restarted, 1, record).applied, {"ledger": 1})

    def test_position_is_refused_from_the_seq_of_the_recovery_on_and_at_every_start(self) -> None:
        for jumps in True, False:
            self.restarted(9).recover(10, jumps)
            node = self.restarted(10)
            for _ in range(2):
                self.assertIn("recovered at seq 10", str(self.assertRaises(OtherHistory, node.recover, 10, jumps)))
                node = self.restarted(10, node.record)

    def test_manager_that_was_led_through_a_recovery_replays_it_without_a_write(self) -> None:
        first = self.restarted(9)
        first.recover(10)
        second = self.restarted(20, first.record)
        second.recover(10)
        self.assertEqual(second.admissions.before_restore(snapshot(15, jump=10)), [])
        self.assertEqual((first.writes, second.writes), (1, 0))

    def test_manager_that_was_omitted_during_a_recovery_is_checked_later(self) -> None:
        without = Node(record=Node(Ledger()).record)
        without.recover(10)
        admissions = self.restarted(20, without.record).admissions
        self.assertRaises(OtherHistory, admissions.before_restore, snapshot(35, jump=10))

    def test_bootstrap_of_other_disks_counts_only_with_a_jump(self) -> None:
        self.restarted(20).recover(10, jumps=False, disk_id="other")
        self.assertRaises(OtherHistory, self.restarted(20).recover, 10, disk_id="other")

    def test_recovery_in_a_snapshot_counts(self) -> None:
        for seq in 15, 25:
            self.assertRaises(OtherHistory, self.restarted(20).admissions.before_restore, snapshot(seq, jump=10))

    def test_earlier_release_is_trusted_up_to_its_positions_once_a_start_has_succeeded(self) -> None:
        node = Node(Ledger(applied_seq=20), record=None)
        node.recover(10)
        self.assertIsNone(node.record)
        node.admissions.on_started()
        self.restarted(40, node.record).recover(10)
        self.assertRaises(OtherHistory, self.restarted(40, node.record).recover, 30)

    def test_sql_database_in_a_new_directory_is_replaced_until_a_dump_has_been_loaded(self) -> None:
        record, loaded = NEW, snapshot(15, jump=10)
        for _ in range(2):
            node = Node(database := SqlLedger(20), record=record)
            self.assertEqual(node.admissions.before_restore(loaded), ["ledger"])
            self.assertEqual((database.is_trusted, node.managers.held_at_start), (False, {"ledger": 0}))
            record = node.record
        node.admissions.after_restore(loaded)
        self.assertEqual(Node(SqlLedger(20), record=node.record).admissions.before_restore(loaded), [])

    def test_sql_database_is_judged_by_its_last_transaction(self) -> None:
        for seq, replaced in (9, []), (10, ["ledger"]):
            self.assertEqual(Node(SqlLedger(seq)).admissions.before_restore(snapshot(15, jump=10)), replaced)

    def test_sql_database_that_gets_no_dump_stays_with_a_warning(self) -> None:
        without_dump = snapshot(15, jump=10)
        without_dump.deltas = []
        by_log, by_snapshot = Node(SqlLedger(20)), Node(SqlLedger(20))
        with capturedLogs() as events:
            by_log.recover(10)
            self.assertEqual(by_snapshot.admissions.before_restore(without_dump), [])
        self.assertEqual([(event["rm"], event["recovery"]) for event in events], [("ledger", 10)] * 2)
        for node in by_log, by_snapshot:
            self.assertEqual(Node(SqlLedger(30), record=node.record).admissions.before_restore(snapshot(25, 10)), [])

    def test_manager_that_began_after_a_bootstrap_may_replay_it(self) -> None:
        """A node replays its whole log if its snapshot is unusable."""
        other = Node(Ledger("other"))
        other.recover(10, jumps=False)
        added = Node(Ledger("other"), Ledger(), record=other.record)
        upgraded = Node(Ledger(applied_seq=8), record=None)
        upgraded.admissions.before_restore(snapshot(15, jump=5))
        upgraded.admissions.on_started()
        for node in added, upgraded:
            self.restarted(20, node.record).recover(10, jumps=False)


class Home(Node):
    """A node with an external manager, whose log ends at seq 50."""

    def __init__(self, record: Admitted | None = NEW) -> None:
        manager = ExternalManager("seats")
        super().__init__(manager, record=record)
        self.manager, self._host = manager, ExternalManagerHost(manager, lambda call: call())

    def apply_resumption(self, seq: int) -> None:
        self.manager.state.commit(Tx("", encode_state_message(Resumption()), Mode.BROADCAST, "", 0, seq))

    def ask(self, seq: int, life: str = "", guest: bool = False, applied: int = 50) -> str:
        """Poll on a new connection, and return the instance's registration ID."""
        queries = ExternalManagerQueries(lambda query: None)
        work = queries.ask_work(self._host, AskWork(1, "seats", seq, life, guest=guest), applied)
        queries.leave()
        return life if work is None else work.life


def recovered(jumps: bool = True) -> Home:
    """Return a node of a cluster that was recovered at seq 10, and has served an instance since."""
    home = Home()
    home.recover(10, jumps)
    home.apply_resumption(11)
    return home


class InstanceTests(SynchronousTestCase):
    def test_any_instance_is_admitted_without_a_recovery_and_without_a_write(self) -> None:
        home = Home()
        home.ask(20, Home().ask(20, guest=True))
        home.ask(20)
        self.assertEqual(home.writes, 1)

    def test_position_beyond_a_recovery_is_refused_until_the_cluster_has_served_an_instance(self) -> None:
        home = recovered()
        for seq in 30, 40:
            home.recover(seq)
        home.ask(29)
        for seq, guest in (30, False), (45, True):
            self.assertIn("recovered at seq 30", str(self.assertRaises(InstanceRefused, home.ask, seq, guest=guest)))
        home.apply_resumption(46)
        self.assertIn("refused that position", str(self.assertRaises(InstanceRefused, home.ask, 30)))
        home.ask(44)

    def test_instance_may_restart_at_a_node_that_has_never_served_one(self) -> None:
        for jumps in True, False:
            for guest in True, False:
                self.assertTrue(recovered(jumps).ask(20, guest=guest))

    def test_resumption_is_part_of_snapshots(self) -> None:
        source = recovered().manager.state
        for rows in dict(source.all_rows()), source.changed_rows():
            home = Home()
            home.recover(10)
            home.manager.state.restore_rows(rows, 15)
            home.ask(20)

    def test_recovery_beside_an_earlier_release_awaits_no_resumption(self) -> None:
        manager = ExternalManager("seats")
        node = Node(manager, level=RESUMPTION_LEVEL - 1)
        node.recover(10)
        node.managers.on_level(RESUMPTION_LEVEL, 15)
        self.assertEqual(manager.unresumed_seq, 0)
        node.recover(20)
        self.assertEqual(manager.unresumed_seq, 20)

    def test_running_instance_of_the_old_history_is_refused_at_any_node_and_after_its_restart(self) -> None:
        life = Home().ask(20)
        for guest, applied in (True, 50), (False, 50), (False, 18):
            node = recovered()
            self.assertRaises(InstanceRefused, node.ask, 20, life, guest, applied)
            self.assertRaises(InstanceRefused, node.ask, 17, "", guest)  # its last transaction can be earlier

    def test_running_instance_that_has_passed_the_recovery_is_admitted_at_any_node(self) -> None:
        for jumps in True, False:
            first = Home()
            life = first.ask(5, guest=True)
            first.recover(10, jumps)
            life, home = first.ask(5, life, guest=True), recovered(jumps)
            home.ask(20, recovered(jumps).ask(20, life, guest=True))
            home.ask(20)

    def test_instance_from_a_node_that_joined_after_a_bootstrap_without_loss_is_admitted(self) -> None:
        recovered(jumps=False).ask(20, Home().ask(20))

    def test_position_beyond_the_log_stays_refused_until_the_node_serves_its_own_instance(self) -> None:
        first = Home()
        self.assertIn("the log ends at 15", str(self.assertRaises(InstanceRefused, first.ask, 20, applied=15)))
        second = Home(first.record)
        second.ask(3, guest=True)
        self.assertRaises(InstanceRefused, second.ask, 20)
        second.ask(25)
        second.ask(20)

    def test_refused_guest_does_not_keep_out_the_nodes_own_instance(self) -> None:
        home = recovered()
        self.assertRaises(InstanceRefused, home.ask, 20, Home().ask(20), guest=True)
        home.ask(17)

    def test_refused_positions_have_a_limit(self) -> None:
        home = Home()
        for seq in range(100, 200):
            self.assertRaises(InstanceRefused, home.ask, seq)
        self.assertEqual(home.writes, 1 + REFUSED_MAX)


class ClusterTests(DatabasesCase):
    def write(self, cluster: MemoryCluster[Any], count: int) -> None:
        for _ in range(count):
            cluster.submit(b"x", node=1)
        cluster.advance(1)

    def test_database_is_refused_with_a_lost_directory_before_a_snapshot_replaces_it(self) -> None:
        cluster = self.start(0, 0, 0, snapshot_every=3)
        self.write(cluster, 2)
        cluster.crash(3)
        seq = cluster.manager(3).applied_seq
        self.write(cluster, 10)
        cluster.simulation.change_disk(3, Disk("new"))
        self.assertRaises(OtherHistory, cluster.restart, 3)
        self.assertEqual(cluster.manager(3).applied_seq, seq)

    def test_database_that_is_ahead_of_a_rollback_is_refused_after_the_log_has_passed_it(self) -> None:
        for snapshot_every in None, 3:
            cluster = self.start(0, 0, 0, snapshot_every=snapshot_every)
            self.write(cluster, 2)
            simulation = cluster.simulation
            for node in 1, 2, 3:
                cluster.crash(node)
            cluster.manager(3).applied_seq += 5
            simulation.change_disk(2, simulation.disks[2].copy("new2"))
            for node in 1, 2:
                cluster.restart(node)
            cluster.advance(5)
            cluster.wait(simulation.node(1).driver.replace_member(3))
            self.write(cluster, 20)
            repair(cluster, 3)
            for _ in range(2):
                self.assertRaises(OtherHistory, cluster.recover)
            cluster.manager(3).applied_seq = 0
            cluster.recover()
            cluster.crash(3)
            repair(cluster, 3, "newer")
            cluster.recover()
            self.assertEqual(cluster.submit(b"y", "2pc", node=3).result, b"did y")

"""An external manager's first snapshot carries its initial data to backups and new instances, in virtual time."""

import attrs
import msgspec
from twisted.internet.defer import Deferred

from tests.embedded_case import Register
from tests.sim.test_default_votes import ExternalCase
from tests.simulation.bookings.copies import Instance
from txvbcast.builtin.external import first_uploads
from txvbcast.builtin.external.first_uploads import OFFER_WAIT_S, UPLOAD_WAIT_S, FirstSnapshotWait
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.client import external_manager
from txvbcast.client.external_manager import FIRST_ATTEMPTS, ExternalManagerRunner
from txvbcast.config import ProtocolConfig
from txvbcast.errors import Committed
from txvbcast.wire.external_messages import FirstOffer, Withdrawal, encode_state_message, state_manager
from txvbcast.wire.levels import FIRST_SNAPSHOT_LEVEL


class Account:
    """Adds up its payloads, and has a snapshot of several chunks."""

    name, applied_seq = Register.name, 0

    def __init__(self, balance=0):
        self.balance, self.calls = balance, []
        self.on_snapshot = lambda: None

    def prepare(self, tx):
        return True

    def abort(self, tx):
        pass

    def commit(self, tx):
        self.balance += int(tx.payload)
        return b""

    def snapshot(self):
        self.calls.append("snapshot")
        self.on_snapshot()
        return (b"%d" % self.balance).ljust(300_000)

    def restore(self, state, seq):
        self.calls.append("restore")
        self.balance = int(state)


def unsupported(*arguments):
    raise NotImplementedError


class FirstSnapshotCase(ExternalCase):
    def setUp(self):
        self.numbers, self.warnings = 0, []
        self.patch(external_manager.log, "warning", lambda text, *arguments: self.warnings.append(text % arguments))

    def instance(self, home, account):
        self.numbers += 1
        instance = Instance(self.numbers, self.links, [self.links.addresses[home - 1]], account)
        self.addCleanup(self.assertNoResult, Deferred.fromCoroutine(instance.serve(account)))
        self.world.run(0.1)
        return instance

    def manager(self, node_id=1):
        return self.world.nodes[node_id].managers[0]

    def commit(self, payload, rm=Register.name):
        answer = self.world.nodes[1].driver.submit(rm, payload)
        self.until(lambda: answer.called)
        self.assertIsInstance(committed := self.successResultOf(answer), Committed)
        return committed

    def await_snapshot(self):
        self.until(lambda: all(self.manager(each).has_snapshot for each in self.world.serving))

    def begin_with_snapshot(self, *arguments, **options):
        self.start(*arguments, **options)
        first = self.instance(1, Account(1000))
        self.commit(b"1")
        self.await_snapshot()
        return first

    def assert_balance(self, account, balance):
        self.world.run(0.5)
        self.assertEqual(account.balance, balance)


class UploadTests(FirstSnapshotCase):
    def test_one_instance_uploads_once_and_only_after_the_first_transaction(self):
        self.start()
        accounts = [self.instance(home, Account(1000)).manager for home in (1, 2, 3)]
        self.world.run(3.0)
        self.assertEqual([each.calls for each in accounts], [[]] * 3)
        for _ in range(3):
            self.commit(b"1")
            self.world.run(1.5)
        self.assertEqual(sorted(each.calls for each in accounts), [[], [], ["snapshot"]])
        self.assertEqual([each.balance for each in accounts], [1003] * 3)

    def test_new_instance_gets_the_initial_data_and_the_later_transactions(self):
        self.begin_with_snapshot()
        self.commit(b"2")
        self.assert_balance(account := self.instance(2, Account()).manager, 1003)
        self.assertEqual(account.calls, ["restore"])

    def test_instance_that_has_begun_catches_up_from_the_whole_outbox(self):
        self.begin_with_snapshot()
        for _ in range(3):
            self.commit(b"1")
        (account := Account(1000)).applied_seq = 1
        self.assert_balance(self.instance(2, account).manager, 1004)
        self.assertEqual(account.calls, [])

    def test_snapshot_and_level_outlast_a_restart_from_the_nodes_snapshot(self):
        self.start()
        self.instance(1, Account(1000))
        for step in lambda: self.commit(b"1"), lambda: self.commit(b"2"):
            written = self.world.nodes[3].driver.rewrite_snapshot()
            self.until(lambda written=written: written.called)
            self.world.crash(3)
            self.world.restart(3)
            self.until(self.world.settled)
            step()
            self.await_snapshot()
        self.assert_balance(self.instance(3, Account()).manager, 1003)
        self.assertEqual(dict(self.manager(3).state.all_rows()), dict(self.manager(1).state.all_rows()))

    def test_new_instance_waits_for_a_node_that_has_not_applied_the_snapshot_yet(self):
        self.start()
        first = self.instance(1, Account(1000))
        first.manager.on_snapshot = lambda: first.pause(0.1)
        self.commit(b"1")
        self.until(lambda: first.manager.calls)
        self.world.network.clog(1, 3, self.world.clock.seconds() + 0.4)
        self.until(lambda: self.manager(1).has_snapshot)
        self.assertFalse(self.manager(3).has_snapshot)
        self.assert_balance(self.instance(3, Account()).manager, 1001)

    def test_regular_snapshot_replaces_the_first(self):
        def managers():
            manager = ExternalManager(Register.name, keep_bytes=3000)
            return [manager, manager.state]

        self.begin_with_snapshot(managers)
        for _ in range(12):
            self.commit(b"1")
        self.until(lambda: self.manager().state.seq)
        self.assertEqual({key.split()[0] for key, _ in self.manager().state.all_rows()}, {"state"})
        self.assert_balance(self.instance(2, Account()).manager, 1013)

    def test_log_below_the_level_neither_asks_nor_accepts_until_its_hold_ends(self):
        self.start(config=attrs.evolve(ProtocolConfig(1, ()), hold_level=FIRST_SNAPSHOT_LEVEL - 1))
        account = self.instance(1, Account(1000)).manager
        self.commit(b"1")
        offer = encode_state_message(FirstOffer("upload"))
        self.assertEqual(self.commit(offer, state_manager(Register.name)).result, b"")
        self.world.run(3.0)
        self.assertEqual((account.calls, list(self.manager().state.all_rows())), ([], []))
        for node in self.world.nodes.values():
            node.driver.reconfigure(attrs.evolve(node.driver.config, hold_level=0))
        self.await_snapshot()


class UnableInstanceTests(FirstSnapshotCase):
    def assert_works_without_snapshot(self, account):
        self.start()
        self.instance(1, account)
        for _ in range(3):
            self.commit(b"1")
            self.world.run(1.0)
        self.assertEqual((account.balance, self.manager().has_snapshot), (1003, False))
        self.instance(2, Account(1000))
        self.await_snapshot()

    def test_instance_of_the_last_release_is_not_asked(self):
        question = ExternalManagerRunner.question.fget
        old = Account(1000)

        def ask(runner):
            query = question(runner)
            return msgspec.structs.replace(query, offers_first=msgspec.UNSET) if runner.manager is old else query

        self.patch(ExternalManagerRunner, "question", property(ask))
        self.assert_works_without_snapshot(old)
        self.assertNotIn("snapshot", old.calls)

    def test_instance_without_snapshot_or_restore_is_not_asked(self):
        for method in "snapshot", "restore":
            setattr(account := Account(1000), method, None)
            self.assert_works_without_snapshot(account)
            self.assertEqual(account.calls, [])

    def test_failed_snapshot_is_logged_once_and_left_to_another_instance(self):
        for snapshot in unsupported, bytes, str:
            self.warnings.clear()
            (account := Account(1000)).snapshot = snapshot
            self.assert_works_without_snapshot(account)
            (warning,) = self.warnings
            self.assertIn("cannot upload the first snapshot", warning)

    def test_new_instance_that_cannot_restore_gets_all_transactions(self):
        self.begin_with_snapshot()
        for restore in None, unsupported:
            (account := Account(1000)).restore = restore
            self.assert_balance(self.instance(2, account).manager, 1001)


class TakeoverTests(FirstSnapshotCase):
    def begin_slow_upload(self, seconds):
        self.start()
        slow = self.instance(1, Account(1000))
        slow.manager.on_snapshot = lambda: slow.pause(seconds)
        self.commit(b"1")
        self.until(lambda: slow.manager.calls)
        return slow

    def test_instance_of_another_node_takes_over_from_one_that_has_died(self):
        slow = self.begin_slow_upload(60.0)
        other = self.instance(2, Account(1000))
        self.world.run(5.0)
        self.assertEqual(other.manager.calls, [])
        slow.kill()
        self.await_snapshot()
        self.assertEqual(other.manager.calls, ["snapshot"])

    def test_stalled_upload_is_withdrawn_and_its_instance_does_not_try_for_ever(self):
        self.patch(first_uploads, "UPLOAD_CHECK_S", 1.0)
        slow = self.begin_slow_upload(3.0)
        self.world.run(3.0 * FIRST_ATTEMPTS + 3.0)
        self.assertEqual((len(slow.manager.calls), self.manager().has_snapshot), (FIRST_ATTEMPTS, False))

    def test_withdrawal_of_another_upload_changes_nothing(self):
        self.begin_slow_upload(1.0)
        withdrawal = encode_state_message(Withdrawal("other"))
        self.assertEqual(self.commit(withdrawal, state_manager(Register.name)).result, b"")
        self.assertTrue(self.manager().state.is_uploading)

    def wait_of_backup(self):
        wait, began_s = FirstSnapshotWait([self.manager(2)], self.world.clock), self.world.clock.seconds()
        self.until(wait.is_over)
        return round(self.world.clock.seconds() - began_s), wait.missing

    def test_backup_waits_briefly_for_an_upload(self):
        self.begin_slow_upload(UPLOAD_WAIT_S + 3.0)
        self.assertEqual(self.wait_of_backup(), (UPLOAD_WAIT_S, (Register.name,)))
        self.assertEqual(self.wait_of_backup()[1], ())
        self.assertEqual(self.wait_of_backup(), (0.0, ()))

    def test_backup_waits_for_an_offer_only_after_a_transaction(self):
        self.start()
        (account := Account()).snapshot = None
        self.instance(1, account)
        self.assertEqual(self.wait_of_backup(), (0.0, (Register.name,)))
        self.commit(b"1")
        self.world.run(0.1)
        self.assertEqual(self.wait_of_backup(), (OFFER_WAIT_S, (Register.name,)))

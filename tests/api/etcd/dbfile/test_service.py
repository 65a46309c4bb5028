"""Tests of the Maintenance.Snapshot method."""

import io
from types import SimpleNamespace
from typing import Any

import attrs
import bcrypt
from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.dbfile.samples import Restored, restored
from tests.api.etcd.stored import StoredSide
from txvbcast.api.etcd import snapshot
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.dbfile.reader import open_snapshot
from txvbcast.api.grpc.calls import CallError
from txvbcast.cli.backups.backup_from_etcd import EtcdImport
from txvbcast.cli.backups.backup_origin import BackupOrigin
from txvbcast.config import EtcdConfig
from txvbcast.core.base.membership_table import initial
from txvbcast.errors import NoQuorum
from txvbcast.node.formats.restored_log import membership_of
from txvbcast.security.access import OPEN, AuthContext, Trust
from txvbcast.security.users import User, Users
from txvbcast.wire.etcd_offer import EtcdOffer
from txvbcast.wire.kv_operations import GrantLease, PutOp, RevokeLease, encode_command


class Stream:
    """A call whose client reads only while ``is_full`` is false."""

    def __init__(self, service: snapshot.SnapshotService, auth: AuthContext) -> None:
        self.caller = SimpleNamespace(auth=auth, peer="127.0.0.1:5")
        self.is_full = True
        self.sent: list[Any] = []
        self.send = self.sent.append
        self.ends: list[CallError | None] = []
        self.receiver = snapshot.Snapshot(service, self)
        self.receiver.received(None)

    def end(self, error: CallError | None = None) -> None:
        self.ends.append(error)
        self.receiver.lost()


class SnapshotServiceTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock, self.driver, users = Clock(), StoredSide().driver, Users()
        users.put("reader", User(("read",)))
        node = Backend(driver=self.driver, kv=self.driver.service(self.clock), cluster_id=5, node_id=1, addresses=dict)
        node = attrs.evolve(node, access=users, users=SimpleNamespace(users=users))
        self.service = snapshot.SnapshotService(node, self.clock)
        self.logged = self.enterContext(capturedLogs())

    def apply(self, *commands: Any) -> None:
        for command in commands:
            self.driver.submit("kv", encode_command(command))

    def read(self, stream: Stream) -> Restored:
        stream.is_full = False
        stream.receiver.ready()
        self.clock.advance(0)
        self.assertEqual((stream.ends, self.clock.getDelayedCalls()), ([None], []))
        data = b"".join(response.blob for response in stream.sent)
        self.assertEqual(len(stream.sent[0].blob) + stream.sent[0].remaining_bytes + 32, len(data))
        return restored(data)

    def test_writes_during_the_transfer_are_not_included(self) -> None:
        self.apply(GrantLease(5, 60), PutOp(b"a", b"old", 0), PutOp(b"b", b"leased", 5))
        revision, stream = self.driver.kv.store.revision, Stream(self.service, OPEN)
        self.apply(PutOp(b"a", b"new", 0), RevokeLease(5), GrantLease(6, 60), PutOp(b"c", b"", 6))
        found = self.read(stream)
        self.assertEqual([(each.value, each.lease) for each in found.keys], [(b"old", 0), (b"leased", 5)])
        self.assertEqual((found.store.revision, found.store.leases.now), (revision, {"5": 60}))

    def test_only_an_administrator_receives_users_and_the_log_says_what_is_omitted(self) -> None:
        for name, users in (("admin", ["admin", "reader"]), ("reader", ["admin"])):
            found = self.read(Stream(self.service, AuthContext(Trust.NAMED, name)))
            self.assertEqual(sorted(found.users.users), users)
            self.assertIn("passwords, tokens", formatEvent(self.logged[-1]))
            self.assertEqual("users and roles" in formatEvent(self.logged[-1]), name == "reader")

    def test_hashes_and_authentication_need_the_policy_and_an_authenticated_administrator(self) -> None:
        users, hashed = self.service.node.access, bcrypt.hashpw(b"pw", bcrypt.gensalt(4))
        users.put("app", User(("operate", "read"), hashed))
        root = AuthContext(Trust.NAMED, "root")
        for policy, caller, password, expected in (
            (True, root, hashed, {"hashes", "enabled"}),
            (False, root, b"scrypt", {"hashes"}),
            (False, root, hashed, {"hashes"}),
            (False, AuthContext(Trust.ADMITTED, "root"), hashed, set()),
            (None, root, hashed, set()),
        ):
            users.put("root", User(("admin",), password))
            self.service.node = attrs.evolve(self.service.node, settings=EtcdConfig(authentication=policy))
            self.read(stream := Stream(self.service, caller))
            data = b"".join(each.blob for each in stream.sent)
            with open_snapshot(io.BytesIO(data)) as file:
                found = {"hashes": hashed in data, "enabled": file.has_auth}
            self.assertEqual(set(filter(found.get, found)), expected, (policy, caller))
            self.assertNotIn(b"scrypt", data)

    def test_snapshot_that_would_disable_authentication_is_refused_with_the_remedy(self) -> None:
        users, hashed = self.service.node.access, bcrypt.hashpw(b"pw", bcrypt.gensalt(4))
        users.put("app", User(("operate", "read"), hashed))
        root, offer = AuthContext(Trust.NAMED, "root"), EtcdOffer(had_auth=True, kept_access=True)
        for policy, caller, password, remedy in (
            (True, root, b"scrypt", "set one with 'etcdctl user passwd'"),
            (True, AuthContext(Trust.NAMED, "app"), hashed, "log in as an administrator"),
            (True, OPEN, hashed, "log in as an administrator"),
            (None, root, hashed, "on a node with etcd.authentication"),
        ):
            users.put("root", User(("admin",), password))
            settings = EtcdConfig(authentication=policy)
            self.service.node = attrs.evolve(self.service.node, settings=settings, offer=lambda: offer)
            stream = Stream(self.service, caller)
            (status,) = stream.ends
            self.assertEqual((status.code.name, stream.sent), ("FAILED_PRECONDITION", []))
            self.assertIn(remedy, status.message)
            self.assertEqual(self.service.transfers, set())

    def test_file_with_authentication_has_the_user_admin_only_if_it_has_a_password(self) -> None:
        users, hashed = self.service.node.access, bcrypt.hashpw(b"pw", bcrypt.gensalt(4))
        users.put("root", User(("admin",), hashed))
        self.service.node = attrs.evolve(self.service.node, settings=EtcdConfig(authentication=True))
        for password in (b"", b"scrypt", hashed):
            users.put("admin", User(("admin",), password))
            self.read(stream := Stream(self.service, AuthContext(Trust.NAMED, "root")))
            with open_snapshot(io.BytesIO(b"".join(each.blob for each in stream.sent))) as file:
                self.assertEqual(b"admin" in [each.name for each in file.users()], password == hashed)

    def test_file_records_etcds_authentication_even_if_it_was_turned_off_after_the_move(self) -> None:
        offer = EtcdOffer(had_auth=True, settings={"authentication": False})
        self.service.node = attrs.evolve(self.service.node, offer=lambda: offer)
        self.read(stream := Stream(self.service, OPEN))
        with open_snapshot(io.BytesIO(b"".join(each.blob for each in stream.sent))) as file:
            self.assertIs(file.had_auth, True)

    def test_restore_names_what_the_file_lacks(self) -> None:
        report = self.read(Stream(self.service, OPEN)).report
        self.assertEqual((report["lacks"][0], report["users_without_password"]), ("access tokens", ["admin", "reader"]))
        self.assertIn("all users", self.read(Stream(self.service, AuthContext(Trust.ADMITTED))).report["lacks"][0])

    def test_file_keeps_what_was_withdrawn_but_only_an_administrator_gets_the_notes(self) -> None:
        table, view = self.service.node.access.withdrawals, self.driver.view
        table.revoked, table.removals = {b"12345678": "stolen"}, {"reader": 500}
        view.dispatched_table = attrs.evolve(initial([1, 4]), removed=(2, 3))
        for name, note in (("admin", "stolen"), ("reader", "")):
            found = self.read(stream := Stream(self.service, AuthContext(Trust.NAMED, name))).users.withdrawals
            self.assertEqual((found.revoked, found.removals), ({b"12345678": note}, {"reader": 500}))
            with open_snapshot(io.BytesIO(b"".join(each.blob for each in stream.sent))) as file:
                self.assertEqual(membership_of(EtcdImport(file).backup()).removed, (2, 3))
                origin = BackupOrigin.of_etcd(file)
            self.assertEqual((origin.removed, origin.highest_id), ({2, 3}, 4))

    def assert_refused(self, cause: str) -> None:
        stream = Stream(self.service, OPEN)
        (status,) = stream.ends
        self.assertEqual((status.code.name, stream.sent, self.service.transfers), ("FAILED_PRECONDITION", [], set()))
        self.assertRegex(status.message, f"{cause}.*'vbcast backup --force'")

    def test_node_without_a_quorum_or_behind_it_sends_nothing(self) -> None:
        for has_quorum in (False, True):
            self.driver.failure, self.driver.view.has_quorum = NoQuorum("no confirmation"), has_quorum
            self.assert_refused("no quorum has confirmed")

    def test_node_whose_store_is_in_doubt_sends_nothing(self) -> None:
        self.service.node = attrs.evolve(self.service.node, doubt=lambda: "the data differs")
        self.assert_refused("the data differs")

    def test_bug_in_the_encoder_fails_the_call(self) -> None:
        self.patch(snapshot, "encode", lambda contents: (1 / 0 for _ in range(1)))
        stream = Stream(self.service, OPEN)
        stream.is_full = False
        stream.receiver.ready()
        self.clock.advance(0)
        self.assertEqual((stream.ends, len(self.flushLoggedErrors(ZeroDivisionError))), ([snapshot.FAILED], 1))

    def test_transfers_are_limited_and_stalled_ones_are_cancelled(self) -> None:
        streams = [Stream(self.service, OPEN) for _ in range(snapshot.TRANSFERS_MAX)]
        self.assertRaises(CallError, Stream, self.service, OPEN)
        self.clock.advance(snapshot.STALL_S)
        self.assertEqual([stream.ends for stream in streams], [[snapshot.STALLED]] * len(streams))
        self.read(Stream(self.service, OPEN))

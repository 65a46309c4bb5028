"""Tests of the conversion from and to etcd's snapshot files."""

import io
import json
import tempfile
import tracemalloc
from collections.abc import Mapping
from typing import Any

import bcrypt
from google.protobuf.json_format import ParseDict
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.dbfile.samples import Restored, database, delete, lease, named, put, recorded, restored, sealed
from tests.api.etcd.dbfile.servers import LEASES, PASSWORD
from tests.tiers import extended
from txvbcast.api.etcd.dbfile import buckets, writer
from txvbcast.api.etcd.dbfile.accounts import role_records, user_records
from txvbcast.api.etcd.dbfile.bolt_writer import Items
from txvbcast.api.etcd.dbfile.reader import HEAD_BYTES, is_snapshot, open_snapshot
from txvbcast.api.etcd.dbfile.withdrawn import Withdrawn
from txvbcast.api.etcd.dbfile.writer import Contents, encode
from txvbcast.api.etcd.proto import messages
from txvbcast.cli.backups.backup_from_etcd import EtcdImport
from txvbcast.errors import StoreError
from txvbcast.security.users import Token, User
from txvbcast.security.withdrawals import REMOVALS_MAX, REVOKED_MAX
from txvbcast.wire.kv_values import StoredValue
from txvbcast.wire.users import Allowed, Permission

HASH = b"$2a$04$" + b"." * 53


def load(contents: Mapping[bytes, Items]) -> Restored:
    return restored(sealed(database({buckets.KEYS: (), **contents})))


def encoded(contents: Contents) -> bytes:
    return b"".join(chunk[0] for chunk in encode(contents) if chunk)


class WithdrawnTests(SynchronousTestCase):
    def test_full_tables_are_restored_and_larger_ones_are_rejected(self) -> None:
        revoked = {number.to_bytes(8): "note" for number in range(REVOKED_MAX)}
        removals = {f"user{number}": number for number in range(REMOVALS_MAX)}
        found = restored(encoded(Contents(1, (), withdrawn=Withdrawn(revoked, removals)))).users.withdrawals
        self.assertEqual((found.revoked, found.removals), (revoked, removals))
        for excess in (Withdrawn(revoked | {b"one more": ""}), Withdrawn(removals=removals | {"one more": 1})):
            error = self.assertRaises(StoreError, restored, encoded(Contents(1, (), withdrawn=excess)))
            self.assertIn("too many", str(error))

    def test_invalid_record_is_rejected(self) -> None:
        error = self.assertRaises(StoreError, load, {buckets.WITHDRAWN: [(b"0", b"\xc1")]})
        self.assertIn("invalid record of withdrawn credentials", str(error))

    def test_restore_says_that_a_file_of_an_earlier_release_lacks_revocations(self) -> None:
        self.assertIn("revocations", load({buckets.MEMBERS: ()}).report["lacks"])
        self.assertNotIn("revocations", restored(encoded(Contents(1, ()))).report["lacks"])


class RecordedFileTests(SynchronousTestCase):
    def restored(self, name: str) -> Restored:
        """Restore a recorded snapshot, and compare its keys with those that its server had."""
        data, state = recorded(f"{name}.db"), json.loads(recorded(f"{name}.json"))
        self.assertTrue(is_snapshot(data[:HEAD_BYTES]))
        found = restored(data)
        self.assertEqual(found.keys, [ParseDict(each, messages.KeyValue()) for each in state["kvs"]])
        return found

    def test_etcd_3_4_keeps_keys_revision_leases_users_and_roles(self) -> None:
        found = self.restored("etcd-3.4")
        revision = json.loads(recorded("etcd-3.4.json"))["revision"]
        self.assertEqual((found.store.revision, found.store.compacted), (revision, revision))
        self.assertEqual(found.store.leases.now, {str(number): ttl_s for number, ttl_s in LEASES.items()})
        self.assertEqual(found.store.held, {7: {"leased/1"}, (1 << 63) - 1: {"leased/0"}, 9: set()})
        users = found.users.users
        roles = {"admin": ("admin",), "root": ("admin",), "app": ("app",), "by-cert": ()}
        self.assertEqual({name: user.roles for name, user in users.items()}, roles)
        self.assertTrue(bcrypt.checkpw(PASSWORD.encode(), users["app"].password))
        self.assertEqual(users["by-cert"].password, b"")
        permissions = (
            Permission(Allowed.READ, b"empty", b"empty\0"),
            Permission(Allowed.WRITE, b"many/", b"many0"),
            Permission(Allowed.WRITE_ONLY, b"x", None),
        )
        self.assertEqual(found.users.roles, {"app": permissions})
        self.assertIn("authentication was disabled in etcd", found.report["warnings"][0])

    def test_lease_with_a_checkpoint_starts_with_its_full_ttl(self) -> None:
        """etcd 3.5 had persisted a remaining TTL of 2700 s, which takes it five minutes."""
        store = restored(recorded("etcd-3.5-checkpoint.db")).store
        self.assertEqual((store.leases.now, store.checkpoints.now, store.held), ({"7": 3000}, {}, {7: {"leased"}}))

    def test_key_list_of_txvbcast_0_1_keeps_its_keys_and_gets_short_leases(self) -> None:
        found = self.restored("txvbcast-0.1")
        self.assertEqual(found.store.leases.now, {"7": 60, str((1 << 63) - 1): 60})
        self.assertIn("each lease gets a TTL of 60 s", found.report["warnings"][0])
        self.assertEqual(restored(sealed(b"")).keys, [])

    def test_corrupt_meta_page_causes_a_warning(self) -> None:
        data = recorded("etcd-3.5-checkpoint.db")[: -buckets.DIGEST_BYTES]
        found = restored(sealed(data[:72] + bytes([data[72] ^ 1]) + data[73:]))
        self.assertIn("meta pages is corrupt", " ".join(found.report["warnings"]))

    def test_truncated_or_changed_file_is_rejected(self) -> None:
        for name in ("etcd-3.4.db", "txvbcast-0.1.db"):
            data = recorded(name)
            for size in (100, 8192, len(data) - 33, len(data) - 32, len(data) - 1):
                self.assertIn("truncated", str(self.assertRaises(StoreError, restored, data[:size])))
            changed = data[:9000] + bytes([data[9000] ^ 1]) + data[9001:]
            self.assertIn("SHA-256 does not match", str(self.assertRaises(StoreError, restored, changed)))


class ReadingTests(SynchronousTestCase):
    def test_revision_is_the_highest_of_writes_deletions_compactions_and_bumps(self) -> None:
        compacted = [(b"finishedCompactRev", buckets.revision_key(9))]
        for contents in (
            {buckets.KEYS: [put(2, b"a"), put(3, b"b"), delete(9, b"b")]},
            {buckets.KEYS: [put(2, b"a")], buckets.META: compacted},
            {buckets.KEYS: [put(2, b"a"), (buckets.revision_key(9), b"")]},
        ):
            found = load(contents)
            self.assertEqual((found.store.revision, list(found.store.values)), (9, ["a"]))

    def test_missing_lease_and_alarm_are_reported(self) -> None:
        found = load({buckets.KEYS: [put(2, b"a", lease=5)], buckets.ALARMS: [(b"\x10\1", b"")]})
        self.assertEqual(found.store.values["a"].lease, 0)
        alarm, orphans = found.report["warnings"]
        self.assertIn("alarm", alarm)
        self.assertIn("kept without a lease: 1", orphans)

    def test_lease_0_is_skipped_with_a_warning_and_is_never_written(self) -> None:
        found = load({buckets.KEYS: [put(2, b"a")], buckets.LEASES: [lease(0, 60), lease(7, 60)]})
        self.assertEqual((list(found.store.values), found.store.held), (["a"], {7: set()}))
        self.assertIn("lease with ID 0", found.report["warnings"][0])
        found = restored(encoded(Contents(1, (), [(0, 60), (7, 60)])))
        self.assertEqual((found.store.held, found.report["warnings"]), ({7: set()}, []))

    def test_invalid_records_are_rejected(self) -> None:
        for contents, reason in (
            ({buckets.KEYS: [(b"short", b"")]}, "invalid revision"),
            ({buckets.KEYS: [put((1 << 63) - 1, b"a")]}, "invalid revision"),
            ({buckets.KEYS: [(buckets.revision_key(2), b"\xff")]}, "invalid KeyValue record"),
            ({buckets.KEYS: [put(2, b"a", version=0)]}, "invalid revision or version"),
            ({buckets.LEASES: [lease(1, -1)]}, "invalid lease"),
            ({buckets.USERS: [(b"a", b"\xff")]}, "invalid User record"),
        ):
            self.assertIn(reason, str(self.assertRaises(StoreError, load, contents)))
        self.assertIn("not etcd's", str(self.assertRaises(StoreError, restored, sealed(database({b"logs": ()})))))

    def test_names_that_are_built_in_grant_nothing_more_than_in_etcd(self) -> None:
        names = ["admin", "operate", "read", "write"]
        roles = [messages.Role(name=name.encode(), keyPermission=[{"key": b"k"}]) for name in names]
        users = [messages.User(name=b"admin", password=HASH, roles=names), messages.User(name=b"b", roles=["admin"])]
        found = load({buckets.ROLES: named(*roles), buckets.USERS: named(*users)})
        renamed = tuple(f"etcd-{name}" for name in names)
        expected = {"admin": User(("admin",)), "etcd-admin": User(renamed, HASH), "b": User(("etcd-admin",))}
        self.assertEqual(found.users.users, expected)
        self.assertEqual(sum("is renamed" in warning for warning in found.report["warnings"]), 5)

    def test_accounts_that_cannot_be_carried_over_are_named(self) -> None:
        users = [messages.User(name=b"a", password=b"plain", roles=["r" * 65, "read"]), messages.User(name=b"b\n")]
        found = load({buckets.ROLES: named(messages.Role(name=b"r" * 65)), buckets.USERS: named(*users)})
        self.assertEqual(found.users.users, {"admin": User(("admin",)), "a": User()})
        subjects = [warning.partition(" is not carried over: ")[0] for warning in found.report["warnings"]]
        self.assertEqual(subjects, [f"role '{'r' * 65}'", "the password of user 'a'", "user 'b\\n'"])


class WritingTests(SynchronousTestCase):
    def test_store_round_trips(self) -> None:
        self.patch(writer, "RUN_ITEMS", 7)
        first = restored(recorded("etcd-3.4.db"))
        leases = [(-1, 5), *LEASES.items()]
        second = restored(encoded(Contents(10**15, first.store.between(b"", None), leases)))
        self.assertEqual((second.keys, second.store.revision), (first.keys, 10**15))
        self.assertEqual(second.store.leases.now, {str(number): ttl_s for number, ttl_s in leases})

    def test_key_of_an_ended_lease_expires_and_long_ttl_is_capped(self) -> None:
        found = restored(encoded(Contents(2, [("a", StoredValue(b"", 2, lease=5))], [(6, 1 << 62)])))
        self.assertEqual(found.store.leases.now, {"5": 1, "6": buckets.TTL_S_MAX})

    def test_accounts_round_trip_without_secrets(self) -> None:
        roles = {"own": (Permission(Allowed.WRITE, b"a", b"a\0"), Permission(Allowed.WRITE_ONLY, b"b", None))}
        secret = User(("operate", "own", "read", "write"), HASH, (Token(b"t" * 32),))
        data = encoded(Contents(1, (), (), user_records({"admin": User(("admin",)), "a": secret}), role_records(roles)))
        found = restored(data)
        self.assertEqual(found.users.users, {"admin": User(("admin",)), "a": User(("own", "read", "write"))})
        self.assertEqual((found.users.roles, found.report["warnings"]), (roles, []))
        self.assertNotIn(HASH, data)

    def test_permission_for_no_key_does_not_become_one_for_all_keys(self) -> None:
        roles = {"own": (Permission(Allowed.WRITE, b"", b"\0"), Permission(Allowed.WRITE, b"a", b"\0"))}
        self.assertEqual(restored(encoded(Contents(1, (), roles=role_records(roles)))).users.roles, {"own": ()})

    def test_values_of_any_size_fill_most_of_their_pages(self) -> None:
        for size_bytes in (1024, 2048, 4096, 8192):
            data = encoded(Contents(2, [(str(n), StoredValue(bytes(size_bytes), 2)) for n in range(300)]))
            self.assertLess(len(data), 1.6 * 300 * size_bytes)
            self.assertEqual(len(restored(data).keys), 300)

    def test_each_step_reads_a_limited_number_of_keys(self) -> None:
        self.patch(writer, "RUN_ITEMS", 100)
        self.patch(writer, "CHUNK_ELEMENTS", 80)
        work: list[Any] = []
        convert = writer.key_value
        self.patch(writer, "key_value", lambda *row: work.append(row) or convert(*row))
        rows = (work.append(n) or (str(n), StoredValue(bytes(400), 1000 - n)) for n in range(1000))
        for _ in encode(Contents(1000, rows)):
            self.assertLessEqual(len(work), 100)
            work.clear()


class AmplificationTests(SynchronousTestCase):
    def test_keys_in_scattered_pages_are_read_only_a_few_times(self) -> None:
        class Counting(io.BytesIO):
            count = 0

            def readinto(self, buffer: Any) -> int:
                self.count += (size := super().readinto(buffer))
                return size

        rows = [(f"key {n:04}", StoredValue(bytes(900), 1 + n * 397 % 1000)) for n in range(1000)]
        raw = Counting(b"".join(chunk[0] for chunk in encode(Contents(1000, rows)) if chunk))
        with open_snapshot(io.BufferedReader(raw, 128 << 10)) as snapshot:
            self.assertEqual(len(list(snapshot.keys())), 1000)
            self.assertLess(raw.count, 5 * len(raw.getvalue()))


@extended
class MemoryTests(SynchronousTestCase):
    def test_memory_does_not_grow_with_the_size_of_the_snapshot(self) -> None:
        value = bytes(5000)
        rows = [(f"key {n}", StoredValue(value, n)) for n in range(1, 10_001)]
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        with tempfile.TemporaryFile() as file:
            file.writelines(chunk[0] for chunk in encode(Contents(len(rows), rows)) if chunk)
            self.assertGreater(file.seek(0, io.SEEK_END), 50_000_000)
            with open_snapshot(file) as snapshot:
                self.assertGreater(sum(map(len, EtcdImport(snapshot).backup())), 50_000_000)
        self.assertLess(tracemalloc.get_traced_memory()[1], 2_000_000)

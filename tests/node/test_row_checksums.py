"""Checksums of rows: they cover everything, as of one entry, and depend on nothing else."""

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import msgspec
from twisted.trial import unittest
from zope.interface import implementer

from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.builtin.users import UsersManager
from txvbcast.interfaces import IIncrementalResourceManager, ITable, Tx
from txvbcast.kv import history, sorted_keys
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.managers import row_checksums
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.node.managers.row_checksums import TrackedTable, checksum_steps
from txvbcast.runtime import steps as sliced
from txvbcast.security.users import User, Users
from txvbcast.wire.external_messages import Chunk, Offer, encode_state_message
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, GrantLease, PutOp, RevokeLease, encode_command
from txvbcast.wire.messages import LEVEL, Entry, Flight, FlightId, Label, Mode, SnapshotChecksum
from txvbcast.wire.users import USERS_MANAGER, AddRole, AddUser, RemoveUser
from txvbcast.wire.users import encode_command as encode_users_command


@implementer(ITable)
class Table:
    """A table that provides only the required methods. Its rows hold an int where the type says float."""

    row_type = tuple[float]

    def __init__(self) -> None:
        self.rows: dict[str, Any] = {}
        self.changed: dict[str, Any] = {}

    def set(self, key: str, row: tuple[float] | None) -> None:
        self.changed[key] = self.rows[key] = row
        if row is None:
            del self.rows[key]

    def changed_rows(self) -> Any:
        changed, self.changed = self.changed, {}
        return changed

    def restore_rows(self, rows: dict[str, Any], seq: int) -> None:
        self.rows, self.changed = rows, {}


class LazyTable(Table):
    """A table that returns an iterator, and requires it to be exhausted before the next call."""

    is_read = True

    def changed_rows(self) -> Any:
        assert self.is_read
        self.is_read = False
        return self._rows(super().changed_rows())

    def _rows(self, changed: dict[str, Any]) -> Iterator[Any]:
        for item in changed.items():
            yield from (item, None)
        self.is_read = True

    def restore_rows(self, rows: dict[str, Any], seq: int) -> None:
        super().restore_rows(rows, seq)
        self.is_read = True


@implementer(IIncrementalResourceManager)
class Ledger(Table):
    """A third-party manager. A payload is a key, which is set, or deleted if it exists."""

    name = "ledger"
    applied_seq = 0

    def __init__(self) -> None:
        super().__init__()
        self.tables = {"audit": LazyTable()}

    def commit(self, tx: Tx) -> bytes:
        key = tx.payload.decode()
        self.set(key, None if key in self.rows else (tx.seq,))
        self.tables["audit"].set(key, (tx.seq,))
        return b""


class Managers:
    """One resource manager of each kind."""

    def __init__(self) -> None:
        self.kv, self.users, self.ledger = KeyValueManager(), Users(), Ledger()
        self.external = ExternalManager("served")
        self.all: list[Any] = [self.kv, UsersManager(self.users), self.ledger, self.external, self.external.state]


def random_transaction(random: Random, seq: int) -> tuple[str, bytes]:
    """Return a resource manager's name and a payload for it, given that the log has about ``seq`` entries."""
    key, lease, value = f"k{random.randrange(30)}", random.randint(1, 3), random.randbytes(random.randrange(40))
    chunk = Chunk("giver", random.randrange(2), max(1, seq // 10 * 10), value, random.random() < 0.5)
    return random.choice(
        [
            *[("kv", put_payload(key, value))] * 4,
            ("kv", put_payload("\0" + key, value)),
            ("kv", delete_payload(key)),
            ("kv", encode_command(PutOp(key.encode(), value, lease))),
            ("kv", encode_command(DeleteRangeOp(key.encode(), b"k2"))),
            ("kv", encode_command(GrantLease(lease, 60))),
            ("kv", encode_command(random.choice([RevokeLease(lease), Compact(random.randint(0, seq))]))),
            (USERS_MANAGER, encode_users_command(random.choice([AddUser(key), RemoveUser(key), AddRole(key)]))),
            *[("ledger", key.encode())] * 2,
            ("served", value),
            ("served (state)", encode_state_message(random.choice([Offer("giver", 0), chunk, chunk]))),
        ]
    )


def finish(steps: Iterator[SnapshotChecksum | None]) -> SnapshotChecksum:
    """Run the remaining steps of a checksum."""
    *_, last = steps
    assert last is not None
    return last


class Node:
    """Resource managers to which a random log has been applied."""

    def __init__(self, seed: int, entries: int = 200) -> None:
        self.managers = Managers()
        self.resource_managers = ResourceManagers(self.managers.all)
        self.resource_managers.on_level(LEVEL, 1)
        self.seq, self._random = 1, Random(seed)
        self.advance(entries)

    def advance(self, entries: int) -> None:
        for _ in range(entries):
            self.apply(*random_transaction(self._random, self.seq))

    def apply(self, rm: str, payload: bytes) -> None:
        self.seq += 1
        flight = Flight(FlightId(1, 1, self.seq), Mode.BROADCAST, 0, 1, (payload,), labels=(Label(1, rm),))
        result = self.resource_managers.apply(Entry(self.seq, 1, flight), False)
        if not isinstance(result, ApplyResult):
            sliced.finish(result)

    def checksum(self) -> SnapshotChecksum:
        return finish(self.resource_managers.checksum(self.seq))


def _replace_value(managers: Managers, **fields: Any) -> None:
    values = managers.kv.store.values
    values["cold"] = msgspec.structs.replace(values["cold"], **fields)


CORRUPTIONS: dict[str, Callable[[Managers], object]] = {
    "value": lambda each: _replace_value(each, value=b"900"),
    "create revision": lambda each: _replace_value(each, created=1),
    "lease of a key": lambda each: _replace_value(each, lease=7),
    "lost key": lambda each: each.kv.store.values.pop("cold"),
    "history": lambda each: each.kv.store.history.latest.names.__setitem__(-1, "other"),
    "lease": lambda each: each.kv.store.leases.now.update({"7": 1}),
    "counter": lambda each: each.kv.store.compact(10**6),
    "user": lambda each: each.users.put("admin", User(("admin",), b"password")),
    "role": lambda each: each.users.roles.update(extra=()),
    "backlog of an external manager": lambda each: each.external.commit(Tx("served", b"", Mode.BROADCAST, "", 0, 999)),
    "snapshot of an external manager": lambda each: each.external.state.chunks.append(b"x"),
    "third-party row": lambda each: each.ledger.set("k1", (0.5,)),
    "third-party table": lambda each: each.ledger.tables["audit"].set("k1", (0.5,)),
}


class ResourceManagerChecksumTests(unittest.TestCase):
    def test_every_corruption_changes_the_checksum(self) -> None:
        for name, corrupt in CORRUPTIONS.items():
            node = Node(1)
            node.apply("kv", put_payload("cold", b"100"))
            before = node.checksum()
            self.assertEqual(node.checksum(), before, name)
            corrupt(node.managers)
            after = node.checksum()
            self.assertEqual(after.place, before.place, name)
            self.assertNotEqual(after.complete.checksum, before.complete.checksum, name)
            self.assertEqual(after.checksum == before.checksum, name == "third-party table", name)

    def test_checksum_of_all_tables_is_that_of_version_0_2(self) -> None:
        managers = Managers()
        resource_managers = ResourceManagers(managers.all)
        resource_managers.on_level(10, 1)
        managers.ledger.commit(Tx("ledger", b"key", Mode.BROADCAST, "", 0, 2))
        checksum = finish(resource_managers.checksum(2))
        self.assertEqual(checksum.complete, SnapshotChecksum(since=0, seq=2, rows=232643870, checksum=222607054519159))
        self.assertNotEqual(checksum.place, checksum.complete.place)
        self.assertEqual(
            finish(ResourceManagers([managers.kv]).checksum(2)),
            SnapshotChecksum(since=0, seq=2, rows=173893965, checksum=273182412076435),
        )

    def test_table_can_opt_out_of_the_comparison(self) -> None:
        node = Node(1)
        node.managers.ledger.tables["audit"].is_compared = False
        before = node.checksum()
        CORRUPTIONS["third-party table"](node.managers)
        self.assertEqual(node.checksum(), before)

    def test_entries_applied_while_hashing_do_not_count(self) -> None:
        self.patch(row_checksums, "STEP_BYTES", 1)
        self.patch(sorted_keys, "RUN_KEYS", 4)
        self.patch(history, "CHANGES", 20)
        self.patch(history, "PART_CHANGES", 5)
        for seed in range(20):
            busy = Node(seed)
            for step in busy.resource_managers.checksum(busy.seq):
                result = step
                busy.advance(3)
            self.assertEqual(result, Node(seed).checksum(), seed)

    def test_keys_deleted_while_they_are_sorted_still_count(self) -> None:
        self.patch(sorted_keys, "RUN_KEYS", 4)
        node = Node(1, 0)
        for number in range(20):
            node.apply("kv", put_payload(str(number), b""))
        expected, rows = dict(node.managers.kv.store.values), node.managers.kv.all_rows()
        self.assertIsNone(next(rows))
        node.apply("kv", encode_command(DeleteRangeOp(b"", None)))
        node.apply("kv", put_payload("new", b""))
        self.assertCountEqual(filter(None, rows), expected.items())

    def test_large_store_takes_many_steps(self) -> None:
        node = Node(1, 0)
        for number in range(5000):
            node.apply("kv", put_payload(str(number), b""))
        self.assertGreater(len(list(node.resource_managers.checksum(node.seq))), 5000 // 400)

    def test_nodes_with_other_managers_are_not_comparable(self) -> None:
        sums = [finish(ResourceManagers([KeyValueManager(name)]).checksum(1)) for name in ("kv", "other")]
        self.assertNotEqual(sums[0].place, sums[1].place)


class TrackedTableTests(unittest.TestCase):
    """Snapshots and checks share one stream of changed rows."""

    def expected(self, table: Table) -> SnapshotChecksum:
        """Return the checksum of a node that has loaded the table's rows from a snapshot."""
        restored = TrackedTable(Table())
        restored.restore_rows({key: (float(row[0]),) for key, row in sorted(table.rows.items())}, 1)
        return finish(checksum_steps({"t": restored}, 1))

    def test_overlapping_snapshots_and_checks_lose_nothing(self) -> None:
        self.patch(row_checksums, "STEP_BYTES", 1)
        for seed in range(40):
            self.interleave(Random(seed), LazyTable() if seed % 2 else Table())

    def interleave(self, random: Random, table: Any) -> None:
        tracked, on_disk = TrackedTable(table), dict[str, Any]()
        running: dict[str, Iterator[object]] = {}

        def snapshot(whole: bool, rows: Iterator[Any], expected: dict[str, Any]) -> Iterator[None]:
            if whole:
                on_disk.clear()
            for item in rows:
                on_disk.update([item] if item else [])
                yield
            self.assertEqual({key: row for key, row in on_disk.items() if row}, expected)

        def check(steps: Iterator[SnapshotChecksum | None], expected: SnapshotChecksum) -> Iterator[None]:
            for step in steps:
                self.assertIn(step, (None, expected))
                yield

        for number in range(400):
            table.set(str(random.randrange(12)), random.choice([None, (number,), (number,)]))
            table.all_rows_changed = random.random() < 0.2
            if random.random() < 0.2:
                if table.all_rows_changed:
                    table.changed = dict(table.rows)
                if random.random() < 0.6:
                    running["check"] = check(checksum_steps({"t": tracked}, 1), self.expected(table))
                elif "snapshot" not in running:
                    running["snapshot"] = snapshot(tracked.all_rows_changed, tracked.changed_rows(), dict(table.rows))
                else:
                    table.changed |= {str(key): table.rows.get(str(key)) for key in range(12)}
            for name, work in tuple(running.items()):
                if any(next(work, "done") for _ in range(random.randrange(5))):
                    del running[name]

    def test_abandoned_checks_do_not_pile_up(self) -> None:
        table = Table()
        tracked = TrackedTable(table)
        for number in range(100):
            table.set(str(number), (number,))
            tracked.checksum()
        self.assertLessEqual(len(tracked._batches), row_checksums.BATCHES_MAX)
        self.assertEqual(dict(filter(None, tracked.changed_rows())), table.rows)

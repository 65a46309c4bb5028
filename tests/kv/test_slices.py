"""Tests of key-value commands that are applied in slices."""

import gc
from collections.abc import Iterator, Sequence
from random import Random
from time import thread_time
from typing import Any

import msgspec
from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.kv.contents import evaluated
from tests.kv.test_watches import Sink
from tests.tiers import exclusive, thorough
from txvbcast.interfaces import Run
from txvbcast.kv import executor, history, key_index, past, sorted_keys
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.watches.cursor import REVISION, Cursor
from txvbcast.kv.watches.engine import Watches
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.runtime.steps import Steps, finish
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_limits import APPLIED, SetLimits, StoreLimits, encode_internal
from txvbcast.wire.kv_operations import (
    Compact,
    Compare,
    DeleteRangeOp,
    ExpireLeases,
    GrantLease,
    PutOp,
    Relation,
    RevokeLease,
    Target,
    Txn,
    TxnCommand,
    encode_command,
)
from txvbcast.wire.labels import INTERNAL_PREFIX
from txvbcast.wire.messages import LEVEL, Entry, Flight, FlightId, Label, Mode

EPOCH = 65537
KEYS = [b"k%02d" % number for number in range(40)] + [b"\x00a", b"k1\xff", b"\xff"]
LEASES = (1, 2, 3)


class Node:
    """A key-value store behind the resource managers of a node."""

    def __init__(self) -> None:
        self.kv = KeyValueManager()
        self.managers = ResourceManagers([self.kv, KeyValueManager("other")])
        self.managers.on_level(LEVEL, 1)
        self.seq = 1

    def apply(self, payloads: Sequence[bytes], other: int = -1) -> Steps[ApplyResult]:
        """Apply the next log entry. Its transaction at offset ``other``, if any, addresses the other store."""
        self.seq += 1
        counts = (
            (("kv", len(payloads)),) if other < 0 else (("kv", other), ("other", 1), ("kv", len(payloads) - other - 1))
        )
        labels = tuple(Label(count, name) for name, count in counts if count)
        flight = Flight(FlightId(1, 1, self.seq), Mode.BROADCAST, 0, 1, tuple(payloads), labels=labels)
        result = self.managers.apply(Entry(self.seq, EPOCH, flight=flight), False)
        if isinstance(result, ApplyResult):
            return result
        yield
        return (yield from result)

    def visible(self) -> Any:
        """Return what readers can see of the keys."""
        store = self.kv.store
        return (
            list(store.between(b"", None)),
            list(self.kv.items()),
            [self.kv.get(f"k{number:02d}") for number in range(40)],
            (store.revision, store.size_bytes, len(store.values), store.history.end, store.history.last_seq),
            list(store.history.since(store.history.end - 5)),
        )

    def snapshot(self) -> Iterator[Any]:
        """Capture a delta snapshot, and return an iterator over its encoded rows and pauses."""
        parts = self.managers.capture_changes()
        return (row and (part.name, msgspec.msgpack.encode(row)) for part in parts for row in part.rows)


def random_payload(random: Random) -> bytes:
    low, high = sorted(random.sample(KEYS, 2))
    text, lease = f"k{random.randrange(40):02d}", random.choice(LEASES)
    compare = Compare(low, high, Target.VERSION, random.choice(list(Relation)), random.randrange(3))
    steps = (Txn((compare,), 2, 1), DeleteRangeOp(low, high), PutOp(high, b"then", 0), PutOp(low, b"else", 0))
    commands = (GrantLease(lease, 10), DeleteRangeOp(low, high), TxnCommand(steps), GrantLease(lease, 5))
    rare = (*commands, RevokeLease(lease), ExpireLeases(EPOCH, LEASES[:2]))
    plain = put_payload(text, b"v" * random.randrange(9))
    payloads = (
        plain,
        encode_command(PutOp(low, b"w", lease)),
        delete_payload(text),
        encode_command(random.choice(rare)),
    )
    return random.choices(payloads, (8, 12, 1, 3))[0]


def compare_all(operand: int) -> TxnCommand:
    return TxnCommand((Txn((Compare(b"", None, Target.VERSION, Relation.LESS, operand),), 0, 0),))


class SliceTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        for module, name, value in (
            (executor, "RUN_KEYS", 3),
            (key_index, "LEAF_KEYS", 4),
            (sorted_keys, "RUN_KEYS", 8),
            (past, "STEP_EVENTS", 4),
            (history, "PART_CHANGES", 4),
            (history, "STEP_PARTS", 3),
        ):
            self.patch(module, name, value)

    def filled(self) -> Node:
        self.patch(executor, "STEP_KEYS", 3)
        node = Node()
        finish(node.apply([encode_command(PutOp(key, b"v", 0)) for key in KEYS]))
        return node

    def test_watch_that_crosses_a_gap_during_a_sliced_entry_receives_its_event_afterwards(self) -> None:
        node, clock, sinks = self.filled(), Clock(), []
        node.kv.store.set_limits(StoreLimits(history_changes=4))
        start, engine = node.kv.store.revision + 1, Watches(node.kv, clock, lambda: succeed(None))
        for _ in range(20):
            finish(node.apply([put_payload("other", b"")]))
        self.assertLess(start, node.kv.store.watched_from)
        for _ in node.apply([encode_command(DeleteRangeOp(b"k", b"l"))]):
            sinks.append(Sink())
            engine.start(engine.add(KeyRange(b"k03", b"k03\0"), Cursor(REVISION, start), sinks[-1]))
            self.assertEqual(sinks[-1].received, [])
        clock.advance(0)
        self.assertEqual({tuple(sink.received) for sink in sinks}, {("k03",)})

    def test_watch_that_starts_while_a_sliced_entry_hides_a_compaction_skips_nothing_silently(self) -> None:
        node, clock, sinks = self.filled(), Clock(), []
        engine, start = Watches(node.kv, clock, lambda: succeed(None)), node.kv.store.revision + 1
        engine.add(KeyRange(b"other", None), Cursor(REVISION, start + 9), Sink())
        commands = *[PutOp(b"a", b"")] * 3, Compact(start + 2), DeleteRangeOp(b"k", b"l")
        for _ in node.apply([*map(encode_command, commands)]):
            engine.when_current(lambda: None)  # makes the dispatcher run between the slices
            clock.advance(0)
            sinks.append(Sink())
            engine.add(KeyRange(b"a", b"b"), Cursor(REVISION, start), sinks[-1])
        clock.advance(0)
        self.assertEqual({tuple(sink.received) for sink in sinks}, {(start + 2,)})

    def test_slices_change_no_result_and_are_invisible(self) -> None:
        pauses = 0
        for seed in range(6):
            random, whole, sliced = Random(seed), Node(), Node()
            for _ in range(25):
                payloads = [random_payload(random) for _ in range(random.randint(1, 30))]
                pauses += self.check_entry(whole, sliced, payloads, random.randint(-len(payloads), len(payloads) - 1))
        self.assertGreater(pauses, 500)

    def check_entry(self, whole: Node, sliced: Node, payloads: Sequence[bytes], other: int) -> int:
        """Apply an entry to both nodes, while all kinds of readers use ``sliced``. Return the number of pauses."""
        store, before = sliced.kv.store, whole.visible()
        keys = {lease: sorted(names) for lease, names in store.held.items()}
        rows, snapshot = set(whole.snapshot()), sliced.snapshot()
        scan, scanned, written = sliced.kv.all_rows(), [], set()
        listings = [store.between(b"", None)]
        self.patch(executor, "STEP_KEYS", 10**9)
        expected = finish(whole.apply(payloads, other))
        self.patch(executor, "STEP_KEYS", 3)
        results = []

        def apply() -> Steps[None]:
            results.append((yield from sliced.apply(payloads, other)))

        for _ in apply():
            self.assertEqual(sliced.visible(), before)
            for lease in store.held:
                self.assertEqual(sorted(sliced.kv.keys_of(lease)), keys.get(lease, []))
            listings.append(store.between(b"", None))
            scanned.append(next(scan, None))
            written.add(next(snapshot, None))
        self.assertEqual(results, [expected])
        self.assertEqual(sliced.visible(), whole.visible())
        self.assertEqual(store.held, whole.kv.store.held)
        self.assertEqual(written.union(snapshot) - {None}, rows - {None})
        self.assertEqual(sorted(filter(None, [*scanned, *scan])), sorted(before[0]))
        for node in (whole, sliced):
            finish(node.apply([put_payload("k10", b"later"), put_payload("k20", b"later")]))
        for listing in listings:
            self.assertEqual(list(listing), before[0])
        return len(listings) - 1

    def test_listeners_are_notified_once_the_entry_is_complete(self) -> None:
        node, counts = self.filled(), []
        node.kv.subscribe(lambda: counts.append(len(node.kv.store.values)))
        finish(node.apply([encode_command(DeleteRangeOp(b"", None)), b"", put_payload("a", b"")], other=1))
        self.assertEqual(counts, [1])

    def test_listeners_are_not_notified_of_a_run_that_a_later_one_hides(self) -> None:
        node, counts = self.filled(), []
        node.kv.subscribe(lambda: counts.append(len(node.kv.store.values)))
        finish(node.apply([put_payload("a", b""), b"", encode_command(DeleteRangeOp(b"b", None))], other=1))
        finish(node.apply([put_payload("b", b""), b"", put_payload("c", b"")], other=1))
        remaining = len(node.kv.store.values)
        self.assertEqual(counts, [remaining - 2, remaining])

    def test_read_only_transaction_ignores_writes_between_its_slices(self) -> None:
        node = self.filled()
        expected, keys = evaluated(node.kv, compare_all(2)), node.visible()[0]
        steps = node.kv.evaluate_in_slices(compare_all(2))
        next(steps)
        finish(node.apply([put_payload("k39", b"again"), delete_payload("k38")]))
        result, store = finish(steps)
        self.assertEqual((result, list(store.between(b"", None))), (expected, keys))
        self.assertNotEqual(evaluated(node.kv, compare_all(2)).done.steps[0].succeeded, result.done.steps[0].succeeded)

    def test_listing_before_a_large_delete_is_opened_in_steps(self) -> None:
        node = self.filled()
        keys, position = node.visible()[0], node.kv.store.history.end
        finish(node.apply([encode_command(DeleteRangeOp(b"k", None))]))
        steps = past.between(node.kv.store, b"", None, position)
        next(steps)
        finish(node.apply([put_payload("k01", b"new"), encode_command(DeleteRangeOp(b"", b"k"))]))
        self.assertEqual(list(finish(steps)), keys)

    def test_subclass_that_overrides_commit_many_is_called_only_for_client_transactions(self) -> None:
        class Subclass(KeyValueManager):
            def commit_many(self, run: Any) -> list[bytes]:
                return [b"overridden"]

        def commit(name: str, payload: bytes) -> list[bytes]:
            return finish(manager.commit_in_slices(Run(name, Mode.BROADCAST, "1.1.1", 2, (0,), (payload,), (), 1)))

        manager = Subclass()
        manager.on_level(LEVEL, 1)
        self.assertEqual(commit("kv", b""), [b"overridden"])
        limits = encode_internal(SetLimits(1, StoreLimits(quota_bytes=1024)))
        self.assertEqual(commit(INTERNAL_PREFIX + "kv", limits), [APPLIED])


@thorough
@exclusive
class MillionKeyTests(unittest.SynchronousTestCase):
    """Compare the CPU time of the longest step with that of a put on the same machine.

    The longest steps visit a million objects, so they depend on the memory traffic of other processes more than a put.
    """

    #: The limit on a step: 200 ms at 8 µs per put, which is half of the default heartbeat timeout.
    PUTS_MAX = 25_000

    def setUp(self) -> None:
        self.node = Node()
        finish(self.node.apply([encode_command(GrantLease(1, 10))]))
        began_s = thread_time()
        for first in range(1000):
            keys = (b"key/%07d" % (number * 7919 % 10**6) for number in range(first * 1000, first * 1000 + 1000))
            finish(self.node.apply([encode_command(PutOp(key, b"v" * 16, 1)) for key in keys]))
        self.put_s = (thread_time() - began_s) / 10**6
        gc.collect()

    def check(self, what: str, steps: Iterator[None]) -> None:
        times_s, is_running = [], True
        while is_running:
            began_s = thread_time()
            is_running = next(steps, False) is None
            times_s.append(thread_time() - began_s)
        self.assertLess(max(times_s) / self.put_s, self.PUTS_MAX, what)

    def puts(self) -> Iterator[None]:
        """Write enough keys to drop the million events from the key history, and free them."""
        for _ in range(200):
            yield from self.node.apply([put_payload(str(number), b"") for number in range(1000)])
            yield

    def test_compare_and_delete(self) -> None:
        node = self.node
        self.check("read-only compare", node.kv.evaluate_in_slices(compare_all(2)))
        self.check("compare", node.apply([encode_command(compare_all(2))]))
        position = node.kv.store.history.end
        self.check("delete", node.apply([encode_command(DeleteRangeOp(b"", None))]))
        self.assertEqual(len(node.kv.store.values), 0)
        self.check("read before the delete", past.between(node.kv.store, b"", None, position))
        self.check("snapshot", (None for _ in node.snapshot()))
        self.check("trim", self.puts())
        self.assertGreater(node.kv.store.history.begin, position + 10**6 - 1)

    def test_revoke(self) -> None:
        self.check("revoke", self.node.apply([encode_command(RevokeLease(1))]))
        self.assertEqual(len(self.node.kv.store.values), 0)
        self.check("trim", self.puts())

"""Ranges, counts and resumed watches, compared with a plain model, and the cache of earlier revisions."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

import msgspec
from twisted.trial import unittest
from twisted.trial.unittest import SynchronousTestCase

from tests.kv.test_slices import Node
from txvbcast.api.etcd import ranges
from txvbcast.api.etcd.proto.messages import RangeRequest, RangeResponse, ResponseHeader
from txvbcast.kv import event_index, executor, history, key_index, past, past_cache, sorted_keys
from txvbcast.kv.reader import CommandFailed, KvReader
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.kv.watches.cursor import ENTRY, REVISION, Cursor
from txvbcast.runtime.steps import finish
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, PutOp, encode_command

TEXTS = [f"k{number:02}" for number in range(60)] + ["é", "\0a"]
KEYS = [text.encode() for text in TEXTS] + [b"k1\xff", b"k3\x80", b"\xff"]
LIMITS = (
    (key_index, "LEAF_KEYS", 4),
    (sorted_keys, "RUN_KEYS", 12),
    (sorted_keys, "BLOCKS_PER_RUN", 4),
    (sorted_keys, "SCATTERED_COST", 6),
    (executor, "STEP_KEYS", 4),
    (past, "STEP_EVENTS", 8),
    (past, "CACHED_EVENTS", 2),
    (history, "PART_CHANGES", 4),
    (history, "CHANGES", 150),
    (event_index, "SEGMENT_EVENTS", 16),
    (watch_cursor, "UNSORTED_EVENTS", 2),
    (watch_cursor, "SEARCH_EVENTS", 1),
    (watch_cursor, "CHANGES_AT_ONCE", 6),
    (ranges, "CHUNK_KEYS", 5),
)


class ModelRun:
    """A store and a model that keeps every revision whole. Readers advance in random order between the store's steps.

    :ivar revision: the last revision of the last complete entry.
    :ivar events: the revision, seq, key and value of every event. A deletion has an empty value.
    """

    def __init__(self, case: SynchronousTestCase, seed: int, reached: Counter[str]) -> None:
        self.case, self.seed, self.random, self.reached = case, seed, Random(seed), reached
        self.node, self.twin = Node(), Node()
        self.revisions: list[dict[bytes, bytes]] = [{}, {}]
        self.events: list[tuple[int, int, bytes, bytes]] = []
        self.revision, self.compacted = 1, 0
        self.readers: list[Iterator[None]] = []

    def check(self, what: str, found: Any, expected: Any) -> None:
        self.reached[what] += 1
        self.case.assertEqual(found, expected, f"{what}, seed {self.seed}")

    def key_range(self) -> KeyRange:
        low, high = sorted(self.random.sample(KEYS, 2))
        return KeyRange(*self.random.choice([(low, high), (low, high), (low, None), (b"\0", None), (low, low + b"\0")]))

    def change(self, keys: Sequence[bytes], value: bytes) -> None:
        if keys:
            self.events += [(len(self.revisions), self.node.seq + 1, key, value) for key in keys]
            changed = self.revisions[-1] | dict.fromkeys(keys, value)
            self.revisions.append({key: value for key, value in changed.items() if value})

    def payload(self) -> bytes:
        """Return a random transaction, after applying it to the model."""
        random, value = self.random, b"%d" % len(self.revisions)
        text, key, wanted, choice = random.choice(TEXTS), random.choice(KEYS), self.key_range(), random.random()
        if choice < 0.4:
            self.change([text.encode()], value)
            return put_payload(text, value)
        if choice < 0.8:
            self.change([key], value)
            return encode_command(PutOp(key, value))
        if choice < 0.95:
            self.change([*self.revisions[-1].keys() & {text.encode()}], b"")
            return delete_payload(text)
        if choice < 0.99:
            self.change(sorted(filter(wanted.has, self.revisions[-1])), b"")
            return encode_command(DeleteRangeOp(wanted.key, wanted.end))
        self.compacted = max(self.compacted, random.randint(1, self.revision))
        return encode_command(Compact(self.compacted))

    def advance(self) -> None:
        """Apply an entry, or install a snapshot that includes it. The twin is never read, and must agree."""
        payloads = [self.payload() for _ in range(self.random.randint(1, 12))]
        finish(self.twin.apply(payloads))
        if self.random.random() < 0.05:
            self.install_snapshot()
        else:
            for _ in self.node.apply(payloads):
                self.reached["slice"] += 1
                self.read()
        self.revision = len(self.revisions) - 1
        self.check("entry", self.node.kv.store.values, self.twin.kv.store.values)
        self.read()

    def install_snapshot(self) -> None:
        self.reached["snapshot"] += 1
        source, target, self.node.seq = self.twin.kv, self.node.kv, self.twin.seq
        for title, table in target.tables.items():
            packed = msgspec.msgpack.encode(dict(source.tables[title].all_rows()))
            table.restore_rows(msgspec.msgpack.decode(packed, type=dict[str, table.row_type]), self.node.seq)
        target.restore_rows(dict(source.store.values), self.node.seq)

    def read(self) -> None:
        self.readers += [self.random.choice((self.range, self.range, self.watch))() for _ in range(2)]
        self.readers = [each for each in self.readers if self.random.random() < 0.3 or next(each, True) is None]

    def may_be_compacted(self, revision: int) -> bool:
        return revision <= self.compacted or sum(event[0] >= revision for event in self.events) >= history.CHANGES

    def range(self) -> Iterator[None]:
        random, wanted, store = self.random, self.key_range(), self.node.kv.store
        revision = random.choice((0, max(1, (self.revision - random.randrange(120)) // 20 * 20)))
        expected = sorted(item for item in self.revisions[revision or self.revision].items() if wanted.has(item[0]))
        self.reached["cached"] += store.history.cache.get(store.history.position_after(revision)) is not None
        try:
            found = yield from KvReader(self.node.kv).range_of_revision(wanted.key, wanted.end, revision)
        except CommandFailed:
            self.check("compacted", self.may_be_compacted(revision), True)
            return
        request, response = (
            RangeRequest(limit=random.choice((0, 1, 12)), sort_order=random.randrange(3)),
            RangeResponse(),
        )
        yield
        for chunk in ranges.range_chunks(request, found, ResponseHeader()):
            response.MergeFrom(chunk)
            yield
        page = expected[:: -1 if request.sort_order == RangeRequest.DESCEND else 1][: request.limit or None]
        self.check("earlier range" if revision else "range", [(each.key, each.value) for each in response.kvs], page)
        self.check("count", (response.count, response.more), (len(expected), len(page) < len(expected)))

    def watch(self) -> Iterator[None]:
        store, wanted, field = self.node.kv.store, self.key_range(), self.random.randrange(2)
        unit = (REVISION, ENTRY)[field]
        first = self.random.randint(max(1, unit.oldest(store)), unit.latest(store) + 1)
        cursor, found = Cursor(unit, first), []
        while cursor.next >= unit.oldest(store):
            batch = cursor.read(store, wanted)
            self.reached["split"] += bool(batch.unfinished)
            found += [
                (each.after.modified, each.after.seq, key_of(each.name), each.after.value) for each in batch.events
            ]
            if batch.is_last:
                later = [event for event in self.events if event[field] >= first and event[0] <= self.revision]
                self.check("watch", found, [event for event in later if wanted.has(event[2])])
                return
            yield


class ReadTests(SynchronousTestCase):
    def setUp(self) -> None:
        for limit in LIMITS:
            self.patch(*limit)

    def test_reads_match_the_model(self) -> None:
        reached, first = Counter[str](), int(os.environ.get("TXVBCAST_SEED", "0"))
        for seed in range(first, first + 10):
            run = ModelRun(self, seed, reached)
            for _ in range(100):
                run.advance()
        for what in ("range", "earlier range", "cached", "compacted", "watch", "split", "slice", "snapshot"):
            self.assertGreater(reached[what], 10, what)

    def written(self) -> Node:
        node = Node()
        for text in TEXTS:
            finish(node.apply([put_payload(text, b"old")]))
        return node

    def test_later_pages_of_a_revision_undo_no_events_and_slow_no_writes(self) -> None:
        node = self.written()
        store = node.kv.store
        self.assertGreater(len([*past.between(store, b"k", None, 20)]), 4)
        self.patch(past.PastValues, "undo", lambda *given: self.fail("the history was undone again"))
        for first in range(0, 20, 5):
            self.assertFalse(store.listings)
            finish(node.apply([put_payload(TEXTS[first], b"new"), delete_payload(TEXTS[first + 1])]))
            values = [row.value for _, row in finish(past.between(store, KEYS[first], None, 20))]
            self.assertEqual(values, [b"old"] * (20 - first))

    def test_cache_is_limited_and_ends_with_the_history(self) -> None:
        self.patch(past_cache, "BYTES_MAX", 6000)
        node = self.written()
        cache = node.kv.store.history.cache
        for position in range(40):
            finish(past.between(node.kv.store, b"k", None, position))
            self.assertTrue(0 < cache.size_bytes <= 6000)
        for _ in range(history.CHANGES):
            finish(node.apply([put_payload("a", b"")]))
        self.assertEqual(cache.size_bytes, 0)


class WaitingResponseTests(unittest.SynchronousTestCase):
    def test_response_that_waits_for_its_client_keeps_no_listing_open(self):
        node = Node()
        finish(node.apply([put_payload(f"k{number}", bytes(1024)) for number in range(600)]))
        request = RangeRequest(key=b"k", range_end=b"l", limit=500)
        chunks = ranges.range_chunks(request, KvReader(node.kv).range(b"k", b"l"), ResponseHeader())
        first = next(chunk for chunk in chunks if chunk.kvs)
        self.assertLess(len(first.kvs), 500)
        self.assertEqual(len(node.kv.store.listings), 0)

"""Tests of the versions that puts return when one log entry writes a key more than once."""

from collections.abc import Sequence
from random import Random

from twisted.trial import unittest

from txvbcast.interfaces import Run
from txvbcast.kv import executor
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.runtime.steps import finish
from txvbcast.wire.kv import Put, decode_operation, decode_result, delete_payload, put_payload
from txvbcast.wire.kv_limits import StoreLimits
from txvbcast.wire.kv_operations import DeleteRangeOp, GrantLease, PutOp, TxnCommand, encode_command
from txvbcast.wire.levels import EXACT_VERSIONS_LEVEL
from txvbcast.wire.messages import Entry, Flight, FlightId, Label, Mode


class OneByOne(KeyValueManager):
    """A subclass that applies each transaction with a call of its own."""

    def commit_many(self, run: Run) -> list[bytes]:
        return [self.commit(tx) for tx in run]


class Node:
    """Two key-value stores behind the resource managers of a node."""

    def __init__(self, level: int = EXACT_VERSIONS_LEVEL, kind: type[KeyValueManager] = KeyValueManager) -> None:
        self.kv = kind()
        self.managers = ResourceManagers([self.kv, KeyValueManager("other")])
        self.managers.on_level(level, 1)
        self.seq = 4

    def apply(
        self, *payloads: bytes, labels: Sequence[Label] = (), indices: tuple[int, ...] | None = None
    ) -> ApplyResult:
        """Apply the next log entry. The first has seq 5."""
        self.seq += 1
        labels = tuple(labels) or (Label(len(payloads), "kv"),)
        flight = Flight(FlightId(1, 1, self.seq), Mode.BROADCAST, 0, 1, payloads, indices=indices, labels=labels)
        result = self.managers.apply(Entry(self.seq, 65537, flight=flight), False)
        return result if isinstance(result, ApplyResult) else finish(result)

    def versions(self, *payloads: bytes) -> list[tuple[int, int]]:
        """Apply single-key writes in one entry, and return the new and the found version of each."""
        return [(each.version, each.found_version) for each in map(decode_result, self.apply(*payloads).results)]


def random_payload(random: Random, value: bytes) -> bytes:
    key = random.choice("abc\0")
    commands = PutOp(key.encode(), value), TxnCommand((PutOp(key.encode(), value),)), DeleteRangeOp(b"a", b"c")
    payloads = (
        put_payload(key, value),
        put_payload(key, value, if_version=0),
        put_payload(key, value * 100),
        delete_payload(key),
        encode_command(random.choice((*commands, GrantLease(1, 5)))),
    )
    return random.choices(payloads, (8, 2, 1, 1, 2))[0]


class VersionTests(unittest.SynchronousTestCase):
    def test_only_the_last_put_of_an_entry_returns_its_seq(self) -> None:
        node, put = Node(), put_payload("k", "")
        self.assertEqual(node.versions(put, put_payload("j", ""), put, put), [(4, 0), (5, 0), (4, 4), (5, 4)])
        self.assertEqual(node.versions(put_payload("k", "", if_version=4)), [(5, 5)])
        self.assertEqual(node.versions(put, delete_payload("k"), put), [(6, 5), (0, 6), (7, 0)])

    def test_entries_below_the_level_replay_as_they_did(self) -> None:
        node, put = Node(EXACT_VERSIONS_LEVEL - 1), put_payload("k", "")
        self.assertEqual(node.versions(put, put, delete_payload("k"), put), [(5, 0), (5, 5), (0, 5), (5, 0)])
        node.managers.on_level(EXACT_VERSIONS_LEVEL, node.seq)
        self.assertEqual(node.versions(put_payload("k", "", if_version=5), put), [(5, 5), (6, 5)])

    def test_restored_store_keeps_the_level(self) -> None:
        source, node, put = Node(), Node(EXACT_VERSIONS_LEVEL - 1), put_payload("k", "")
        node.kv.tables["counters"].restore_rows(dict(source.kv.tables["counters"].now), 4)
        node.kv.restore_rows({}, 4)
        self.assertEqual(node.versions(put, put), [(4, 0), (5, 4)])

    def test_duplicate_gets_the_revised_result(self) -> None:
        node, put, named = Node(), put_payload("k", ""), Label(1, "kv", session="s", first=1)
        first = node.apply(put, put, put, labels=(named, named, Label(1, "kv")))
        self.assertEqual(decode_result(first.results[0]).version, 4)
        for repeat in (first.repeats[1], node.apply(put, labels=(named,)).repeats[0]):
            self.assertEqual(getattr(repeat, "result", None), first.results[0])

    def test_returned_version_matches_exactly_while_its_put_is_the_latest_write(self) -> None:
        """The entries are sliced, have several runs and gaps in their indices, and fill the store at times."""
        self.patch(executor, "STEP_KEYS", 2)
        random = Random(0)
        for kind in (KeyValueManager, OneByOne):
            node = Node(kind=kind)
            node.kv.store.set_limits(StoreLimits(quota_bytes=200))
            for _ in range(300):
                payloads = [random_payload(random, b"%d.%d" % (node.seq, at)) for at in range(random.randint(1, 12))]
                labels = [Label(1, rm) for rm in random.choices(("kv", "other"), (5, 1), k=20)]
                indices = tuple(sorted(random.sample(range(random.choice([len(payloads), 20])), len(payloads))))
                results = node.apply(*payloads, labels=labels, indices=indices).results
                for payload, index, result in zip(payloads, indices, results, strict=True):
                    put = decode_operation(payload)
                    if labels[index].rm == "kv" and isinstance(put, Put) and (done := decode_result(result)):
                        is_latest = node.kv.get(put.key) == (put.value, node.seq)
                        self.assertEqual(done.version, node.seq if is_latest else node.seq - 1)

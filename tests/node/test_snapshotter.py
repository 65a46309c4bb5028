"""The state on disk: made while a node goes on, merged, read again, and sent to another node."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any
from unittest import mock

from hypothesis import strategies as st
from msgspec.structs import replace
from twisted.internet import task
from twisted.logger import capturedLogs
from twisted.trial import unittest
from zope.interface import implementer

from tests.core.samples import E1_1, E2_2, examples, flight
from tests.properties import given
from txvbcast.core.compacted_prefix import CompactedPrefix, OriginFlights
from txvbcast.core.effects import Persist, ReadSnapshot
from txvbcast.core.inputs import Input, SnapshotChunkStored, SnapshotRead, SnapshotRetained
from txvbcast.core.membership_table import Member
from txvbcast.errors import Committed, StoreError
from txvbcast.interfaces import IResourceManager, Tx
from txvbcast.kv import history
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node import pacer, snapshot_merge, snapshot_transfer
from txvbcast.node.resource_managers import ResourceManagers
from txvbcast.node.snapshot_format import FRAME_BYTES, PACKED_FRAMES, PLAIN_ROWS, Unpacker, pack_rows
from txvbcast.node.snapshotter import Snapshotter
from txvbcast.runtime.sharded_set import ShardedSet
from txvbcast.store.memory import MemoryFiles
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.messages import BRIEF_HISTORY_LEVEL, LEVEL, Entry, Label, Run, SnapshotChunk


def prefix(seq: int) -> CompactedPrefix:
    """A log up to ``seq``."""
    return CompactedPrefix(seq, 10 * seq, (Run(1, E1_1),), (Member(1), Member(2)), (OriginFlights(1, 1, 1, (seq,)),))


@implementer(IResourceManager)
class Sum:
    """Written for the released interface; ``snapshots``: what it gives."""

    name, applied_seq = "sum", 0

    def __init__(self, snapshots: Callable[[int], Any] = lambda value: b"%d" % value) -> None:
        self.value, self.snapshots = 0, snapshots
        self.restored: list[tuple[bytes, int]] = []

    def prepare(self, tx: Tx) -> bool:
        return True

    def commit(self, tx: Tx) -> bytes:
        self.value += int(tx.payload)
        return b"%d" % self.value

    def abort(self, tx: Tx) -> None:
        pass

    def snapshot(self) -> bytes:
        given: bytes = self.snapshots(self.value)
        return given

    def restore(self, state: bytes, seq: int) -> None:
        self.restored.append((state, seq))
        self.value = int(state)


class Node:
    """A node as far as its states go: applications, files that last, and what the core was told."""

    def __init__(self, clock: task.Clock, files: dict[str, bytes], names: str = "", rm: Sum | None = None) -> None:
        self.clock, self.files, self.names = clock, files, names
        self.kv, self.sum = KeyValueManager(), rm or Sum()
        self.told: list[Input] = []
        self.events: list[tuple[str, str]] = []
        self.failures: list[BaseException] = []
        self.resource_managers = ResourceManagers([self.kv, self.sum])
        self.states = Snapshotter(
            1, self.resource_managers, MemoryFiles(files, clock, lambda: 0.0), self.persist, clock, clock.seconds,
            self.told.append, lambda kind, reason, facts: self.events.append((kind, reason)), self.failures.append,
        )  # fmt: skip

    def persist(self, write: Persist, done: Callable[[int], None]) -> None:
        """The database takes note."""
        assert write.state is not None
        self.names = write.state
        self.clock.callLater(0.0, done, write.token)

    def apply(self, seq: int, payload: bytes, rm: str = "kv", session: str = "s") -> None:
        """Perform an entry."""
        label = Label(1, rm, session, seq)
        self.resource_managers.apply(Entry(seq, E1_1, flight=flight(seq, items=(payload,), labels=(label,))), False)

    def settle(self) -> None:
        """Until there is nothing more to do."""
        while self.clock.getDelayedCalls():
            self.clock.advance(0.001)

    def settle_or_crash(self) -> None:
        """The same, and a next life begins with each state that the database names meanwhile."""
        names = self.names
        while self.clock.getDelayedCalls():
            self.clock.advance(0.001)
            if self.names != names:
                names = self.again().names

    def again(self, rm: Sum | None = None) -> Node:
        """The next life, which begins with what is on disk."""
        node = Node(self.clock, self.files, self.names, rm)
        loaded = node.states.load((name, iter([self.files[name]])) for name in self.names.split())
        node.told.append(node.states.begin_with(loaded))
        return node


class StatesCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = task.Clock()
        self.node = Node(self.clock, {})


class Making(StatesCase):
    @examples(60)
    @given(st.randoms(use_true_random=False), st.integers(1, 12))
    def test_same_again(self, chance: random.Random, cuts: int) -> None:
        """Whatever was written, deleted and merged: the next life has the same, and the answers to requests."""
        node = Node(self.clock, {})
        seq = 0
        for _ in range(cuts):
            for _ in range(chance.choice([0, 1, 5, 40])):
                seq += 1
                key = str(chance.randrange(30))
                put = put_payload(key, b"v" * chance.choice([0, 3, 5000]))
                node.apply(seq, put if chance.random() < 0.7 else delete_payload(key))
            seq += 1
            node.apply(seq, b"%d" % seq, "sum")
            node.states.cut(prefix(seq))
            kept = seq, tuple(node.kv.items()), node.sum.value
            for _ in range(chance.choice([0, 0, 3])):  # what comes meanwhile is in the next state
                seq += 1
                node.apply(seq, put_payload(str(chance.randrange(30)), b"later"))
            node.settle()
        self.assertEqual(node.failures, [])
        sizes = [len(node.files[name]) for name in node.names.split()]
        for place, size in enumerate(sizes):  # so there are few, however often a state is made
            self.assertLess(sum(sizes[place + 1 :]), snapshot_merge.MERGE_TIMES * size)
        self.assertEqual(set(node.files), set(node.names.split()))
        again = node.again()
        self.assertEqual((again.kv.applied_seq, tuple(again.kv.items()), again.sum.value), kept)
        self.assertEqual(
            again.resource_managers.outcome(f"s#{kept[0]}"), node.resource_managers.outcome(f"s#{kept[0]}")
        )
        self.assertIsInstance(again.resource_managers.outcome(f"s#{kept[0]}"), Committed)

    @examples(60)
    @given(st.randoms(use_true_random=False), st.integers(0, 6))
    def test_same_history_again(self, chance: random.Random, rises: int) -> None:
        """Through runs, merges and starts, with parts from before the level that lets them be brief and from behind."""
        self.patch(history, "CHANGES", 30)
        self.patch(history, "PART_CHANGES", 4)
        node, plain, seq = Node(self.clock, {}), Node(self.clock, {}), 1
        for number in range(6):
            for each in (node, plain) if number in (0, rises) else ():
                each.resource_managers.on_level(BRIEF_HISTORY_LEVEL - (number != rises), seq)
            for _ in range(chance.choice([1, 5, 40])):
                seq, key = seq + 1, str(chance.randrange(8))
                payload = put_payload(key, b"%d" % seq) if chance.random() < 0.7 else delete_payload(key)
                node.apply(seq, payload)
                plain.apply(seq, payload)
            node.states.cut(prefix(seq))
            node.settle()
            again = node.again()
            self.assertEqual(again.kv.store.history.parts, plain.kv.store.history.parts)
            self.assertEqual(again.kv.store.history.is_brief, number >= rises)
            node = chance.choice([node, again])

    def test_each_value_once(self) -> None:
        """Programs of earlier levels want each change with the value before it and the one behind it."""
        for level, expected in ((BRIEF_HISTORY_LEVEL - 1, 20), (BRIEF_HISTORY_LEVEL, 10)):
            node = Node(self.clock, {})
            node.resource_managers.on_level(level, 1)
            for seq in range(2, 12):
                node.apply(seq, put_payload("k", b"a value"))
            node.states.cut(prefix(11))
            node.settle()
            self.assertEqual(node.files[node.names].count(b"a value"), expected)

    def test_outdated_runs(self) -> None:
        """Where all keys and the history are new, little stays of earlier runs, and the latest is not written again."""
        self.patch(history, "CHANGES", 4)
        self.patch(history, "PART_CHANGES", 2)
        node = self.node
        node.kv.on_level(LEVEL, 1)
        node.kv.store.compact(1)  # is in the first run alone
        for seq in range(2, 51):
            node.apply(seq, put_payload(f"key{seq % 5}", b"%d" % seq * 20_000))
            if not seq % 10:
                node.states.cut(prefix(seq))
                node.settle()
        earlier, latest = node.names.split()
        self.assertTrue(latest.startswith("40-50-"), latest)
        self.assertLess(len(node.files[earlier]), 1000)
        store = node.again().kv.store
        self.assertEqual((store.values, store.compacted_at), (node.kv.store.values, 1))
        self.assertEqual(store.history.parts, node.kv.store.history.parts)

    def test_life_that_ends_before_a_merge(self) -> None:
        """What is outdated goes while the next state is made, so that the disk never has three."""
        self.patch(history, "CHANGES", 4)
        self.patch(history, "PART_CHANGES", 2)

        def make_state(node: Node, last: int) -> None:
            for seq in range(last - 9, last + 1):
                node.apply(seq, put_payload(f"key{seq % 5}", b"%d" % seq * 200_000))
            node.states.cut(prefix(last))
            while f"{last - 10}-{last}-" not in node.names:
                self.assertEqual(node.failures, [])
                self.clock.advance(0.001)

        self.node.kv.on_level(LEVEL, 1)
        make_state(self.node, 10)
        make_state(self.node, 20)
        self.node.states.stop()
        first, _ = self.node.names.split()
        make_state(self.node.again(), 30)
        self.assertNotIn(first, list(self.node.files))

    def test_large_rows_behind_small_ones(self) -> None:
        """No frame has more than one row too many."""
        rows = {str(number): (b"v" * (0 if number < 400 else 20_000),) for number in range(800)}
        frames = list(pack_rows("kv", [("gone", None), *rows.items()]))
        self.assertLess(max(len(bytes(frame.rows)) for frame in frames), FRAME_BYTES + 20_100)
        self.assertEqual({key: row for frame in frames for key, row in PLAIN_ROWS.decode(frame.rows).items()}, rows)
        self.assertEqual([key for frame in frames for key in frame.gone], ["gone"])

    def kept(self) -> list[int]:
        """The entries whose states the core has heard to be on disk."""
        return [told.seq for told in self.node.told if isinstance(told, SnapshotRetained)]

    def test_one_at_a_time(self) -> None:
        """A state that is due while one is made is left out, and what it would have had is in the next."""
        self.node.apply(1, put_payload("a", b"1"))
        self.node.apply(2, b"1", "sum")
        self.node.states.cut(prefix(2))
        self.node.apply(3, put_payload("b", b"2"))
        self.node.states.cut(prefix(3))
        self.node.settle()
        self.assertEqual(self.kept(), [2])
        self.node.states.cut(prefix(4))
        self.node.settle()
        self.assertEqual(self.kept(), [2, 4])
        self.assertEqual([key for key, _, _ in self.node.again().kv.items()], ["a", "b"])

    def test_short_steps(self) -> None:
        """However many rows there are, a piece has few, and others have their turn between two."""
        for seq in range(1, 4001):
            self.node.apply(seq, put_payload(f"key{seq}", b"x" * 50))
        self.node.states.cut(prefix(4000))
        self.node.settle()
        unpacker = Unpacker(PACKED_FRAMES)
        rows = [len(frame.rows) for frame in unpacker.feed(self.node.files[self.node.names]) if hasattr(frame, "rows")]
        self.assertLessEqual(max(rows), 500)
        self.assertGreater(self.clock.seconds(), pacer.PAUSE_S * 8)

    def test_short_steps_where_all_is_known(self) -> None:
        """Rows that a later run has, too, are passed over frame by frame."""
        looks = [0]  # in each step
        without, wait = ShardedSet.without, pacer.Pacer.wait

        def counted(known: ShardedSet, keys: Any) -> tuple[str, ...]:
            looks[-1] += 1
            return without(known, keys)

        def waited(made: pacer.Pacer, what: Any) -> Any:
            looks.append(0)
            return wait(made, what)

        self.patch(ShardedSet, "without", counted)
        self.patch(pacer.Pacer, "wait", waited)
        for cut in range(1, 4):
            for seq in range(2000 * (cut - 1) + 1, 2000 * cut + 1):  # one key stays as it is, so runs have to be merged
                self.node.apply(seq, put_payload(f"key{seq % 2000 or seq}", b"x" * 50))
            self.node.states.cut(prefix(2000 * cut))
            self.node.settle()
        self.assertGreater(sum(looks), 20)
        self.assertLessEqual(max(looks), 2)  # for rows, and for those that are gone

    def test_manager_without_a_state(self) -> None:
        """One that raises, or gives nothing, keeps the whole log, and people are told once."""

        def refuse(value: int) -> bytes:
            raise NotImplementedError

        for snapshots in (refuse, lambda value: b"", lambda value: None):
            node = Node(self.clock, {}, rm=Sum(snapshots))
            node.apply(1, put_payload("a", b"1"))
            with capturedLogs() as events:
                node.states.cut(prefix(1))
                node.states.cut(prefix(2))
                node.settle()
            self.assertEqual((node.told, node.files, node.failures, len(events)), ([], {}, [], 1))
            self.assertEqual(events[0]["rm"], "sum")

    def test_slow_snapshots(self) -> None:
        """People are told, and states are made more rarely."""

        def slow(value: int) -> bytes:
            self.clock.rightNow += 0.2
            return b"1"

        node = Node(self.clock, {}, rm=Sum(slow))
        with capturedLogs() as events:
            node.states.cut(prefix(1))
            node.settle()
            node.states.cut(prefix(2))
            node.settle()
        self.assertEqual((node.told, len(events)), ([SnapshotRetained(1)], 1))
        self.clock.advance(20)
        node.states.cut(prefix(3))
        node.settle()
        self.assertEqual(node.told, [SnapshotRetained(1), SnapshotRetained(3)])


class Loading(StatesCase):
    def setUp(self) -> None:
        super().setUp()
        for seq in range(1, 100):
            self.node.apply(seq, put_payload(f"key{seq}", b"value"))
            if not seq % 33:
                self.node.states.cut(prefix(seq))
                self.node.settle()

    def test_damaged(self) -> None:
        """A flipped bit, an end that is missing, a run that is missing: each is found."""
        whole = {name: self.node.files[name] for name in self.node.names.split()}
        chance = random.Random(7)
        for name, data in whole.items():
            for place in chance.sample(range(len(data)), 20):
                damaged = bytearray(data)
                damaged[place] ^= 1 << chance.randrange(8)
                self.refused({**whole, name: bytes(damaged)})
            self.refused({**whole, name: data[: chance.randrange(1, len(data))]})
        self.refused({})

    def refused(self, files: dict[str, bytes]) -> None:
        """That state is not used, and nothing has changed."""
        node = Node(self.clock, files)
        pieces = ((name, iter([data])) for name, data in files.items())
        self.assertRaises(StoreError, node.states.load, pieces)
        self.assertEqual(tuple(node.kv.items()), ())

    def test_manager_that_was_not_there(self) -> None:
        """Its transactions are not in the state, so this node cannot use it."""
        self.node.apply(100, b"1", "other")
        self.node.states.cut(prefix(100))
        self.node.settle()
        node = Node(self.clock, self.node.files, self.node.names)
        node.sum.name = "other"
        node.resource_managers = ResourceManagers([node.kv, node.sum])
        node.states._resource_managers = node.resource_managers
        files = ((name, iter([self.node.files[name]])) for name in self.node.names.split())
        error = self.assertRaises(StoreError, node.states.load, files)
        self.assertIn("without resource manager other", str(error))

    def test_manager_that_does_not_take_it(self) -> None:
        """The node says which, and does not go on."""
        self.node.apply(100, b"1", "sum")
        self.node.states.cut(prefix(100))
        self.node.settle()
        rm = Sum()
        rm.restore = lambda state, seq: 1 / 0  # type: ignore[method-assign]
        error = self.assertRaises(StoreError, self.node.again, rm)
        self.assertIn("resource manager sum does not take back its state as of 100", str(error))

    def test_manager_with_a_disk_of_its_own(self) -> None:
        """What it holds already is not taken from it."""
        rm = Sum()
        rm.applied_seq = 99
        self.assertEqual(self.node.again(rm).sum.restored, [])


class Sending(StatesCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(snapshot_transfer, "CHUNK_BYTES", 1000)
        for seq in range(1, 300):
            self.node.apply(seq, put_payload(f"key{seq}", b"value" * 10))
            if not seq % 99:
                self.node.states.cut(prefix(seq))
                self.node.settle()
        self.other = Node(self.clock, {})
        self.node.told.clear()

    def piece(self, name: str, offset: int) -> SnapshotChunk:
        """What the first node gives."""
        self.node.states.sender.read(ReadSnapshot(1, name, offset))
        self.node.settle()
        read = self.node.told.pop()
        assert isinstance(read, SnapshotRead)
        return SnapshotChunk(E2_2, E2_2, read.name, read.seq, read.epoch, read.size, read.offset, read.data)

    def take(self, name: str = "", offset: int = 0, pieces_max: int = 1000) -> SnapshotChunkStored:
        """Let the other one take pieces, until it has all, or so many."""
        for _ in range(pieces_max):
            self.other.states.receiver.take(self.piece(name, offset))
            self.other.settle()
            taken = self.other.told.pop()
            assert isinstance(taken, SnapshotChunkStored)
            name, offset = taken.name, taken.offset
            if taken.state is not None or not offset:
                break
        return taken

    def test_taken(self) -> None:
        """The other node has the same, once it is installed and not before; then it makes states of its own."""
        taken = self.take()
        assert taken.state is not None
        self.assertEqual((taken.state.prefix.seq, tuple(self.other.kv.items())), (297, ()))
        self.assertEqual([kind for kind, _ in self.other.events], ["node_catching_up"] * len(self.other.events))
        self.assertIn("100 %", self.other.events[-1][1])
        self.other.states.install()
        self.other.names = taken.state.files
        self.other.apply(298, put_payload("key298", b"value" * 10))
        self.other.apply(299, put_payload("key299", b"value" * 10))
        self.assertEqual(tuple(self.other.kv.items()), tuple(self.node.kv.items()))
        self.other.states.cut(prefix(299))
        self.other.settle()
        self.assertEqual(tuple(self.other.again().kv.items()), tuple(self.node.kv.items()))

    def test_merged_in_part(self) -> None:
        """The last of the runs that came in one file is merged with later ones, and every next life has all."""
        self.node.apply(300, put_payload("large", b"v" * 500_000))
        self.node.states.cut(prefix(300))
        self.node.settle()
        self.node.apply(301, put_payload("key297", b"v" * 9000))
        self.node.states.cut(prefix(301))
        self.node.settle()
        self.take()
        other = self.other
        other.states.install()
        for seq in range(302, 312):
            other.apply(seq, delete_payload(f"key{600 - seq}") if seq % 2 else put_payload("new", b"%d" % seq * 9000))
            other.states.cut(prefix(seq))
            other.settle()
            before, other = other, other.again()
            self.assertEqual(tuple(other.kv.items()), tuple(before.kv.items()))

    @examples(150)
    @given(st.randoms(use_true_random=False))
    def test_sent_before_it_was_merged(self, chance: random.Random) -> None:
        """Whichever of its runs are merged later: a start can begin with every state that the database has named."""
        self.node, self.other = Node(self.clock, {}), Node(self.clock, {})

        def make_state(node: Node, seq: int) -> None:
            keys = chance.choice(["a", "b", "ab", "abc"])
            for place, key in enumerate(keys):
                node.apply(seq - 3 + place, put_payload(key, b"v" * chance.choice([1, 2000, 10_000])))
            node.states.cut(prefix(seq))
            node.settle_or_crash()

        with mock.patch.object(snapshot_merge, "_to_merge", return_value=()):
            for seq in range(10, 10 * chance.randint(2, 6), 10):
                make_state(self.node, seq)
        taken = self.take()
        assert taken.state is not None
        self.other.states.install()
        self.other.names = taken.state.files
        for seq in (100, 110, 120):
            make_state(self.other, seq)
        self.assertEqual(self.other.failures, [])
        self.assertEqual(tuple(self.other.again().kv.items()), tuple(self.other.kv.items()))

    def test_outdated_in_the_middle_of_its_file(self) -> None:
        """Of three runs that came, the second is all history that the third replaces; that one is merged first."""
        self.patch(history, "CHANGES", 4)
        self.patch(history, "PART_CHANGES", 2)
        self.node, seq = Node(self.clock, {}), 1
        self.node.kv.on_level(LEVEL, seq)
        runs = [("stays", 500_000), ("a", 50_000)], [("a", 1)], [("a", 1)] * 8
        with mock.patch.object(snapshot_merge, "_to_merge", return_value=()):
            for puts in runs:
                for key, size in puts:
                    seq += 1
                    self.node.apply(seq, put_payload(key, b"v" * size))
                self.node.states.cut(prefix(seq))
                self.node.settle()
        self.take()
        self.other.states.install()
        self.other.apply(seq + 1, put_payload("b", b"v" * 10_000))
        self.other.states.cut(prefix(seq + 1))
        self.other.settle_or_crash()
        self.assertTrue(self.other.again().kv.store.values == self.other.kv.store.values)

    def test_goes_on(self) -> None:
        """Over another link it goes on from where it was."""
        taken = self.take(pieces_max=3)
        self.other.states.receiver.take(self.piece("", 0))
        self.assertEqual(self.other.told.pop(), taken)

    def test_piece_that_comes_twice(self) -> None:
        """Over two links, while it is being taken: it is asked for the next one, once."""
        piece = self.piece("", 0)
        self.other.states.receiver.take(piece)
        self.other.states.receiver.take(piece)
        self.other.settle()
        self.assertEqual(
            [told.offset for told in self.other.told if isinstance(told, SnapshotChunkStored)], [len(piece.data)]
        )

    def test_behind_the_end(self) -> None:
        """A member that asks for more than there is gets the state from its beginning."""
        first = self.piece("", 0)
        self.assertEqual(self.piece(first.name, first.size), first)

    def test_state_that_is_gone(self) -> None:
        """A member that is served keeps its state; one that asks too late gets the latest from its beginning."""
        taken = self.take(pieces_max=3)
        for seq in range(300, 500):
            self.node.apply(seq, put_payload(f"key{seq}", b"other" * 10))
            if not seq % 40:
                self.node.states.cut(prefix(seq))
                self.node.settle()
        self.assertEqual(self.piece(taken.name, taken.offset).offset, taken.offset)
        self.clock.advance(snapshot_transfer.SERVED_S + 1)
        self.node.states.cut(prefix(500))
        self.node.settle()
        piece = self.piece(taken.name, taken.offset)
        self.assertEqual((piece.seq, piece.offset), (500, 0))

    def test_chunk_corrupted_on_its_way_is_rejected(self) -> None:
        first = self.piece("", 0)
        with capturedLogs() as events:
            self.other.states.receiver.take(replace(first, data=bytes(len(first.data))))
            self.other.settle()
        self.assertEqual((self.other.told, len(events)), ([SnapshotChunkStored(first.name, 0, is_corrupt=True)], 1))

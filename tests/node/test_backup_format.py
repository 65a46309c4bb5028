"""Backups as bytes: what is packed comes out again, and nothing that was damaged does."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from random import Random

import msgspec
from twisted.trial import unittest

from tests.store.samples import entries
from txvbcast.core.compacted_prefix import CompactedPrefix
from txvbcast.errors import StoreError
from txvbcast.node.backup_format import (
    FIRST_LINE,
    BackupHeader,
    Complete,
    Content,
    LogChunk,
    mark_without_quorum,
    pack,
    unpack,
)
from txvbcast.node.snapshot_format import VERSION, DeltaHeader, End, Frame, Packer, Rows, pack_frame, pack_rows
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import Entry, Run

SEED = 20_261


def run(since: int, seq: int) -> list[Frame]:
    """What has changed from one seq to another, but for the end."""
    prefix = CompactedPrefix(seq, 0, (Run(1, 65537),), (), ())
    return [
        DeltaHeader(VERSION, prefix, since, (), (), 1.5),
        *pack_rows("kv", [(f"key {seq}", (b"value", seq)), ("gone", None)]),
    ]


def packed(runs: Iterable[list[Frame]]) -> bytes:
    """As a state has them on disk."""
    data = b""
    for frames in runs:
        packer = Packer()
        data += b"".join(map(packer.pack, frames)) + packer.end()
    return data


def title(seq: int, state: bytes = b"") -> BackupHeader:
    """Of a backup of three nodes."""
    return BackupHeader(seq, "name", "id", 2, (1, 2, 3), 7.25, len(state))


def pieces(first: int, last: int) -> Iterator[tuple[bytes, ...]]:
    """Entries of a log, two together."""
    log = [encode_entry(entry) for entry in entries(first, last)]
    return (tuple(log[at : at + 2]) for at in range(0, len(log), 2))


def again(*parts: bytes) -> bytes:
    """A file with these parts whose digest is right."""
    data = b"".join(parts)
    return data + pack_frame(Complete(hashlib.sha256(data).digest()))[0]


class BackupCase(unittest.TestCase):
    """One with two runs and five entries behind them."""

    def setUp(self) -> None:
        self.state = packed([run(0, 3), run(3, 5)])
        self.title = title(10, self.state)
        self.data = b"".join(pack(self.title, [self.state[:100], self.state[100:]], pieces(6, 10)))

    def check_refused(self, data: bytes, *words: str) -> None:
        """It is of no use, and the error says why."""
        with self.assertRaises(StoreError) as caught:
            list(unpack([data]))
        for word in words:
            self.assertIn(word, str(caught.exception))


class Whole(BackupCase):
    """What comes out."""

    def test_contents(self) -> None:
        """The same however it is cut, in order."""
        self.assertTrue(self.data.startswith(b"txvbcast backup 2\n"))
        for size in (1, 7, 1000, len(self.data)):
            found = list(unpack(self.data[at : at + size] for at in range(0, len(self.data), size)))
            self.assertEqual((found[0], type(found[-1])), (self.title, Complete))
            frames = [each for each in found if isinstance(each, DeltaHeader | Rows)]
            self.assertEqual(frames, [*run(0, 3), *run(3, 5)])
            self.assertEqual(tuple(each for each in found if isinstance(each, Entry)), entries(6, 10))

    def test_version_is_3_from_feature_level_8_on(self) -> None:
        for level, line in ((7, b"txvbcast backup 2\n"), (8, b"txvbcast backup 3\n")):
            at_level = msgspec.structs.replace(title(2), level=level)
            data = b"".join(pack(at_level, (), pieces(1, 2)))
            self.assertTrue(data.startswith(line))
            self.assertTrue(b"".join(mark_without_quorum([data])).startswith(line))
            self.assertEqual(next(unpack([data])), at_level)

    def test_without_state(self) -> None:
        """The log from its beginning, or nothing at all."""
        found: list[Content] = list(unpack(pack(title(3), (), pieces(1, 3))))
        self.assertEqual(tuple(found[1:-1]), entries(1, 3))
        self.assertEqual(len(list(unpack(pack(title(0), (), ())))), 2)


class Damaged(BackupCase):
    """What does not."""

    def test_flipped(self) -> None:
        """A bit at any place; the error names the place, or what begins there."""
        random = Random(SEED)
        for place in sorted({*range(len(FIRST_LINE)), *random.sample(range(len(self.data)), 300)}):
            data = bytearray(self.data)
            data[place] ^= 1 << random.randrange(8)
            with self.assertRaises(StoreError, msg=f"byte {place}") as caught:
                list(unpack([bytes(data)]))
            said = str(caught.exception)
            if place >= len(FIRST_LINE):
                self.assertRegex(said, "damaged, at byte [0-9]+: ")
                at = int(said.partition("at byte ")[2].partition(":")[0])
                self.assertTrue(at <= place < at + 1500, (said, place))

    def test_cut_off(self) -> None:
        """Anywhere, also between two frames."""
        for end in range(len(self.data)):
            self.check_refused(self.data[:end], "at byte ")

    def test_more_behind(self) -> None:
        """Whatever it is."""
        self.check_refused(self.data + b"\n", f"at byte {len(self.data)}: something follows its end")

    def test_other_files(self) -> None:
        """They are told from damaged ones, and from those of another version."""
        self.check_refused(b"\x1f\x8b" + self.data, "it is no backup of txvbcast")
        newer = self.data.replace(b"backup 2\n", b"backup 4\n")
        self.check_refused(newer, "a backup of version 4", "reads up to version 3", "use the newer program")

    def test_version_1(self) -> None:
        """It is read as it is; one that only says so was damaged."""
        log = [pack_frame(LogChunk(piece))[0] for piece in pieces(6, 10)]
        earlier = again(b"txvbcast backup 1\n", pack_frame(self.title)[0], self.state, *log)
        self.assertEqual(list(unpack([earlier]))[:-1], list(unpack([self.data]))[:-1])
        self.check_refused(self.data.replace(b"backup 2\n", b"backup 1\n"), "SHA-256")

    def test_parts_missing(self) -> None:
        """Runs and entries follow each other, and end where the title says."""
        gap = packed([run(0, 3), run(4, 5)])
        head = FIRST_LINE + pack_frame(title(10, gap))[0]
        self.check_refused(again(head, gap), "lacks a part: what has changed since 3")
        head = FIRST_LINE + pack_frame(self.title)[0] + self.state
        log = [pack_frame(LogChunk(piece))[0] for piece in pieces(6, 10)]
        self.assertEqual(again(head, *log), self.data)
        self.check_refused(again(head, log[0], log[2]), "entry 8 of the log is missing")
        self.check_refused(again(head, *log[:2]), "it ends with entry 9 of the log in place of 10")

    def test_damaged_before(self) -> None:
        """An entry that the node's disk has damaged."""
        entry = bytearray(encode_entry(entries(1, 1)[0]))
        entry[-1] ^= 1
        data = b"".join(pack(title(1), (), [(bytes(entry),)]))
        self.check_refused(data, "entry 1 of the log was damaged before it was backed up")

    def test_run_without_end(self) -> None:
        """The state is as long as the title says, and whole."""
        packer = Packer()
        state = b"".join(map(packer.pack, run(0, 3)))
        self.assertNotIsInstance(run(0, 3)[-1], End)
        self.check_refused(again(FIRST_LINE, pack_frame(title(3, state))[0], state), "it ends too early")


class MarkWithoutQuorumTests(BackupCase):
    def test_only_the_title_and_the_digest_change(self) -> None:
        marked = msgspec.structs.replace(self.title, without_quorum=True)
        expected = b"".join(pack(marked, [self.state], pieces(6, 10)))
        for size in (1, 1000, len(self.data)):
            chunks = (self.data[at : at + size] for at in range(0, len(self.data), size))
            self.assertEqual(b"".join(mark_without_quorum(chunks)), expected)

    def test_corrupt_backup_does_not_get_a_valid_digest(self) -> None:
        wrong_digest = self.data.replace(b"backup 2\n", b"backup 1\n")
        for data in (wrong_digest, self.data[:-1], self.data + b"x"):
            self.assertRaises(StoreError, list, mark_without_quorum([data]))

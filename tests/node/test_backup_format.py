"""Tests that backups round-trip, and that corruption is always detected."""

import hashlib
from collections.abc import Iterable, Iterator
from random import Random

import msgspec
from twisted.trial import unittest

from tests.store.samples import entries
from txvbcast.core.base.compacted_prefix import CompactedPrefix
from txvbcast.errors import StoreError
from txvbcast.node.formats.backup_format import (
    FIRST_LINE,
    BackupHeader,
    Complete,
    Content,
    LogChunk,
    pack,
    unpack,
)
from txvbcast.node.formats.snapshot_format import VERSION, DeltaHeader, End, Frame, Packer, Rows, pack_frame, pack_rows
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import Entry, Run

SEED = 20_261


def run(since: int, seq: int) -> list[Frame]:
    """Return the frames of a delta from ``since`` to ``seq``, without its end frame."""
    prefix = CompactedPrefix(seq, 0, (Run(1, 65537),), (), ())
    return [
        DeltaHeader(VERSION, prefix, since, (), (), 1.5),
        *pack_rows("kv", [(f"key {seq}", (b"value", seq)), ("gone", None)]),
    ]


def packed(deltas: Iterable[list[Frame]]) -> bytes:
    """Encode deltas as a snapshot file."""
    data = b""
    for frames in deltas:
        packer = Packer()
        data += b"".join(map(packer.pack, frames)) + packer.end()
    return data


def title(seq: int, state: bytes = b"") -> BackupHeader:
    """Return the header of a backup of three nodes."""
    return BackupHeader(seq, "name", "id", 2, (1, 2, 3), 7.25, len(state))


def pieces(first: int, last: int) -> Iterator[tuple[bytes, ...]]:
    """Return encoded log entries in chunks of two."""
    log = [encode_entry(entry) for entry in entries(first, last)]
    return (tuple(log[at : at + 2]) for at in range(0, len(log), 2))


def with_digest(*parts: bytes) -> bytes:
    """Join the parts, and append a final frame with the correct digest."""
    data = b"".join(parts)
    return data + pack_frame(Complete(hashlib.sha256(data).digest()))[0]


class BackupCase(unittest.TestCase):
    """A backup with two deltas, followed by five log entries."""

    def setUp(self) -> None:
        self.state = packed([run(0, 3), run(3, 5)])
        self.title = title(10, self.state)
        self.data = b"".join(pack(self.title, [self.state[:100], self.state[100:]], pieces(6, 10)))

    def assert_rejected(self, data: bytes, *words: str) -> None:
        """Assert that unpacking ``data`` fails with an error that contains all ``words``."""
        with self.assertRaises(StoreError) as caught:
            list(unpack([data]))
        for word in words:
            self.assertIn(word, str(caught.exception))


class IntactBackupTests(BackupCase):
    def test_contents_are_the_same_for_any_chunk_size(self) -> None:
        self.assertTrue(self.data.startswith(b"txvbcast backup 2\n"))
        for size in (1, 7, 1000, len(self.data)):
            found = list(unpack(self.data[at : at + size] for at in range(0, len(self.data), size)))
            self.assertEqual((found[0], type(found[-1])), (self.title, Complete))
            frames = [each for each in found if isinstance(each, DeltaHeader | Rows)]
            self.assertEqual(frames, [*run(0, 3), *run(3, 5)])
            self.assertEqual(tuple(each for each in found if isinstance(each, Entry)), entries(6, 10))

    def test_version_follows_the_feature_level(self) -> None:
        for level, line in (
            (7, b"txvbcast backup 2\n"),
            (8, b"txvbcast backup 3\n"),
            (10, b"txvbcast backup 4\n"),
            (11, b"txvbcast backup 2\n"),
        ):
            at_level = msgspec.structs.replace(title(2), level=level)
            data = b"".join(pack(at_level, (), pieces(1, 2)))
            self.assertTrue(data.startswith(line))
            self.assertEqual(next(unpack([data])), at_level)

    def test_restore_guard_is_invisible_to_readers_and_is_verified(self) -> None:
        header = msgspec.structs.replace(self.title, level=11)
        data = b"".join(pack(header, [self.state], pieces(6, 10)))
        self.assertEqual(list(unpack([data]))[1:-1], list(unpack([self.data]))[1:-1])
        self.assert_rejected(data.replace(b"payload_bytes\xff", b"payload_bytes\x00"), "corrupt at byte")

    def test_backup_without_a_snapshot_holds_the_whole_log(self) -> None:
        found: list[Content] = list(unpack(pack(title(3), (), pieces(1, 3))))
        self.assertEqual(tuple(found[1:-1]), entries(1, 3))
        self.assertEqual(len(list(unpack(pack(title(0), (), ())))), 2)


class CorruptBackupTests(BackupCase):
    def test_flipped_bit_is_reported_with_the_offset_of_its_frame(self) -> None:
        random = Random(SEED)
        for offset in sorted({*range(len(FIRST_LINE)), *random.sample(range(len(self.data)), 300)}):
            data = bytearray(self.data)
            data[offset] ^= 1 << random.randrange(8)
            with self.assertRaises(StoreError, msg=f"byte {offset}") as caught:
                list(unpack([bytes(data)]))
            message = str(caught.exception)
            if offset >= len(FIRST_LINE):
                self.assertRegex(message, "corrupt at byte [0-9]+: ")
                at = int(message.partition("at byte ")[2].partition(":")[0])
                self.assertTrue(at <= offset < at + 1500, (message, offset))

    def test_truncation_at_any_byte_is_detected(self) -> None:
        for end in range(len(self.data)):
            self.assert_rejected(self.data[:end], "at byte ")

    def test_trailing_data_is_rejected(self) -> None:
        self.assert_rejected(self.data + b"\n", f"at byte {len(self.data)}: unexpected data after the final frame")

    def test_foreign_file_and_newer_version_have_their_own_errors(self) -> None:
        self.assert_rejected(b"other" + self.data, "not a txvbcast backup")
        newer = self.data.replace(b"backup 2\n", b"backup 5\n")
        self.assert_rejected(newer, "has format version 5", "reads up to version 4", "use a newer release")

    def test_version_1_is_read_but_an_altered_version_line_is_detected(self) -> None:
        log = [pack_frame(LogChunk(chunk))[0] for chunk in pieces(6, 10)]
        earlier = with_digest(b"txvbcast backup 1\n", pack_frame(self.title)[0], self.state, *log)
        self.assertEqual(list(unpack([earlier]))[:-1], list(unpack([self.data]))[:-1])
        self.assert_rejected(self.data.replace(b"backup 2\n", b"backup 1\n"), "SHA-256")

    def test_missing_delta_or_entry_is_detected(self) -> None:
        gap = packed([run(0, 3), run(4, 5)])
        head = FIRST_LINE + pack_frame(title(10, gap))[0]
        self.assert_rejected(with_digest(head, gap), "lacks the delta after seq 3")
        head = FIRST_LINE + pack_frame(self.title)[0] + self.state
        log = [pack_frame(LogChunk(chunk))[0] for chunk in pieces(6, 10)]
        self.assertEqual(with_digest(head, *log), self.data)
        self.assert_rejected(with_digest(head, log[0], log[2]), "log entry 8 is missing")
        self.assert_rejected(with_digest(head, *log[:2]), "the log ends at entry 9 instead of 10")

    def test_entry_corrupted_on_the_source_disk_is_detected(self) -> None:
        entry = bytearray(encode_entry(entries(1, 1)[0]))
        entry[-1] ^= 1
        data = b"".join(pack(title(1), (), [(bytes(entry),)]))
        self.assert_rejected(data, "log entry 1 was corrupt before it was backed up")

    def test_delta_without_an_end_frame_is_detected(self) -> None:
        packer = Packer()
        state = b"".join(map(packer.pack, run(0, 3)))
        self.assertNotIsInstance(run(0, 3)[-1], End)
        self.assert_rejected(with_digest(FIRST_LINE, pack_frame(title(3, state))[0], state), "the data is truncated")

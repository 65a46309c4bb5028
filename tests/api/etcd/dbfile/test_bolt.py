"""Tests of the bbolt reader and writer. ``tests.cluster.test_migration`` checks both against etcd itself."""

import io
import struct

from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.dbfile.samples import database
from txvbcast.api.etcd.dbfile import bolt
from txvbcast.api.etcd.dbfile.bolt_reader import BoltReader, read_extent
from txvbcast.errors import StoreError

PAGE = 512


def items(count: int, value_bytes: int = 150) -> list[tuple[bytes, bytes]]:
    return [(b"%060d" % number, bytes([number % 256]) * value_bytes) for number in range(count)]


def read(data: bytes, bucket: bytes = b"b") -> list[tuple[bytes, bytes]]:
    file = io.BytesIO(data)
    return [(key, read_extent(file, value)) for key, value in BoltReader(file).items(bucket)]


def branches(data: bytes) -> list[tuple[int, int]]:
    """Return the page ID and the number of children of each branch."""
    headers = [bolt.PAGE.unpack_from(data, at) for at in range(0, len(data), PAGE)]
    return [
        (page, count) for at, (page, kind, count, _) in enumerate(headers) if (page, kind) == (at, bolt.BRANCH_PAGE)
    ]


def patched(data: bytes, offset: int, new: bytes) -> bytes:
    return data[:offset] + new + data[offset + len(new) :]


def with_meta(data: bytes, page: int, **fields: int) -> bytes:
    offset = page * PAGE + bolt.PAGE.size
    return patched(data, offset, bolt.Meta(*bolt.META.unpack_from(data, offset))._replace(**fields).pack())


class RoundTripTests(SynchronousTestCase):
    def test_trees_of_every_height_round_trip_and_have_no_branch_with_one_child(self) -> None:
        for count in range(100):
            data = database({b"b": items(count), b"a": ()})
            self.assertEqual((read(data), read(data, b"a"), read(data, b"missing")), (items(count), [], []))
            self.assertNotIn(1, [children for _, children in branches(data)])

    def test_values_around_the_page_size_round_trip(self) -> None:
        for size in (0, 419, 420, 421, 932, 933, 5000):
            self.assertEqual(read(database({b"b": items(3, size)})), items(3, size))

    def test_meta_page_of_the_later_transaction_is_used(self) -> None:
        data = with_meta(database({b"b": items(1)}), 0, root=2)
        self.assertEqual(read(data), items(1))
        self.assertRaises(StoreError, read, with_meta(data, 0, transaction=2))

    def test_other_meta_page_is_used_if_one_is_corrupt(self) -> None:
        data = database({b"b": items(8)})
        self.assertFalse(BoltReader(io.BytesIO(data)).has_corrupt_meta)
        for offset in (25, 40, PAGE + 16, PAGE + 40):
            damaged = patched(data, offset, b"\1")
            self.assertEqual((read(damaged), BoltReader(io.BytesIO(damaged)).has_corrupt_meta), (items(8), True))


class CorruptionTests(SynchronousTestCase):
    def test_each_inconsistency_is_rejected_with_its_reason(self) -> None:
        data = database({b"b": items(8)})
        ((page, _),) = branches(data)
        leaf, child = 3 * PAGE, page * PAGE + bolt.PAGE.size + 8
        cases = [
            (data[:40], "the file is truncated"),
            (data[:-1], f"truncated: it has {len(data) - 1} of {len(data)} bytes"),
            (patched(patched(data, 40, b"\1"), PAGE + 40, b"\1"), "neither meta page has a valid checksum"),
            (with_meta(data, 0, version=3), "bbolt format 3"),
            (with_meta(data, 0, page_bytes=0), "invalid page size"),
            (patched(data, child, struct.pack("<Q", 999)), "page 999 does not exist"),
            (patched(data, child, struct.pack("<Q", page)), "do not form a tree"),
            (patched(data, child, struct.pack("<Q", 4)), "out of order"),
            (patched(data, leaf, b"\7"), "page 3 has an invalid header"),
            (patched(data, leaf + 12, b"\xff"), "page 3 has an invalid header"),
            (patched(data, leaf + 8, b"\x10"), "expected a branch or leaf page"),
            (patched(data, leaf + 10, b"\xff"), "expected a branch or leaf page"),
            (patched(data, leaf + 16, b"\1"), "nested bucket"),
            (patched(data, leaf + 20, b"\0"), "invalid position or size"),
            (patched(data, leaf + 28, b"\xff\xff\xff\xff"), "invalid position or size"),
            (patched(data, len(data) - PAGE + 16, b"\0"), "invalid bucket header"),
        ]
        for damaged, reason in cases:
            self.assertIn(reason, str(self.assertRaises(StoreError, read, damaged)))

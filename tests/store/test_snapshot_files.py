"""Snapshot files: direct I/O, and the reuse of an obsolete file."""

import fcntl
import os
import random
from pathlib import Path
from unittest import mock

from twisted.trial import unittest

from txvbcast.store.direct_io import BLOCK_BYTES, CHUNK_BYTES
from txvbcast.store.snapshot_files import SPARE_BYTES, SnapshotFiles

OLD = b"o" * SPARE_BYTES.start


class SpareTests(unittest.SynchronousTestCase):
    """Each test starts with two large files and a small one."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        for name, content in (("a", OLD), ("b", OLD), ("small", b"o")):
            (self.directory / name).write_bytes(content)
        self.inode = (self.directory / "a").stat().st_ino
        self.failures: list[Exception] = []
        self.files = SnapshotFiles(self.directory, Path.unlink, lambda answers: None, self.failures.append)

    def contents(self) -> dict[str, bytes]:
        """Wait for all operations, and return the contents of the directory."""
        self.files.stop()
        self.assertEqual(self.failures, [])
        return {path.name: path.read_bytes() for path in self.directory.iterdir()}

    def write_large(self) -> None:
        self.files.write("new", 0, b"first ", print, ends=False)
        self.files.write("new", 6, b"last", print)

    def test_large_write_overwrites_spare_file_completely(self) -> None:
        self.files.keep(["b"])
        self.write_large()
        self.assertEqual(self.contents(), {"b": OLD, "new": b"first last"})
        self.assertEqual((self.directory / "new").stat().st_ino, self.inode)

    def test_aligned_chunks_use_direct_io_and_all_sizes_read_back(self) -> None:
        sizes = (BLOCK_BYTES, 2 * CHUNK_BYTES + BLOCK_BYTES, 1, BLOCK_BYTES, BLOCK_BYTES - 1, CHUNK_BYTES, 7)
        data, offset = random.Random(1).randbytes(sum(sizes)), 0
        self.files.keep(["b"])
        with mock.patch.object(fcntl, "fcntl", wraps=fcntl.fcntl) as calls:
            for size in sizes:
                self.files.write("new", offset, data[offset : offset + size], print, ends=size == 7)
                offset += size
            self.assertTrue(
                self.contents() == {"b": OLD, "new": data}
            )  # assertEqual would take minutes to compute a diff
        supports_direct_io = BLOCK_BYTES % self.directory.stat().st_blksize == 0
        flags = [call.args[2] & os.O_DIRECT for call in calls.call_args_list if call.args[1] == fcntl.F_SETFL]
        self.assertEqual(flags, [os.O_DIRECT] * 3 * supports_direct_io)

    def test_one_spare_is_kept_and_small_write_does_not_use_it(self) -> None:
        self.files.keep([])
        self.files.write("new", 0, b"all", print)
        self.files.keep(["new"])
        self.assertEqual(self.contents(), {"a": OLD, "new": b"all"})

    def test_no_spare_is_kept_while_large_write_is_in_progress(self) -> None:
        self.files.write("new", 0, b"first ", print, ends=False)
        self.files.keep(["b", "new"])
        self.files.write("new", 6, b"last", print)
        self.files.keep(["new"])
        self.assertEqual(sorted(self.contents()), ["b", "new"])

    def test_abandoned_large_write_does_not_prevent_spare(self) -> None:
        self.files.write("new", 0, b"first ", print, ends=False)
        self.files.keep(["b"])
        self.assertEqual(sorted(self.contents()), ["a", "b"])

    def test_spare_whose_name_is_reused_is_no_longer_spare(self) -> None:
        self.files.keep([])
        self.files.write("a", 0, OLD, print)
        self.write_large()
        self.assertEqual(self.contents(), {"a": OLD, "new": b"first last"})

    def test_hard_linked_spare_is_not_overwritten(self) -> None:
        copy = Path(self.mktemp())
        self.files.keep([])
        self.files._requests.put(lambda: os.link(self.directory / "a", copy))
        self.write_large()
        self.assertEqual((self.contents(), copy.read_bytes()), ({"new": b"first last"}, OLD))

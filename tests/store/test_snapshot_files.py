"""The files of states: they go past the kernel's cache, and one that is needed no longer is written over."""

from __future__ import annotations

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
    """There are two large files, and a small one."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        for name, content in (("a", OLD), ("b", OLD), ("small", b"o")):
            (self.directory / name).write_bytes(content)
        self.inode = (self.directory / "a").stat().st_ino
        self.failures: list[Exception] = []
        self.files = SnapshotFiles(self.directory, Path.unlink, lambda answers: None, self.failures.append)

    def held(self) -> dict[str, bytes]:
        """When all is done."""
        self.files.stop()
        self.assertEqual(self.failures, [])
        return {path.name: path.read_bytes() for path in self.directory.iterdir()}

    def write_large(self) -> None:
        self.files.write("new", 0, b"first ", print, ends=False)
        self.files.write("new", 6, b"last", print)

    def test_written_over(self) -> None:
        """Nothing is left of what it held."""
        self.files.keep(["b"])
        self.write_large()
        self.assertEqual(self.held(), {"b": OLD, "new": b"first last"})
        self.assertEqual((self.directory / "new").stat().st_ino, self.inode)

    def test_pieces_of_any_size(self) -> None:
        """Whole blocks ask for the way past the cache; what is read afterwards is what was written."""
        sizes = (BLOCK_BYTES, 2 * CHUNK_BYTES + BLOCK_BYTES, 1, BLOCK_BYTES, BLOCK_BYTES - 1, CHUNK_BYTES, 7)
        data, offset = random.Random(1).randbytes(sum(sizes)), 0
        self.files.keep(["b"])
        with mock.patch.object(fcntl, "fcntl", wraps=fcntl.fcntl) as asked:
            for size in sizes:
                self.files.write("new", offset, data[offset : offset + size], print, ends=size == 7)
                offset += size
            self.assertTrue(self.held() == {"b": OLD, "new": data})  # to say where they differ would take minutes
        has_way = BLOCK_BYTES % self.directory.stat().st_blksize == 0
        flags = [call.args[2] & os.O_DIRECT for call in asked.call_args_list if call.args[1] == fcntl.F_SETFL]
        self.assertEqual(flags, [os.O_DIRECT] * 3 * has_way)

    def test_one_is_kept(self) -> None:
        """Also through later changes, and a small run does not take it."""
        self.files.keep([])
        self.files.write("new", 0, b"all", print)
        self.files.keep(["new"])
        self.assertEqual(self.held(), {"a": OLD, "new": b"all"})

    def test_too_late(self) -> None:
        """A large run has begun without it; the next one takes what this one leaves over."""
        self.files.write("new", 0, b"first ", print, ends=False)
        self.files.keep(["b", "new"])
        self.files.write("new", 6, b"last", print)
        self.files.keep(["new"])
        self.assertEqual(sorted(self.held()), ["b", "new"])

    def test_run_that_is_given_up(self) -> None:
        """It will never end, and is in nobody's way."""
        self.files.write("new", 0, b"first ", print, ends=False)
        self.files.keep(["b"])
        self.assertEqual(sorted(self.held()), ["a", "b"])

    def test_name_is_used_again(self) -> None:
        """Then that file is spare no longer."""
        self.files.keep([])
        self.files.write("a", 0, OLD, print)
        self.write_large()
        self.assertEqual(self.held(), {"a": OLD, "new": b"first last"})

    def test_copy_shares_it(self) -> None:
        """One that was made of hard links stays as it is, whenever it was made."""
        copy = Path(self.mktemp())
        self.files.keep([])
        self.files._asked.put(lambda: os.link(self.directory / "a", copy))
        self.write_large()
        self.assertEqual((self.held(), copy.read_bytes()), ({"new": b"first last"}, OLD))

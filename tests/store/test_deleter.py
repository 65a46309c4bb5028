"""Gradual deletion of files."""

from __future__ import annotations

import os
from pathlib import Path
from queue import SimpleQueue

from twisted.trial import unittest

from txvbcast.store.deleter import CHUNK_BYTES, Deleter


class DeleterTests(unittest.SynchronousTestCase):
    def test_file_shrinks_in_steps_unless_hard_linked_or_missing(self) -> None:
        folder = Path(self.mktemp())
        folder.mkdir()
        (folder / "linked").write_bytes(bytes(5 * CHUNK_BYTES))
        (folder / "copy").hardlink_to(folder / "linked")
        (folder / "own").write_bytes(bytes(3 * CHUNK_BYTES))
        sizes, truncate = SimpleQueue(), os.ftruncate
        self.patch(os, "ftruncate", lambda descriptor, size: (truncate(descriptor, size), sizes.put(size)))
        deleter = Deleter(sizes.put)
        self.addCleanup(deleter.stop)
        for name in ("missing", "linked", "own"):
            deleter.delete(folder / name)
        self.assertEqual(os.listdir(folder), ["copy"])
        self.assertEqual([sizes.get(timeout=60) for _ in range(2)], [2 * CHUNK_BYTES, CHUNK_BYTES])
        self.assertEqual((folder / "copy").stat().st_size, 5 * CHUNK_BYTES)

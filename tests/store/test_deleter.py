"""Gradual deletion of files."""

import os
import threading
from pathlib import Path
from queue import SimpleQueue

from twisted.trial import unittest

from tests.patience import WAIT_S
from txvbcast.store.deleter import CHUNK_BYTES, WAITING_MAX, Deleter
from txvbcast.store.space import Space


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
        self.assertEqual([sizes.get(timeout=WAIT_S) for _ in range(2)], [2 * CHUNK_BYTES, CHUNK_BYTES])
        self.assertEqual((folder / "copy").stat().st_size, 5 * CHUNK_BYTES)

    def test_file_is_freed_at_once_on_a_nearly_full_disk(self) -> None:
        path = Path(self.mktemp())
        path.write_bytes(bytes(3 * CHUNK_BYTES))
        calls, close = SimpleQueue(), os.close
        self.patch(Space, "at", lambda path: Space(1 << 20, 1 << 40))
        self.patch(os, "ftruncate", lambda descriptor, size: calls.put("truncate"))
        self.patch(os, "close", lambda descriptor: (close(descriptor), calls.put("close")))
        deleter = Deleter(calls.put)
        self.addCleanup(deleter.stop)
        deleter.delete(path)
        self.assertEqual(calls.get(timeout=WAIT_S), "close")

    def test_backlog_is_deleted_at_once_and_only_its_last_files_shrink_in_steps(self) -> None:
        folder = Path(self.mktemp())
        folder.mkdir()
        backlog = [folder / str(k) for k in range(3 * WAITING_MAX)]
        for path, chunks in {folder / "first": 2, **dict.fromkeys(backlog, 2), folder / "last": 3}.items():
            path.touch()
            os.truncate(path, chunks * CHUNK_BYTES)
        sizes, queued = SimpleQueue(), threading.Event()
        self.patch(os, "ftruncate", lambda descriptor, size: (sizes.put(size), queued.wait(WAIT_S)))
        deleter = Deleter(sizes.put)
        self.addCleanup(deleter.stop)
        self.addCleanup(queued.set)
        deleter.delete_later(folder / "first")
        self.assertEqual(sizes.get(timeout=WAIT_S), CHUNK_BYTES)
        for path in backlog:
            deleter.delete_later(path)
        deleter.delete_later(folder / "last")
        queued.set()
        expected = [CHUNK_BYTES] * (WAITING_MAX - 1) + [2 * CHUNK_BYTES, CHUNK_BYTES]
        self.assertEqual([sizes.get(timeout=WAIT_S) for _ in expected], expected)
        self.assertEqual(os.listdir(folder), [])

    def test_failure_of_a_deferred_deletion_is_reported(self) -> None:
        folder, errors = Path(self.mktemp()), []
        folder.mkdir()
        deleter = Deleter(errors.append)
        deleter.delete_later(folder)
        deleter.stop()
        self.assertEqual([type(error) for error in errors], [IsADirectoryError])

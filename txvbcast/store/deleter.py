"""Deletes files a little at a time, on a thread of its own.

A file system that tells its disk what has become free (``discard``) keeps it busy for that long, and commits wait.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Collection
from pathlib import Path
from queue import SimpleQueue
from typing import Final

from txvbcast.runtime.threads import start_thread

#: So much is freed at a time, and then the disk is everybody else's for so long.
CHUNK_BYTES: Final = 1 << 20
PAUSE_S: Final = 0.008
#: So many files may wait; further ones go at once.
WAITING_MAX: Final = 16


class Deleter:
    """For any thread.

    :param fail: told, in another thread, of an error of the disk.
    """

    def __init__(self, fail: Callable[[Exception], object]) -> None:
        self._fail = fail
        self._waiting: SimpleQueue[int | None] = SimpleQueue()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="txvbcast-deleting", daemon=True)
        start_thread(self._thread)

    def delete(self, path: Path) -> None:
        """Its name is gone at once, its space soon, or with this process.

        :raises OSError: it cannot be deleted.
        """
        with contextlib.ExitStack() as afterwards:
            if self._waiting.qsize() < WAITING_MAX:
                with contextlib.suppress(OSError):  # then all of it goes with its name
                    afterwards.callback(self._waiting.put, os.open(path, os.O_WRONLY | os.O_NOFOLLOW))
            path.unlink(missing_ok=True)

    def stop(self) -> None:
        """Free all that is left."""
        self._stopping.set()
        self._waiting.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (descriptor := self._waiting.get()) is not None:
            try:
                self._shorten(descriptor)
            except OSError as error:
                self._fail(error)
            finally:
                os.close(descriptor)

    def _shorten(self, descriptor: int) -> None:
        found = os.fstat(descriptor)
        size = 0 if found.st_nlink else found.st_size  # under another name it is somebody else's, too
        while size > CHUNK_BYTES and not self._stopping.wait(PAUSE_S):
            size -= CHUNK_BYTES
            os.ftruncate(descriptor, size)


def others(directory: Path, names: Collection[str]) -> list[Path]:
    """All files in ``directory`` but these.

    :raises OSError: it cannot be read.
    """
    found = os.listdir(directory) if directory.is_dir() else ()
    return [directory / name for name in sorted(set(found).difference(names))]

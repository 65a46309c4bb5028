"""Delete files gradually, in a dedicated thread.

A file system that is mounted with ``discard`` reports freed blocks to the disk. Freeing a large file at once would keep
the disk busy and delay commits. On a nearly full disk, files are nevertheless freed at once.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Collection
from pathlib import Path
from queue import SimpleQueue
from typing import Final

from txvbcast.runtime.paths import is_dir
from txvbcast.runtime.threads import start_thread
from txvbcast.store.space import Space

#: The number of bytes freed per step, and the pause between steps.
CHUNK_BYTES: Final = 1 << 20
PAUSE_S: Final = 0.008
#: The maximum number of files that wait to be freed gradually. Further files are freed in one step.
WAITING_MAX: Final = 16


class Deleter:
    """Deletes files and frees their space gradually. Any thread may use this object.

    :param fail: called in the deleter's thread with a disk error.
    """

    def __init__(self, fail: Callable[[Exception], object]) -> None:
        self._fail = fail
        self._waiting: SimpleQueue[Path | int | None] = SimpleQueue()
        self._allocated: dict[int, int] = {}  # the remaining size of each unlinked file, by descriptor
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="txvbcast-deleting", daemon=True)
        start_thread(self._thread)

    def delete(self, path: Path) -> None:
        """Unlink ``path`` now, and free its space gradually, or at the latest when the process exits.

        :raises OSError: the file cannot be deleted.
        """
        descriptor = self._unlink(path)
        if descriptor is not None:
            self._allocated[descriptor] = _freeable_bytes(descriptor)
            self._waiting.put(descriptor)

    def pending_bytes(self) -> int:
        """Return the space of the unlinked files that has yet to be freed."""
        return sum(self._allocated.copy().values())

    def delete_later(self, path: Path) -> None:
        """Delete ``path`` in the deleter's thread, so that the caller does not wait. The name must not be reused."""
        self._waiting.put(path)

    def stop(self) -> None:
        """Delete the remaining files and free their space at once, and stop the thread."""
        self._stopping.set()
        self._waiting.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (file := self._waiting.get()) is not None:
            try:
                self._free(file)
            except OSError as error:
                self._fail(error)

    def _free(self, file: Path | int) -> None:
        descriptor = self._unlink(file) if isinstance(file, Path) else file
        if descriptor is None:
            return
        try:
            size = _freeable_bytes(descriptor)
            while size > CHUNK_BYTES and not Space.at(descriptor).missing and not self._stopping.wait(PAUSE_S):
                size -= CHUNK_BYTES
                self._allocated[descriptor] = size
                os.ftruncate(descriptor, size)
        finally:
            self._allocated.pop(descriptor, None)
            os.close(descriptor)

    def _unlink(self, path: Path) -> int | None:
        """Unlink ``path``, and return a descriptor that keeps its space allocated, or None if the space is freed."""
        descriptor = None
        with contextlib.ExitStack() as on_error:
            if self._waiting.qsize() < WAITING_MAX:
                with contextlib.suppress(OSError):
                    descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW)
                    on_error.callback(os.close, descriptor)
            path.unlink(missing_ok=True)
            on_error.pop_all()
        return descriptor


def _freeable_bytes(descriptor: int) -> int:
    found = os.fstat(descriptor)
    return 0 if found.st_nlink else found.st_size  # do not truncate a file that has another hard link


def files_except(directory: Path, names: Collection[str]) -> list[Path]:
    """Return the files in ``directory`` whose names are not in ``names``.

    :raises OSError: the directory cannot be read.
    """
    found = os.listdir(directory) if is_dir(directory) else ()
    return [directory / name for name in sorted(set(found).difference(names))]

"""Large pages for what a node's process has in memory.

The processor finds its way in few pages sooner (``docs/performance.md`` says what that brings).
"""

from __future__ import annotations

import ctypes
import re
import resource
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from txvbcast.runtime.threads import start_thread

#: Where the machine's operator says whether programs are to have any.
SETTING: Final = Path("/sys/kernel/mm/transparent_hugepage/enabled")
#: So often a process looks whether it has been given so many small pages since it last asked for large ones.
LOOK_S: Final = 0.25
NEW_PAGES: Final = 1024

#: Of madvise(), since Linux 6.1; Python's ``mmap`` has no name for it.
_MADV_COLLAPSE: Final = 25
#: A line of /proc/self/maps about memory that belongs to no file.
_ANONYMOUS: Final = re.compile(r"^([0-9a-f]+)-([0-9a-f]+) rw-p \S+ \S+ 0 *(?:\[heap\])?$", re.MULTILINE)
#: No large page is smaller.
_LARGE_BYTES: Final = 2 << 20


class LargePages:
    """Keeps the process in them while it grows.  A thread waits for Linux to move its memory, a page at a time."""

    def __init__(self) -> None:
        self._stopping = threading.Event()

    def start(self) -> None:
        """Begin with what there is now."""
        start_thread(threading.Thread(target=self._run, name="txvbcast-pages", daemon=True))

    def stop(self) -> None:
        """What is in large pages stays there."""
        self._stopping.set()

    def _run(self) -> None:
        moved_at = 0
        while not self._stopping.is_set():
            given = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            if given - moved_at >= NEW_PAGES:
                moved_at = given
                _use_large_pages()
            self._stopping.wait(LOOK_S)


def _use_large_pages() -> None:
    with suppress(OSError):  # no Linux, or one without them
        if "[never]" in SETTING.read_text("ascii"):
            return
        madvise = ctypes.CDLL(None).madvise
        for begin, end in _own_memory(Path("/proc/self/maps").read_text("utf-8", "replace")):
            # What it does not want to move, or has no room for, stays as it is.
            madvise(ctypes.c_void_p(begin), ctypes.c_size_t(end - begin), _MADV_COLLAPSE)


def _own_memory(maps: str) -> Iterator[tuple[int, int]]:
    found = ((int(begin, 16), int(end, 16)) for begin, end in _ANONYMOUS.findall(maps))
    return ((begin, end) for begin, end in found if end - begin >= _LARGE_BYTES)

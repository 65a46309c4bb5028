"""Move the heap of this process to transparent huge pages.

A request runs hundreds of functions once each, and their objects are spread over as many small pages. Translating those
addresses is a noticeable part of its cost, above all in a VM.

The daemon does this shortly after it starts, and an embedded node never does. An operator can prevent it with
``PR_SET_THP_DISABLE``, or by setting ``enabled`` or ``defrag`` in ``/sys/kernel/mm/transparent_hugepage`` to ``never``.
"""

import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

#: The size of a huge page. Some architectures have only much larger ones, which are not used.
PAGE_BYTES: Final = 2 << 20
#: A huge page is resident as a whole, so a mapping is moved only if this much of it is already resident.
RESIDENT_FRACTION: Final = 0.9
#: The most pages that are moved. A larger heap consists mostly of data, which gains little and takes long to copy.
PAGES_MAX: Final = 64
#: The sleep before each page, the lateness of that sleep that shows a lack of CPU, and the wait after such a sleep.
PACE_S, LATE_S_MAX, RETRY_S = 0.05, 0.02, 1.0

_MADV_COLLAPSE: Final = 25  # since Linux 6.1
#: A private mapping without a file in ``/proc/self/smaps``: its start, its end, and its resident KiB.
_HEAP_MAPPING: Final = r"(?m)^(\w+)-(\w+) rw-p \w+ 00:00 0 *(?:\[heap\]|\[anon:.*)?\n(?:.*\n)*?Rss: *(\d+) kB"


def heap_pages(root: Path = Path("/")) -> list[int]:
    """Return the address of each huge page that the heap could use now, or none if huge pages are disabled.

    :param root: the directory that contains ``proc`` and ``sys``.
    """
    try:
        pages = list(_resident_pages(root)) if _is_enabled(root) else []
    except OSError:
        return []
    # The code was loaded first. It is at both ends, because malloc's heap grows upwards and mappings grow downwards.
    del pages[PAGES_MAX // 2 : -PAGES_MAX // 2]
    return pages


def use_huge_pages() -> None:
    """Ask the kernel to back :func:`heap_pages` with huge pages. Later allocations are not affected.

    This may block while the kernel compacts memory. It skips a page that the kernel refuses, or that has been freed.
    """
    try:
        import ctypes
    except ImportError:  # Python was built without libffi
        return
    madvise = ctypes.CDLL(None).madvise
    wait_for_spare_cpu()
    for address in heap_pages():
        wait_for_spare_cpu()
        madvise(ctypes.c_void_p(address), ctypes.c_size_t(PAGE_BYTES), _MADV_COLLAPSE)


def _sleep(delay_s: float) -> None:
    threading.Event().wait(delay_s)  # time.sleep fails under libfaketime 0.9.10


def wait_for_spare_cpu(now_s: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = _sleep) -> None:
    """Block until a short sleep ends on time. Moving a page takes milliseconds, which a throttled node cannot spare."""
    while True:
        began_s = now_s()
        sleep(PACE_S)
        if now_s() - began_s <= PACE_S + LATE_S_MAX:
            return
        sleep(RETRY_S)


def _is_enabled(root: Path) -> bool:
    """Return whether the operator allows huge pages, and compaction for them. MADV_COLLAPSE ignores both settings."""
    settings = root / "sys/kernel/mm/transparent_hugepage"
    modes = (settings / "enabled").read_text() + (settings / "defrag").read_text()  # it may reclaim and compact
    with suppress(FileNotFoundError):  # older kernels have no setting for each size
        modes += (settings / f"hugepages-{PAGE_BYTES >> 10}kB/enabled").read_text()
    return (
        "[never]" not in modes
        and int((settings / "hpage_pmd_size").read_text()) == PAGE_BYTES
        and b"THP_enabled:\t1" in (root / "proc/self/status").read_bytes()
    )


def _resident_pages(root: Path) -> Iterator[int]:
    for found in re.finditer(_HEAP_MAPPING, (root / "proc/self/smaps").read_text("latin-1")):
        start, end = int(found[1], 16), int(found[2], 16)
        if int(found[3]) << 10 >= RESIDENT_FRACTION * (end - start):
            yield from range(start + -start % PAGE_BYTES, end - PAGE_BYTES + 1, PAGE_BYTES)

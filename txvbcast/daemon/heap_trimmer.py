"""Return the memory of deleted data to the system.

Of its own accord, glibc shrinks its heap only from the top, so one small object there keeps all freed values resident.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

POLL_INTERVAL_S: Final = 5.0
#: The data must stay small for this many polls, because a node keeps compacted values for up to 20 s.
SMALL_POLLS: Final = 6
#: A smaller deletion is not worth a trim.
DELETED_BYTES_MIN: Final = 16 << 20
#: A trim blocks every allocation on all nodes, for up to 0.5 s per GiB if the deleted values lay between live ones. It
#: is therefore limited to this many bytes per second of the heartbeat timeout, which takes half of it at most.
BYTES_PER_TIMEOUT_S: Final = 1 << 30


def trim_heap() -> None:
    """Release all free pages of the C library's heap. Only glibc has this function."""
    with suppress(ImportError, AttributeError):
        import ctypes

        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


class HeapTrimmer:
    """Trims the heap once the replicated data has shrunk to half of its peak."""

    def __init__(self, trim: Callable[[], None] = trim_heap) -> None:
        self._trim = trim
        self._peak_bytes = 0  # since the last trim
        self._small_polls = 0

    def poll(self, data_bytes: int, timeout_s: float, is_short_of_cpu: Callable[[], bool]) -> None:
        """Record the current size of the data, and trim if that is due and is quick enough for a heartbeat timeout.

        :param is_short_of_cpu: called when a trim is due. The trim waits while it returns True.
        """
        self._peak_bytes = max(self._peak_bytes, data_bytes)
        is_due = max(data_bytes, DELETED_BYTES_MIN) <= self._peak_bytes - data_bytes <= BYTES_PER_TIMEOUT_S * timeout_s
        self._small_polls = self._small_polls + 1 if is_due else 0
        if self._small_polls >= SMALL_POLLS and not is_short_of_cpu():
            self._peak_bytes, self._small_polls = data_bytes, 0
            self._trim()

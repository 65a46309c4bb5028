"""Threads and wake-ups that an exception from outside, such as Ctrl-C, cannot damage.

``threading.Event``, ``Condition`` and ``Thread.start`` are written in Python, and such an exception can leave their
locks held. Each step here is one call of a primitive. The primitives are looked up at each use, because gevent or
eventlet may replace them at any time.
"""

import _thread
import threading
from collections.abc import Callable
from contextlib import suppress


class ThreadWakeup:
    """A notification for one thread that waits for a condition. It is kept if that thread is not waiting yet."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def wait(self, timeout_s: float | None) -> None:
        """Wait for :meth:`notify`, for at most ``timeout_s``."""
        self._lock.acquire(True, -1 if timeout_s is None else max(0.0, timeout_s))

    def notify(self) -> None:
        """Wake the waiting thread."""
        if self._lock.locked():
            with suppress(RuntimeError):  # another thread has just released it
                self._lock.release()


def start_daemon(function: Callable[..., object], *args: object) -> None:
    """Call ``function`` in a new thread, which does not delay the program's exit."""
    _thread.start_new_thread(function, args)

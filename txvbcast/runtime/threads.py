"""Thread helpers that keep the main thread responsive to signals."""

from __future__ import annotations

import signal
import threading
import time
from typing import Final

#: The longest time for which :func:`wait_interruptibly` delays a signal handler.
_SIGNAL_DELAY_S: Final = 0.2


def start_thread(thread: threading.Thread) -> None:
    """Start ``thread`` with SIGTERM blocked.

    The kernel delivers a signal to any thread that does not block it.  The daemon blocks SIGTERM in the main thread
    while the reactor replaces its signal handlers, which postpones the signal only if every other thread blocks it too.
    Child processes inherit the mask, so a thread that spawns one must reset it there, as libvirt does.
    """
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def wait_interruptibly(event: threading.Event, timeout_s: float | None) -> None:
    """Wait for ``event`` in the main thread, for at most ``timeout_s`` unless that is None.

    ``Event.wait`` is not woken by a signal that arrives just before it blocks, or that the kernel delivers to another
    thread. The handler would then not run until the wait ends.
    """
    until_s = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
    while not event.is_set() and (left_s := until_s - time.monotonic()) > 0:
        event.wait(min(left_s, _SIGNAL_DELAY_S))

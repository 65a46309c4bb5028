"""Thread helpers that keep the main thread responsive to signals."""

from __future__ import annotations

import signal
import threading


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

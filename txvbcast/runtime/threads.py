"""Start threads that delay neither signals nor the exit of the process."""

import signal
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from concurrent.futures import Future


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


def call_in_thread[Result](call: Callable[[], Result], name: str | None = None) -> Future[Result]:
    """Run ``call`` in a daemon thread of its own, and return the future of its result, which cannot be cancelled.

    A call that hangs in a pool would delay the other calls, and the exit of the process.

    :raises RuntimeError: if the process has reached its limit on threads.
    """
    from concurrent.futures import Future  # imported late: it loads logging, which most commands do not need

    outcome: Future[Result] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(call())
        except BaseException as error:  # noqa: BLE001 - the future passes it on
            outcome.set_exception(error)

    start_thread(threading.Thread(target=run, name=name, daemon=True))
    return outcome

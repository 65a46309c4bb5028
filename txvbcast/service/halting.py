"""Make a process fail when its node halts, even under twistd, which always exits with 0."""

import atexit
import contextlib
import os
import sys
from typing import Any

from twisted.internet.error import ReactorNotRunning


def exit_on_halt(error: BaseException) -> None:
    """Stop the global reactor, and exit with status 1 once the services have stopped.

    A :class:`txvbcast.Service` without ``on_halt`` does this. Pass this function to a
    :class:`txvbcast.client.LeaderService`, or call it from your own ``on_halt``. The service has already logged the
    error. The ``atexit`` handlers that were registered before the halt do not run.
    """
    from twisted.internet import reactor  # not at the top: twistd chooses the reactor first

    exit_with_failure(reactor)


def exit_with_failure(reactor: Any, status: int = 1) -> None:
    """Stop the reactor, even if it has not started yet, and make the process exit with ``status``.

    The caller must have logged the reason.
    """
    atexit.register(_exit, status)  # twistd flushes its log before atexit handlers run
    reactor.callWhenRunning(stop, reactor)


def _exit(status: int) -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):  # it may be None, broken or closed
            stream.flush()
    os._exit(status)


def stop(reactor: Any) -> None:
    """Stop the reactor, unless it is already stopping."""
    with contextlib.suppress(ReactorNotRunning):
        reactor.stop()

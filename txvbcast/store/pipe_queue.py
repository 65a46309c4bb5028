"""A queue between threads that wakes its receiver through a pipe.

The sender releases the GIL while it writes to the pipe. With a lock-based queue, the receiver would wake up only to
wait for the GIL.
"""

import os
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from twisted.logger import Logger

log = Logger()


_READ_BYTES: Final = 256


class PipeQueue[T]:
    """A queue with any number of sending threads and one receiver.

    It is unbounded, so callers must limit its length.
    """

    def __init__(self) -> None:
        self._waiting: deque[T] = deque()
        self._out, self._in = os.pipe()
        os.set_blocking(self._in, False)

    def put(self, item: T) -> None:
        """Append ``item`` to the queue without blocking."""
        self._waiting.append(item)
        try:
            os.write(self._in, b"\0")
        except BlockingIOError:
            return  # there is enough in the pipe to wake the receiver

    def take(self) -> list[T]:
        """Block until woken, then return all queued items. The list is empty if an earlier call already took them."""
        os.read(self._out, _READ_BYTES)
        taken = []
        while self._waiting:
            taken.append(self._waiting.popleft())
        return taken

    def close(self) -> None:
        """Close the pipe. The queue must not be used afterwards."""
        os.close(self._in)
        os.close(self._out)


class ReactorPipeQueue(PipeQueue[Callable[[], object]]):
    """A queue through which other threads schedule calls in the reactor thread. The calls run in order.

    :param reactor: an ``IReactorFDSet`` provider.
    """

    def __init__(self, reactor: Any) -> None:
        super().__init__()
        self._reactor = reactor
        reactor.addReader(self)

    def close(self) -> None:
        """Remove the queue from the reactor, and close the pipe."""
        self._reactor.removeReader(self)
        super().close()

    def fileno(self) -> int:
        """Return the read end of the pipe, for the reactor to poll."""
        return self._out

    def doRead(self) -> None:
        """Run the queued calls. The reactor calls this when the pipe is readable."""
        for call in self.take():
            try:
                call()
            except Exception:  # noqa: BLE001 - the reactor would otherwise stop polling the pipe
                log.failure("unexpected error in the callback of a disk operation")

    def logPrefix(self) -> str:
        """Return the prefix for Twisted's log messages."""
        return "-"

    def connectionLost(self, reason: object) -> None:
        """Ignore the reactor's shutdown."""

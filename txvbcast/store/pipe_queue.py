"""What one thread hands to another, through a pipe.

The sender lets go of the interpreter while it wakes the receiver.  With a lock, as in a queue, the receiver wakes only
to wait for the interpreter.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from twisted.logger import Logger

log = Logger()

T = TypeVar("T")

_READ_BYTES: Final = 256


class PipeQueue(Generic[T]):
    """Any thread puts in, one takes out.  Its users bound what waits."""

    def __init__(self) -> None:
        self._waiting: deque[T] = deque()
        self._out, self._in = os.pipe()
        os.set_blocking(self._in, False)

    def put(self, thing: T) -> None:
        """Behind all that were put in before; this never waits."""
        self._waiting.append(thing)
        try:
            os.write(self._in, b"\0")
        except BlockingIOError:
            return  # there is enough in the pipe to wake the receiver

    def take(self) -> list[T]:
        """Wait until something is put in; all that waits, which may have been taken already."""
        os.read(self._out, _READ_BYTES)
        taken = []
        while self._waiting:
            taken.append(self._waiting.popleft())
        return taken

    def close(self) -> None:
        """Nothing more is put in."""
        os.close(self._in)
        os.close(self._out)


class ReactorPipeQueue(PipeQueue[Callable[[], object]]):
    """Calls that the reactor makes in their order, in the turn in which it reads its sockets.

    :param reactor: provides IReactorFDSet.
    """

    def __init__(self, reactor: Any) -> None:
        super().__init__()
        self._reactor = reactor
        reactor.addReader(self)

    def close(self) -> None:
        """Nothing more is put in."""
        self._reactor.removeReader(self)
        super().close()

    def fileno(self) -> int:
        """Twisted's: what to look at."""
        return self._out

    def doRead(self) -> None:
        """Twisted's: something was put in."""
        for call in self.take():
            try:
                call()
            except Exception:  # noqa: BLE001 - or the reactor would look here no more
                log.failure("what the disk has answered could not be taken in")

    def logPrefix(self) -> str:
        """Twisted's: for its log."""
        return "-"

    def connectionLost(self, reason: object) -> None:
        """Twisted's: the reactor stops, and calls nothing more."""

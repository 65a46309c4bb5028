"""Start a client's call only after the input that was waiting behind its request has been read.

After a pause, a socket can hold both a request and its cancellation: a stream reset, or the end of the connection. The
client may since have written a newer value through another node, which the abandoned call would overwrite. The rule
applies at all times, because a node whose clock was stopped does not know of its pause.
"""

import fcntl
import math
import socket
import struct
import termios
from collections import deque
from collections.abc import Callable
from typing import Any, override

from twisted.internet import tcp

#: A function that runs its argument once a connection's waiting input has been read.
AfterInput = Callable[[Callable[[], None]], None]


def at_once(call: Callable[[], None]) -> None:
    """Run ``call``. This is the :data:`AfterInput` of a transport that cannot look ahead."""
    call()


def after_input_of(transport: Any) -> AfterInput:
    """Return the :data:`AfterInput` of a transport. TLS passes on that of its TCP connection."""
    return getattr(transport, "after_input", at_once)


class LookaheadConnection(tcp.Server):
    """A client's TCP connection that can hold calls back. The size of its receive buffer limits their number.

    :ivar is_reading: whether the protocol wants data.
    """

    is_reading = False

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._reads = 0
        self._new: list[Callable[[], None]] | None = None  # set during a read
        self._held: deque[tuple[int, list[Callable[[], None]]]] = deque()  # by the read after which they are due
        super().__init__(*arguments, **options)

    def after_input(self, call: Callable[[], None]) -> None:
        """Run ``call`` once the input that is waiting has been read, unless that input ends the connection.

        Input that arrives after the current read does not delay the call, so a busy client cannot starve itself.
        """
        if self._new is None:
            call()
        else:
            self._new.append(call)

    @override
    def doRead(self) -> Any:
        new = self._new = []
        try:
            end = super().doRead()
        finally:
            self._new = None
        self._reads += 1
        if (new or self._held) and end is None and not self.disconnecting:
            self._run_due(new)
        return end

    def _run_due(self, new: list[Callable[[], None]]) -> None:
        # A protocol that has paused the connection may be waiting for these very calls.
        waiting_bytes = self._waiting_bytes() if self.is_reading else 0
        if waiting_bytes is None:
            return
        if new:
            self._held.append((self._reads + math.ceil(waiting_bytes / self.bufferSize), new))
        while self._held and (not waiting_bytes or self._held[0][0] <= self._reads):
            for call in self._held.popleft()[1]:
                call()

    def _waiting_bytes(self) -> int | None:
        """Return the number of unread bytes, or None if the next read will find the end of the connection."""
        try:
            if not self.socket.recv(1, socket.MSG_PEEK):
                return None
        except BlockingIOError:
            return 0
        except OSError:
            return None
        return int(struct.unpack("i", fcntl.ioctl(self.socket, termios.FIONREAD, bytes(4)))[0])

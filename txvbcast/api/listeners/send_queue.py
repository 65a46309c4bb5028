"""Send a stream's large messages in pieces, from bytes that all streams with the same message share.

A transport copies what it is given. A stream whose client has stopped reading therefore gives it only one piece, and
keeps a reference to the rest, which the response budget counts once.
"""

from collections import deque
from collections.abc import Callable, Iterable

from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget, Share


def needs_pieces(size_bytes: int) -> bool:
    """Return whether a message of this size is too large to pass to the transport at once."""
    return size_bytes > SMALL_BYTES


def take_piece(parts: deque[bytes | memoryview], size_bytes: int) -> bytes:
    """Remove and return the first ``size_bytes`` of ``parts``."""
    piece = []
    while parts and size_bytes:
        part = memoryview(parts.popleft())
        if len(part) > size_bytes:
            parts.appendleft(part[size_bytes:])
        piece.append(part[:size_bytes])
        size_bytes -= len(piece[-1])
    return b"".join(piece)


class SendQueue:
    """The messages of one stream that wait for room in its transport. The caller adds no events while any wait.

    :param write: passes a piece of one message to the transport. It also receives the size of that message's rest.
    :param is_full: returns whether the transport is full. Call :meth:`flush` when it has drained.
    :param abort: ends the stream, because its client does not read it.
    :param unsent_bytes: returns the size of the transport's buffer, if the transport reveals it.
    """

    def __init__(
        self,
        budget: ResponseBudget,
        write: Callable[[bytes, int], object],
        is_full: Callable[[], bool],
        abort: Callable[[], None],
        unsent_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._budget = budget
        self._write = write
        self._is_full = is_full
        self._unsent_bytes = unsent_bytes
        self._share = Share(abort, poll=self._poll)
        self._messages: deque[deque[bytes | memoryview]] = deque()
        self._last_bytes = 0
        self._is_writing = False

    @property
    def is_busy(self) -> bool:
        """Whether a message is not completely written."""
        return bool(self._messages)

    def must_queue(self, size_bytes: int) -> bool:
        """Return whether a message of this size has to pass through the queue."""
        return needs_pieces(size_bytes) or bool(self._messages)

    def send(self, data: bytes) -> None:
        """Send a message that needs no framing."""
        if self.must_queue(len(data)):
            self.add(self.shared([data]))
            self.flush()
        else:
            self._write(data, 0)

    def shared(self, chunks: Iterable[bytes]) -> list[bytes]:
        """Charge a message's chunks to the budget until the queue is empty, and return their shared copies."""
        return [self._budget.hold_shared(self._share, chunk) for chunk in chunks]

    def add(self, parts: Iterable[bytes | memoryview]) -> None:
        """Queue a message that consists of :meth:`shared` chunks and their framing, for the next :meth:`flush`."""
        self._messages.append(deque(parts))

    def flush(self) -> None:
        """Write pieces until the transport is full."""
        if self._is_writing or not self._messages:  # a transport may report that it has drained during a write
            return
        self._is_writing = True
        try:
            while self._messages and not self._is_full():
                piece = take_piece(self._messages[0], SMALL_BYTES)
                left_bytes = sum(map(len, self._messages[0]))
                if not left_bytes:
                    self._messages.popleft()
                self._write(piece, left_bytes)
                self._share.has_progressed, self._last_bytes = True, self._unsent_bytes()
        finally:
            self._is_writing = False
        if not self._messages:
            self.clear()

    def clear(self) -> None:
        """Discard the waiting messages, and free their memory."""
        self._messages.clear()
        if self._share.copies:
            self._budget.release(self._share)

    def _poll(self) -> None:
        before, self._last_bytes = self._last_bytes, self._unsent_bytes()
        if self._last_bytes < before:
            self._share.has_progressed = True

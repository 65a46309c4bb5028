"""Limit the total memory that a node spends on large responses.

The native, HTTP and etcd ports share one budget. A large response waits for room before it is encoded, and is charged
until its client has read it. If its size is not known in advance, it is charged chunk by chunk. When the budget is used
up, only the oldest response continues, so that partial responses cannot block each other, and even that one waits while
unread responses fill the budget. The responses therefore take at most twice the budget, plus the largest one, plus one
chunk for each waiting call. Equal bytes that several subscribers have yet to read are kept and charged once.

The results of native submissions do not wait. Neither do ``GET /v1/kv`` and ``GET /v1/kv/KEY``, which the node sends
directly from the store as fast as the client reads, nor an etcd Range, Put or DeleteRange response that holds only one
large value.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.logger import Logger

from txvbcast.runtime.callbacks import WakeLoop
from txvbcast.runtime.clock import Clock, Timer

log = Logger()

BUDGET_BYTES: Final = 64 << 20
#: A response of at most this size never waits for memory.
SMALL_BYTES: Final = 1 << 17
#: How long a client may leave its response unread while other responses are waiting for memory.
STALL_S: Final = 15.0
#: The interval between checks for stalled responses.
CHECK_S: Final = 1.0


@attrs.define(eq=False)
class _Copy:
    """The only copy of some unsent bytes, and the number of references that responses have to it."""

    data: bytes
    references: int = 0


@attrs.define(eq=False)
class Share:
    """The memory that one response holds.

    :ivar abort: ends the response, because its client does not read it.
    :ivar has_progressed: set when the client reads a part of the response, and cleared by the check for stalls.
    :ivar progressed_s: when that check last found progress.
    :ivar poll: called before that check, for a response whose progress is not reported as it happens.
    :ivar copies: the bytes that it holds together with other responses, in addition to ``size_bytes``.
    """

    abort: Callable[[], None]
    size_bytes: int = 0
    has_progressed: bool = True
    progressed_s: float = 0.0
    poll: Callable[[], None] | None = None
    copies: list[_Copy] = attrs.field(factory=list)


class ResponseBudget:
    """The memory budget that the large responses of all connections share."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._building: dict[Share, None] = {}  # oldest first
        self._sending: dict[Share, None] = {}
        self._waiting: dict[Share, Deferred[None]] = {}
        self._copies: dict[bytes, _Copy] = {}
        self._sending_bytes = 0
        self._next_check: Timer | None = None
        self._waking = WakeLoop()
        self.used_bytes = 0

    @property
    def is_used_up(self) -> bool:
        """Whether a new large response may have to wait."""
        return self.used_bytes >= BUDGET_BYTES

    def admit(self, share: Share) -> Deferred[None]:
        """Return a Deferred that fires when a response may build its next chunk."""
        self._building.setdefault(share)
        if self._has_room(share):
            return succeed(None)
        admitted = self._waiting[share] = Deferred()
        self._watch()
        return admitted

    def charge(self, share: Share, size_bytes: int) -> None:
        """Record that a response has grown."""
        share.size_bytes += size_bytes
        self.used_bytes += size_bytes

    def hold(self, share: Share, added_bytes: int = 0) -> None:
        """Record that a response is complete, and only waits for its client.

        :param added_bytes: how much the response has grown since it was last charged.
        """
        self.charge(share, added_bytes)
        if share in self._sending:
            self._sending_bytes += added_bytes
            return
        self._sending[share] = None
        self._sending_bytes += share.size_bytes
        if share in self._building:
            del self._building[share]
            self._wake()

    def hold_shared(self, share: Share, data: bytes) -> bytes:
        """Like :meth:`hold`, for bytes that other responses may hold too. Return the copy to keep instead of them."""
        copy = self._copies.setdefault(data, _Copy(data))
        if not copy.references:
            self.used_bytes += len(data)
            self._sending_bytes += len(data)
        copy.references += 1
        share.copies.append(copy)
        self.hold(share)
        return copy.data

    def release(self, share: Share) -> None:
        """Free the memory of a response that was sent or abandoned. A repeated call has no effect."""
        self._building.pop(share, None)
        self._waiting.pop(share, None)
        if share in self._sending:
            del self._sending[share]
            self._sending_bytes -= share.size_bytes
        self.used_bytes -= share.size_bytes
        share.size_bytes = 0
        while share.copies:
            copy = share.copies.pop()
            copy.references -= 1
            if not copy.references:
                del self._copies[copy.data]
                self.used_bytes -= len(copy.data)
                self._sending_bytes -= len(copy.data)
        self._wake()

    def _has_room(self, share: Share) -> bool:
        is_oldest = share is next(iter(self._building))
        return (self._sending_bytes if is_oldest else self.used_bytes) < BUDGET_BYTES

    def _admissions(self) -> Iterator[Callable[[], None]]:
        while (share := next(filter(self._has_room, self._waiting), None)) is not None:
            yield partial(self._waiting.pop(share).callback, None)

    def _wake(self) -> None:
        self._waking.run(self._admissions())
        if not self._waiting and self._next_check is not None:
            self._next_check.cancel()
            self._next_check = None

    def _watch(self) -> None:
        if self._waiting and self._next_check is None:
            for share in self._sending:
                if share.has_progressed:
                    share.has_progressed, share.progressed_s = False, self._clock.seconds()
            self._next_check = self._clock.callLater(CHECK_S, self._abort_stalled)

    def _abort_stalled(self) -> None:
        self._next_check = None
        for share in self._sending:
            if share.poll is not None:
                share.poll()
        since_s = self._clock.seconds() - STALL_S
        for share in [share for share in self._sending if not share.has_progressed and share.progressed_s <= since_s]:
            if self._waiting and share in self._sending:
                with log.failuresHandled("unexpected error while aborting a stalled response"):
                    share.abort()
                self.release(share)
        self._watch()

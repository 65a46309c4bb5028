"""What the transport of the etcd interface and its services agree on: calls, streams, and how they fail."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import Any, Protocol

import attrs

from txvbcast.api.listeners.caller import CallInfo
from txvbcast.security.requirements import Requirement


class Code(IntEnum):
    """gRPC's status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class CallError(Exception):
    """A call has failed: the client gets exactly this code and these words."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


def invalid(words: str) -> CallError:
    """Something in a request cannot be, as etcd says it."""
    return CallError(Code.INVALID_ARGUMENT, f"etcdserver: {words}")


@attrs.frozen
class ChunkedResponse:
    """A large answer, which is made and encoded a part at a time while the node does its other work.

    :ivar parts: messages that are the answer when they are merged.  The last has all but a list; the others have
        nothing but some of that, or nothing at all.
    :ivar clock: provides IReactorTime.
    """

    parts: Iterator[Any]
    clock: Any


#: Answers one request: takes the message and the caller, returns the answer (a message, or a
#: :class:`ChunkedResponse`), a
#: Deferred of it, or (``async def``) a coroutine.  Raises :class:`CallError`.  When the client gives up or its deadline
#: passes, the Deferred is cancelled.
UnaryHandler = Callable[[Any, CallInfo], Any]


class CallStream(Protocol):
    """A call whose messages come and go as they please; the transport gives it to a :data:`StreamHandler`."""

    @property
    def caller(self) -> CallInfo:
        """Who calls."""

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread: keep further messages back until :meth:`StreamReceiver.ready`."""

    def send(self, message: Any, /) -> None:
        """Send a message as it is now.  Nothing happens once the stream is over."""

    def end(self, error: CallError | None = None, /) -> None:
        """End the stream behind all that was sent: well, or with an error.  Calls :meth:`StreamReceiver.lost`."""


class StreamReceiver(Protocol):
    """The service's side of a stream."""

    def received(self, message: Any, /) -> None:
        """The client has sent a message.  A :class:`CallError` raised here ends the stream."""

    def half_closed(self) -> None:
        """The client sends no more, and may still listen."""

    def ready(self) -> None:
        """The stream, which was full, takes more again."""

    def lost(self) -> None:
        """The stream is over, whoever ended it.  Called once, and last."""


#: Opens a stream; what it returns hears of all that follows.  Raises :class:`CallError` to refuse.
StreamHandler = Callable[[CallStream], StreamReceiver]


@attrs.frozen
class Method:
    """One call that is served, with either ``call`` or ``open``.

    :ivar path: as in gRPC, ``/etcdserverpb.KV/Range``.
    :ivar request: its class of messages; ``response`` likewise.
    :ivar json_path: where JSON is answered, ``/v3/kv/range``; empty: nowhere.
    :ivar need: what a caller has to be allowed.
    """

    path: str
    request: Any
    response: Any
    json_path: str
    need: Requirement
    call: UnaryHandler | None = None
    open: StreamHandler | None = None

"""The contract between the gRPC transport and its services: methods, streams and errors."""

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from time import monotonic
from typing import Any, Final, Protocol

import attrs

from txvbcast.api.listeners.caller import CallInfo
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.runtime.histogram import Histogram
from txvbcast.runtime.text import abridged
from txvbcast.security.requirements import Requirement
from txvbcast.wire.kv_operations import OPERATIONS_MAX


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


class CallStatus:
    """The status code and message that the client of a failed call receives.

    Constants are statuses instead of exceptions. Each ``raise`` of a shared exception would extend its traceback, and
    so keep every rejected request in memory.
    """

    def __init__(self, code: Code, message: str) -> None:
        self.code = code
        self.message = abridged(message)

    def error(self) -> CallError:
        """Return a new exception with this status."""
        return CallError(self.code, self.message)


class CallError(CallStatus, Exception):
    """The exception with which a service fails one call."""

    def __str__(self) -> str:
        return self.message


def invalid(message: str) -> CallStatus:
    """Return an INVALID_ARGUMENT status with etcd's ``etcdserver:`` prefix."""
    return CallStatus(Code.INVALID_ARGUMENT, f"etcdserver: {message}")


#: The maximum number of list items in a request, at all depths together, because a request is converted in one step. It
#: admits every transaction that etcd accepts with one level of nesting.
ITEMS_MAX: Final = 25_000
TOO_MANY_OPERATIONS: Final = invalid("too many operations in txn request")


@attrs.frozen
class ChunkedResponse:
    """A large response that is built and encoded in chunks, so that the node can do other work in between.

    :ivar chunks: messages that form the response when merged. Every chunk but the last is empty or holds only items of
        one repeated field. The last chunk holds all other fields. If that chunk is built in steps, each step yields
        the number of bytes that it added instead of a message.
    :ivar clock: an IReactorTime provider.
    :ivar budget: the memory budget that the encoded chunks are charged to.
    """

    chunks: Iterator[Any]
    clock: Any
    budget: ResponseBudget


#: The handler of a unary method. It takes the request and the caller, and returns the response (a message or a
#: :class:`ChunkedResponse`), directly or through a Deferred or coroutine. It reports failure by raising
#: :class:`CallError`. The Deferred is cancelled if the client cancels the call or its deadline passes. For a method
#: without a JSON path, the Deferred may also fire with a :class:`~.streamed.StreamedResponse`.
UnaryHandler = Callable[[Any, CallInfo], Any]


class CallStream(Protocol):
    """The transport's side of a streaming call, which is passed to a :data:`StreamHandler`.

    :ivar on_drain: called once if the client has to move to another node. A service whose stream never ends by itself
        sets it, and ends the stream with an error that makes clients resume elsewhere. Other streams may finish.
    """

    on_drain: Callable[[], None] | None

    @property
    def caller(self) -> CallInfo:
        """The caller's identity, address and metadata."""

    @property
    def is_full(self) -> bool:
        """Whether the send buffer is full. If so, stop sending until :meth:`StreamReceiver.ready` is called."""

    @property
    def is_json(self) -> bool:
        """Whether messages are encoded as JSON, and not as protobuf."""

    @property
    def encoding(self) -> object:
        """A value that is equal for streams that can share the results of :meth:`encode`."""

    def charge_to(self, budget: ResponseBudget, /) -> None:
        """Send large messages in pieces, and charge them to ``budget`` meanwhile."""

    def encode(self, chunk: Any, /) -> bytes:
        """Encode a message that holds only items of one repeated field, for :meth:`send`."""

    def send(self, message: Any, chunks: Sequence[bytes] = (), /) -> None:
        """Serialize a message immediately and send it. Do nothing if the stream has ended.

        :param chunks: the encoded items of a repeated field that ``message`` omits.
        """

    def end(self, error: CallStatus | None = None, /) -> None:
        """End the stream with status OK or ``error``, after any pending messages. Calls :meth:`StreamReceiver.lost`."""


class StreamReceiver(Protocol):
    """The service's side of a streaming call."""

    def received(self, message: Any, /) -> None:
        """Handle a message from the client. Raising :class:`CallError` ends the stream."""

    def half_closed(self) -> None:
        """Handle the end of the client's messages. The client may still be reading responses."""

    def ready(self) -> None:
        """Resume sending, because the send buffer has drained."""

    def lost(self) -> None:
        """Clean up after either side has ended the stream. This is called exactly once, and no other call follows."""


#: The handler of a streaming method. It returns the receiver for the stream's events, or raises :class:`CallError` to
#: reject the call.
StreamHandler = Callable[[CallStream], StreamReceiver]


_DURATION_BOUNDS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


@attrs.define
class CallStats:
    """The counters of one method's calls.

    :ivar handled: the number of finished calls, by status.
    :ivar received_bytes: the total size of the request messages, over gRPC only.
    :ivar sent_bytes: the total size of the response messages, over gRPC only.
    """

    started: int = 0
    handled: dict[Code, int] = attrs.field(factory=lambda: {Code.OK: 0})
    durations: Histogram = attrs.field(factory=lambda: Histogram(_DURATION_BOUNDS_S))
    received_bytes: int = 0
    sent_bytes: int = 0

    def start(self) -> float:
        """Count a new call, and return the time to pass to :meth:`finish`."""
        self.started += 1
        return monotonic()

    def finish(self, code: Code, started_s: float) -> None:
        """Count a finished call."""
        self.handled[code] = self.handled.get(code, 0) + 1
        self.durations.observe(monotonic() - started_s)


@attrs.frozen
class Method:
    """A gRPC method and its handler: ``call`` if it is unary, or ``open`` if it is streaming.

    :ivar path: the gRPC path, such as ``/etcdserverpb.KV/Range``.
    :ivar request: the request message class.
    :ivar response: the response message class.
    :ivar json_path: the JSON gateway path, such as ``/v3/kv/range``, or empty if there is none.
    :ivar requirement: the permission that the caller needs.
    :ivar txn_ops_max: the maximum length of a list, if the request is a transaction.
    """

    path: str
    request: Any
    response: Any
    json_path: str
    requirement: Requirement
    call: UnaryHandler | None = None
    open: StreamHandler | None = None
    stats: CallStats = attrs.field(factory=CallStats, eq=False, repr=False, kw_only=True)
    txn_ops_max: int = attrs.field(default=OPERATIONS_MAX, kw_only=True)


#: Admits a call to a method on one connection, or raises :class:`CallError` because the port is at its limit.
Admit = Callable[[Method], None]

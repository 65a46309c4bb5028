"""Calls in progress, whatever brought them: what a service does reaches the client, and the other way round."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.api.grpc.calls import CallError, ChunkedResponse, Code, Method
from txvbcast.api.listeners.caller import CallInfo

log = Logger()

#: Ends what the node no longer serves, because it stops.
STOPPED: Final = CallError(Code.UNAVAILABLE, "etcdserver: server stopped")

#: Ends what took longer than its client wanted to wait.
LATE: Final = CallError(Code.DEADLINE_EXCEEDED, "context deadline exceeded")


class Responder(Protocol):
    """Takes the answer to a unary call, which is one of these."""

    def encode(self, message: Any, /) -> bytes:
        """A message, or a part of one, as it travels."""

    def answer(self, parts: Sequence[bytes], /) -> None:
        """The answer is there, in parts that :class:`~.calls.ChunkedResponse` describes."""

    def fail(self, error: CallError, /) -> None:
        """There is none."""


class StreamSink(Protocol):
    """Takes what a service says on a stream."""

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""

    def send(self, message: Any, /) -> None:
        """Send a message."""

    def end(self, error: CallError | None, /) -> None:
        """End the stream."""


def as_call_error(method: Method, error: BaseException) -> CallError:
    """What a client hears of ``error``.  The log hears of one that is no :class:`CallError`."""
    if isinstance(error, CallError):
        return error
    if isinstance(error, CancelledError):
        return CallError(Code.CANCELLED, "context canceled")
    log.failure("answering {path} failed", Failure(error), path=method.path)
    return CallError(Code.INTERNAL, "the node failed to answer; the reason is in its log")


async def _answer_by_parts(spread: ChunkedResponse, to: Responder) -> None:
    parts = []
    for part in spread.parts:
        parts.append(to.encode(part))
        await deferLater(spread.clock, 0.0)
    to.answer(parts)


def perform(method: Method, request: Any, caller: CallInfo, to: Responder) -> Deferred[Any] | None:
    """Have the service answer ``request``.

    :return: the answer that is still to come: to be cancelled when nobody waits for it any more.
    """
    assert method.call is not None

    def answer(answer: Any) -> Deferred[None] | None:
        if answer.__class__ is ChunkedResponse:
            return Deferred.fromCoroutine(_answer_by_parts(answer, to))
        to.answer((to.encode(answer),))
        return None

    def failed(failure: Failure) -> None:
        assert failure.value is not None
        to.fail(as_call_error(method, failure.value))

    try:
        result = method.call(request, caller)
        if result.__class__ is method.response:
            to.answer((to.encode(result),))
            return None
        if result.__class__ is ChunkedResponse:
            result = succeed(result)
        coming: Deferred[Any] = result if isinstance(result, Deferred) else Deferred.fromCoroutine(result)
    except Exception as error:  # noqa: BLE001
        to.fail(as_call_error(method, error))
        return None
    coming.addCallback(answer)
    coming.addErrback(failed)
    return coming


class ServedStream:
    """A stream between a service and ``sink``: provides :class:`txvbcast.api.grpc.calls.CallStream`."""

    __slots__ = ("_is_over", "_method", "_receiver", "_sink", "_was_full", "caller")

    def __init__(self, method: Method, caller: CallInfo, sink: StreamSink) -> None:
        self.caller = caller
        self._method = method
        self._sink = sink
        self._receiver: Any = None  # a StreamReceiver, once the service has opened the stream
        self._is_over = False
        self._was_full = False  # the service has seen a full stream and waits for ready()

    # --- for the service ---

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""
        is_full = self._sink.is_full
        self._was_full |= is_full
        return is_full

    def send(self, message: Any) -> None:
        """Send a message, unless the stream is over."""
        if not self._is_over:
            self._sink.send(message)

    def end(self, error: CallError | None = None) -> None:
        """End the stream behind all that was sent."""
        if not self._is_over:
            self._sink.end(error)
            self.lost()

    # --- for the transport ---

    def open(self) -> None:
        """Tell the service of the stream."""
        assert self._method.open is not None
        try:
            self._receiver = self._method.open(self)
        except Exception as error:  # noqa: BLE001
            self.end(as_call_error(self._method, error))
            return
        if self._is_over:  # it was ended right away
            self._tell(self._receiver.lost)

    def received(self, message: Any) -> None:
        """The client has sent a message."""
        if not self._is_over:
            self._tell(self._receiver.received, message)

    def half_closed(self) -> None:
        """The client sends no more."""
        if not self._is_over:
            self._tell(self._receiver.half_closed)

    def ready(self) -> None:
        """All that was sent has left."""
        if self._was_full and not self._is_over:
            self._was_full = False
            self._tell(self._receiver.ready)

    def lost(self) -> None:
        """Nothing can be sent any more."""
        if self._is_over:
            return
        self._is_over = True
        if self._receiver is not None:
            self._tell(self._receiver.lost)

    def _tell(self, call: Callable[..., None], *args: Any) -> None:
        """Tell the service something; if it fails, the stream ends with that."""
        try:
            call(*args)
        except Exception as error:  # noqa: BLE001
            self.end(as_call_error(self._method, error))

"""gRPC on a stream of HTTP/2: calls with one request and one answer, and streams of messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NoReturn
from urllib.parse import quote

from google.protobuf.message import DecodeError
from twisted.internet.defer import Deferred

from txvbcast.api.grpc.callers import ByToken, identified
from txvbcast.api.grpc.calls import CallError, Code, Method
from txvbcast.api.grpc.deadlines import Deadlines, seconds_of
from txvbcast.api.grpc.dispatch import LATE, STOPPED, ServedStream, perform
from txvbcast.api.grpc.framing import MessageReader, with_prefix
from txvbcast.api.http2.frames import END_HEADERS, END_STREAM, HEADERS, frame
from txvbcast.api.http2.headers import RequestHeaders, block_of
from txvbcast.api.http2.streams import Http2Stream, RequestHandler
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.security.requirements import NOTHING

_HEAD_FIELDS: Final = [(":status", "200"), ("content-type", "application/grpc")]
_HEAD: Final = block_of(_HEAD_FIELDS)
_OK: Final = block_of([("grpc-status", "0")])

#: Characters of a status message that need no escape, beside letters, digits and ``_.-~``.
_PLAIN_CHARS: Final = " !\"#$&'()*+,/:;<=>?@[\\]^`{|}"


class GrpcServer:
    """Answers requests whose content type is that of gRPC.

    :param message_bytes_max: of a request.
    """

    def __init__(
        self, methods: Iterable[Method], message_bytes_max: int, deadlines: Deadlines, by_token: ByToken
    ) -> None:
        self._methods = {method.path: method for method in methods}
        self._services = {path.rpartition("/")[0] for path in self._methods}
        self._message_bytes_max = message_bytes_max
        self._deadlines = deadlines
        self._by_token = by_token

    def open(self, head: RequestHeaders, stream: Http2Stream) -> RequestHandler:
        """Find out who answers a request."""
        method, caller = self._methods.get(head.path) or self._unknown(head.path), head.caller
        try:
            timeout_s = seconds_of(head.timeout)
        except ValueError:
            method, timeout_s = _refusing(CallError(Code.INTERNAL, f"malformed grpc-timeout: {head.timeout!r}")), None
        try:
            caller = identified(method, caller, self._by_token)
        except CallError as error:
            method = _refusing(error)
        reader = MessageReader(self._message_bytes_max, head.fields.get("grpc-encoding", ""))
        kind = StreamCall if method.call is None else UnaryCall
        return kind(method, caller, stream, reader, self._deadlines, timeout_s)

    def _unknown(self, path: str) -> Method:
        """What answers a call that nobody serves, in etcd's words."""
        service, _, name = path.rpartition("/")
        if not service.startswith("/"):
            words = f"malformed method name: {path!r}"
        elif service in self._services:
            words = f"unknown method {name} for service {service[1:]}"
        else:
            words = f"unknown service {service[1:]}"
        return _refusing(CallError(Code.UNIMPLEMENTED, words))


def _refusing(error: CallError) -> Method:
    """A call that fails before any message has come."""

    def refuse(stream: object) -> NoReturn:
        raise error

    return Method("", None, None, "", NOTHING, open=refuse)


def _last(stream: Http2Stream, block: bytes) -> bytes:
    """The frame that ends ``stream`` with that block of fields."""
    return frame(HEADERS, END_HEADERS | END_STREAM, stream.stream_id, block)


def _status(error: CallError) -> list[tuple[str, str]]:
    words = quote(error.message, safe=_PLAIN_CHARS, errors="replace")
    return [("grpc-status", str(int(error.code))), ("grpc-message", words)]


def _parsed(method: Method, message: bytes) -> Any:
    """The request in ``message``.

    :raises CallError: it is none.
    """
    try:
        return method.request.FromString(message)
    except DecodeError as error:
        raise CallError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None


class UnaryCall:
    """A call with one request and one answer: provides :class:`RequestHandler` and :class:`~.serving.Answering`."""

    __slots__ = (
        "_caller", "_coming", "_deadlines", "_is_over", "_message", "_method", "_reader", "_stream", "_timeout_s"
    )  # fmt: skip

    def __init__(
        self,
        method: Method,
        caller: CallInfo,
        stream: Http2Stream,
        reader: MessageReader,
        deadlines: Deadlines,
        timeout_s: float | None,
    ) -> None:
        self._method = method
        self._caller = caller
        self._stream = stream
        self._reader = reader
        self._deadlines = deadlines
        self._timeout_s = timeout_s
        self._message: bytes | None = None  # the request
        self._coming: Deferred[Any] | None = None  # the answer
        self._is_over = False

    # --- the request ---

    def opened(self) -> None:
        """The stream stands: nothing is answered before the request is complete."""

    def received(self, data: bytes, has_ended: bool) -> None:
        """More of the request has come, and perhaps all."""
        try:
            for message in self._reader.read(data):
                self._message = message
        except CallError as error:
            self.fail(error)
            return
        if not has_ended:
            self._stream.want(self._reader.missing_bytes)
        elif self._message is None:
            self.fail(CallError(Code.INTERNAL, "the call has ended without a request"))
        else:
            self._stream.begin_call(self._begin)

    def _begin(self) -> None:
        if self._is_over:  # the client has given up before its turn came
            return
        self._stream.leave_room()
        try:
            request = _parsed(self._method, self._message or b"")
        except CallError as error:
            self.fail(error)
            return
        self._coming = perform(self._method, request, self._caller, self)
        if self._timeout_s is not None and not self._is_over:
            self._deadlines.add(self, self._timeout_s)

    # --- the answer ---

    def encode(self, message: Any) -> bytes:
        """A message, or a part of one, as it travels."""
        data: bytes = message.SerializeToString()
        return data

    def answer(self, parts: Sequence[bytes]) -> None:
        """The service has answered."""
        if self._end():
            self._stream.answer(_HEAD, with_prefix(b"".join(parts)), _last(self._stream, _OK))

    def fail(self, error: CallError) -> None:
        """There is no answer."""
        if self._end():
            self._stream.send(b"", _last(self._stream, block_of(_HEAD_FIELDS + _status(error))))

    def _end(self) -> bool:
        """The call is over; False: it was before."""
        was_over, self._is_over = self._is_over, True
        if self._timeout_s is not None:
            self._deadlines.remove(self)
        return not was_over

    # --- who waits no longer ---

    def ready(self) -> None:
        """All that was sent has left: of no interest here."""

    def lost(self) -> None:
        """The client has given up, or is gone."""
        self._end()
        self._cancel()

    def stop(self) -> None:
        """The node stops."""
        self.fail(STOPPED)
        self._cancel()

    def expire(self) -> None:
        """The client waits no longer."""
        self.fail(LATE)
        self._cancel()

    def _cancel(self) -> None:
        if self._coming is not None:
            self._coming.cancel()


class StreamCall:
    """A call of many messages: provides :class:`RequestHandler` and :class:`~.serving.Sink`."""

    __slots__ = ("_deadlines", "_has_begun", "_is_over", "_method", "_reader", "_served", "_stream", "_timeout_s")

    def __init__(
        self,
        method: Method,
        caller: CallInfo,
        stream: Http2Stream,
        reader: MessageReader,
        deadlines: Deadlines,
        timeout_s: float | None,
    ) -> None:
        self._method = method
        self._stream = stream
        self._reader = reader
        self._deadlines = deadlines
        self._timeout_s = timeout_s
        self._served = ServedStream(method, caller, self)
        self._has_begun = False  # to answer
        self._is_over = False

    # --- the request ---

    def opened(self) -> None:
        """The stream stands: tell the service of it."""
        self._served.open()
        if self._timeout_s is not None and not self._is_over:
            self._deadlines.add(self, self._timeout_s)

    def received(self, data: bytes, has_ended: bool) -> None:
        """More of the request has come, and perhaps all."""
        try:
            for message in self._reader.read(data):
                self._stream.leave_room()
                self._served.received(_parsed(self._method, message))
                if self._is_over:
                    return
        except CallError as error:
            self._served.end(error)
            return
        if has_ended:
            self._served.half_closed()
        else:
            self._go_on()

    def _go_on(self) -> None:
        """Let the client send more, unless it leaves too much unread."""
        if not self._stream.is_full:
            self._stream.want(self._reader.missing_bytes)

    # --- the answer ---

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""
        return self._stream.is_full

    def send(self, message: Any) -> None:
        """Send a message."""
        data = with_prefix(message.SerializeToString())
        self._begin()
        self._stream.send(data)

    def end(self, error: CallError | None) -> None:
        """End the stream."""
        self._is_over = True
        self._deadlines.remove(self)
        if error is None:
            self._begin()
            block = _OK
        else:
            block = block_of(_status(error) if self._has_begun else _HEAD_FIELDS + _status(error))
        self._stream.send(b"", _last(self._stream, block))

    def _begin(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._stream.begin(_HEAD)

    def ready(self) -> None:
        """All that was sent has left."""
        self._served.ready()
        if not self._is_over:
            self._go_on()

    # --- who waits no longer ---

    def lost(self) -> None:
        """The client has given up, or is gone."""
        self._is_over = True
        self._deadlines.remove(self)
        self._served.lost()

    def stop(self) -> None:
        """The node stops."""
        self._served.end(STOPPED)

    def expire(self) -> None:
        """The client waits no longer."""
        self._served.end(LATE)

"""Calls as JSON, and plain documents, whichever HTTP brings them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, Protocol

import attrs
import msgspec
from twisted.internet.defer import Deferred

from txvbcast.api.grpc import json_codec
from txvbcast.api.grpc.callers import TLS_WANTED, ByToken, identified
from txvbcast.api.grpc.calls import CallError, Code, Method
from txvbcast.api.grpc.deadlines import Deadlines, seconds_of
from txvbcast.api.grpc.dispatch import LATE, STOPPED, ServedStream, perform
from txvbcast.api.grpc.framing import too_large
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.api.listeners.http_request import other_site
from txvbcast.security.access import OPEN, WITHOUT_TLS, AuthContext

#: A body may be longer than the message in it, whose bytes are base64 there.
BODY_BYTES_PER_BYTE: Final = 2

#: Where etcd answers too what it answers at the second place.
_ALIASES: Final = (("/v3beta/", "/v3/"), ("/v3/kv/lease/", "/v3/lease/"))

_METADATA: Final = "grpc-metadata-"
_JSON: Final = "application/json"
_TEXT: Final = "text/plain; charset=utf-8"

_STATUSES: Final = {
    Code.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.PRECONDITION_FAILED,
    Code.ABORTED: HTTPStatus.CONFLICT,
    Code.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}

#: Status, body and content type of a document.
Document = Callable[[], tuple[int, bytes, str]]


@attrs.frozen
class WebRequest:
    """A whole request.

    :ivar path: without its query.
    :ivar fields: of its header, by lower-case name.
    :ivar timeout: how long the client waits, as gRPC says it; empty: for ever.
    :ivar auth: who asks.
    """

    verb: str
    path: str
    host: str
    fields: Mapping[str, str]
    peer: str
    timeout: str
    body: bytes
    auth: AuthContext = OPEN


class WebResponse(Protocol):
    """Takes the answer to a request: all at once, or in pieces."""

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""

    def answer(self, status: int, content_type: str, body: bytes, /) -> None:
        """Answer."""

    def begin(self, status: int, content_type: str, /) -> None:
        """Begin an answer in pieces."""

    def send(self, data: bytes, /) -> None:
        """Send a piece."""

    def end(self) -> None:
        """There are no more pieces."""


class PendingResponse(Protocol):
    """An answer that is still to come, or to end."""

    def ready(self) -> None:
        """All that was sent has left."""

    def lost(self) -> None:
        """The client is gone."""

    def stop(self) -> None:
        """The node stops."""


class Gateway:
    """Answers requests of HTTP that are not gRPC's.

    :param documents: what answers GET, by path.
    :param message_bytes_max: of a request.
    """

    def __init__(
        self,
        methods: Iterable[Method],
        documents: Mapping[str, Document],
        message_bytes_max: int,
        deadlines: Deadlines,
        by_token: ByToken,
    ) -> None:
        self._by_token = by_token
        self._methods = {method.json_path: method for method in methods if method.json_path}
        self._documents = documents
        self._message_bytes_max = message_bytes_max
        self._deadlines = deadlines

    def serve(self, request: WebRequest, to: WebResponse) -> PendingResponse | None:
        """Answer ``request``.

        :return: what has to hear of the client from now on; None: it is answered.
        """
        path = request.path
        for alias, place in _ALIASES:
            path = place + path.removeprefix(alias) if path.startswith(alias) else path
        method = self._methods.get(path)
        document = self._documents.get(path)
        if request.auth == WITHOUT_TLS:
            to.answer(*_failure(TLS_WANTED))
        elif request.verb == "OPTIONS":  # a browser asks whether a page of another site may send something: it may not
            to.answer(200, _TEXT, b"")
        elif method is None and document is None:
            to.answer(404, _TEXT, b"Not Found\n")
        elif request.verb != ("GET" if method is None else "POST"):
            to.answer(405, _TEXT, b"Method Not Allowed\n")
        elif document is not None:
            status, body, content_type = document()
            to.answer(status, content_type, body)
        elif method is not None:
            return self._call(method, request, to)
        return None

    def _call(self, method: Method, request: WebRequest, to: WebResponse) -> PendingResponse | None:
        try:
            _check_site(request)
            timeout_s = _timeout_s(request)
            messages = _messages(method, request.body)
            self._check_size(messages)
            caller = identified(method, CallInfo(_metadata(request.fields), request.peer, request.auth), self._by_token)
        except CallError as error:
            to.answer(*_failure(error))
            return None
        kind = StreamResponse if method.call is None else UnaryResponse
        answer = kind(method, messages, caller, to, self._deadlines)
        if timeout_s is not None and not answer.is_over:
            self._deadlines.add(answer, timeout_s)
        return answer

    def _check_size(self, messages: Iterable[Any]) -> None:
        for message in messages:
            if message.ByteSize() > self._message_bytes_max:
                raise too_large(message.ByteSize(), self._message_bytes_max)


def _check_site(request: WebRequest) -> None:
    """:raises CallError: it comes from a page of another site."""
    site = other_site(request.fields.get("origin"), request.host)
    if site is not None:
        raise CallError(Code.PERMISSION_DENIED, f"the request comes from a page of {site}, not of this node")


def _timeout_s(request: WebRequest) -> float | None:
    """How long the client waits; None: for ever.

    :raises CallError: it says so in no way that gRPC has.
    """
    try:
        return seconds_of(request.timeout)
    except ValueError:
        raise CallError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {request.timeout}") from None


def _messages(method: Method, body: bytes) -> list[Any]:
    """The first message in ``body``; for a stream all of them, up to one that cannot be understood.

    :raises CallError: that is the first one.
    """
    messages = json_codec.decode_all(method.request, body)
    if method.call is not None:
        return [next(messages, method.request())]
    found: list[Any] = []
    try:
        found.extend(messages)
    except CallError as error:
        if not found:
            raise CallError(Code.UNKNOWN, error.message) from None
    return found


class UnaryResponse:
    """The answer to one request: provides :class:`PendingResponse` and :class:`~.serving.Answering`."""

    def __init__(
        self, method: Method, messages: list[Any], caller: CallInfo, to: WebResponse, deadlines: Deadlines
    ) -> None:
        self.is_over = False
        self._to = to
        self._deadlines = deadlines
        self._coming: Deferred[Any] | None = None
        self._coming = perform(method, messages[0], caller, self)

    def encode(self, message: Any) -> bytes:
        """A message, or a part of one, as it travels."""
        return json_codec.encode(message)

    def answer(self, parts: Sequence[bytes]) -> None:
        """The service has answered."""
        self._end(200, _JSON, json_codec.merged(parts))

    def fail(self, error: CallError) -> None:
        """There is no answer."""
        self._end(*_failure(error))

    def _end(self, status: int, content_type: str, body: bytes) -> None:
        if not self.is_over:
            self._deadlines.remove(self)
            self.is_over = True
            self._to.answer(status, content_type, body)

    def ready(self) -> None:
        """All that was sent has left: of no interest here."""

    def lost(self) -> None:
        """The client is gone."""
        self._deadlines.remove(self)
        self.is_over = True
        if self._coming is not None:
            self._coming.cancel()

    def expire(self) -> None:
        """The client waits no longer."""
        self.fail(LATE)
        self.lost()

    def stop(self) -> None:
        """The node stops."""
        self.fail(STOPPED)
        self.lost()


class StreamResponse:
    """Messages as lines of JSON: provides :class:`PendingResponse` and :class:`~.serving.Sink`."""

    def __init__(
        self, method: Method, messages: list[Any], caller: CallInfo, to: WebResponse, deadlines: Deadlines
    ) -> None:
        self.is_over = False
        self._to = to
        self._deadlines = deadlines
        self._has_begun = False
        self._served = ServedStream(method, caller, self)
        self._served.open()
        for message in messages:
            self._served.received(message)
        self._served.half_closed()

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""
        return self._to.is_full

    def send(self, message: Any) -> None:
        """Send a message."""
        line = b'{"result":%b}\n' % json_codec.encode(message)
        self._begin()
        self._to.send(line)

    def end(self, error: CallError | None) -> None:
        """End the stream."""
        self._deadlines.remove(self)
        self.is_over = True
        if error is not None and not self._has_begun:
            self._to.answer(_status(error), _JSON, _last_line(error))
            return
        self._begin()
        if error is not None:
            self._to.send(_last_line(error))
        self._to.end()

    def _begin(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._to.begin(200, _JSON)

    def ready(self) -> None:
        """All that was sent has left."""
        self._served.ready()

    def lost(self) -> None:
        """The client is gone."""
        self._deadlines.remove(self)
        self._served.lost()

    def expire(self) -> None:
        """The client waits no longer."""
        self._served.end(LATE)

    def stop(self) -> None:
        """The node stops."""
        self._served.end(STOPPED)


def _metadata(fields: Mapping[str, str]) -> dict[str, str]:
    """What a client says beside its request, by the names that gRPC has for it."""
    metadata = {name.removeprefix(_METADATA): value for name, value in fields.items() if name.startswith(_METADATA)}
    return metadata | {name: fields[name] for name in ("authorization",) if name in fields}


def _status(error: CallError) -> HTTPStatus:
    return _STATUSES.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)


def _failure(error: CallError) -> tuple[int, str, bytes]:
    """Status, content type and body of an answer that says what is wrong."""
    document = {"error": error.message, "message": error.message, "code": int(error.code)}
    return _status(error), _JSON, msgspec.json.encode(document)


def too_long(body_bytes: int, body_bytes_max: int) -> tuple[int, str, bytes]:
    """What a client is told whose body is too long: status, content type and body."""
    return _failure(too_large(body_bytes, body_bytes_max))


def _last_line(error: CallError) -> bytes:
    """How a stream ends that has failed."""
    status = _status(error)
    document = {
        "grpc_code": int(error.code),
        "http_code": int(status),
        "message": error.message,
        "http_status": status.phrase,
    }
    return msgspec.json.encode({"error": document}) + b"\n"

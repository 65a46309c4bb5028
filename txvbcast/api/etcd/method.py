"""Typed definitions of etcd's gRPC methods. A definition must state how the caller's permissions are checked."""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol, Self

import attrs
from google.protobuf.message import Message

from txvbcast.api.etcd.backend import Backend
from txvbcast.api.grpc.calls import CallStats, CallStream, ChunkedResponse, Method, StreamReceiver
from txvbcast.api.grpc.streamed import StreamedResponse
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.security.access import AuthContext
from txvbcast.security.requirements import Requirement

#: A check of the keys, leases or accounts that a request names. It raises :class:`~txvbcast.errors.Forbidden`.
type RequestCheck[Request: Message] = Callable[[Backend, AuthContext, Request], None]


class Receiver[Received: Message](StreamReceiver, Protocol):
    """A stream receiver for one type of request."""

    def received(self, message: Received, /) -> None:
        """Handle a request from the client."""


@attrs.frozen
class UnaryMethod[Request: Message, Response: Message](Method):
    """A method of etcd's API that takes one request. Only RangeStream responds with several messages.

    :ivar check: the check of each request, or None if :attr:`requirement` alone decides.
    :ivar validate: rejects an invalid request, which etcd does before it checks permissions.
    """

    check: RequestCheck[Request] | None = attrs.field(kw_only=True)
    validate: Callable[[Request], object] | None = attrs.field(kw_only=True)

    def bind(
        self, call: Callable[[Request, CallInfo], Response | Awaitable[Response | ChunkedResponse | StreamedResponse]]
    ) -> Self:
        """Return this method with ``call`` as its handler."""
        return attrs.evolve(self, call=call, stats=CallStats())


@attrs.frozen
class StreamingMethod[Request: Message](Method):
    """A streaming method of etcd's API.

    :ivar is_checked_by_service: whether any caller may open the stream, because the service checks each request's key
        range. One denied watch then does not end the other watches on its stream.
    """

    is_checked_by_service: bool = attrs.field(kw_only=True)

    def bind(self, open: Callable[[CallStream], Receiver[Request]]) -> Self:
        """Return this method with ``open`` as its handler."""
        return attrs.evolve(self, open=open, stats=CallStats())


EtcdMethod = UnaryMethod[Any, Any] | StreamingMethod[Any]


def unary[Request: Message, Response: Message](
    path: str,
    request: type[Request],
    response: type[Response],
    json_path: str,
    requirement: Requirement,
    *,
    check: RequestCheck[Request] | None,
    validate: Callable[[Request], object] | None = None,
) -> UnaryMethod[Request, Response]:
    """Define a unary method, and take the types of its handler from the message classes."""
    return UnaryMethod(path, request, response, json_path, requirement, check=check, validate=validate)


def streaming[Request: Message](
    path: str,
    request: type[Request],
    response: type[Message],
    json_path: str,
    requirement: Requirement,
    *,
    is_checked_by_service: bool,
) -> StreamingMethod[Request]:
    """Define a streaming method, and take the type of its receiver from the request class."""
    return StreamingMethod(path, request, response, json_path, requirement, is_checked_by_service=is_checked_by_service)

"""Delay the streams that read from a node's own data while that node's disk has never caught up."""

from functools import partial
from typing import Final

import attrs
from google.protobuf.message import Message
from twisted.internet.defer import Deferred

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import TIMED_OUT, Backend
from txvbcast.api.etcd.method import EtcdMethod
from txvbcast.api.grpc.calls import CallStream, Method, StreamReceiver
from txvbcast.api.grpc.dispatch import as_call_error

_READING_STREAMS: Final = (rpcs.WATCH.path, rpcs.OBSERVE.path, rpcs.SNAPSHOT.path)
#: The memory that the requests of a waiting stream may use, and the cost of each beyond its encoded size.
WAITING_BYTES_MAX: Final = 1 << 16
_REQUEST_BYTES: Final = 64


def once_caught_up(node: Backend, method: EtcdMethod) -> EtcdMethod:
    """Return ``method``, wrapped so that a new node passes a read barrier before it opens a stream that reads keys."""
    return attrs.evolve(method, open=partial(_open, node, method)) if method.path in _READING_STREAMS else method


def _open(node: Backend, method: Method, stream: CallStream) -> StreamReceiver:
    assert method.open is not None
    return method.open(stream) if node.driver.has_caught_up else _WaitingStream(node, method, stream)


class _WaitingStream:
    """Holds a stream's requests until a read barrier passes. If it fails, the client is sent to another node."""

    def __init__(self, node: Backend, method: Method, stream: CallStream) -> None:
        self._receiver: StreamReceiver | None = None
        self._requests: list[Message] = []
        self._waiting_bytes = 0
        self._is_half_closed = self._is_lost = False
        self._barrier = Deferred.fromCoroutine(node.read_barrier())
        Deferred.fromCoroutine(self._open_after_barrier(method, stream))

    async def _open_after_barrier(self, method: Method, stream: CallStream) -> None:
        try:
            await self._barrier
            self._open(method, stream)
        except Exception as error:  # noqa: BLE001 - as_call_error logs an unexpected one
            stream.end(as_call_error(method, error))

    def _open(self, method: Method, stream: CallStream) -> None:
        assert method.open is not None
        self._receiver = method.open(stream)
        while self._requests and not self._is_lost:
            self._receiver.received(self._requests.pop(0))
        if self._is_half_closed and not self._is_lost:
            self._receiver.half_closed()

    def received(self, message: Message) -> None:
        if self._receiver is not None:
            self._receiver.received(message)
            return
        self._waiting_bytes += message.ByteSize() + _REQUEST_BYTES
        if self._waiting_bytes > WAITING_BYTES_MAX:
            raise TIMED_OUT.error()
        self._requests.append(message)

    def half_closed(self) -> None:
        self._is_half_closed = True
        if self._receiver is not None:
            self._receiver.half_closed()

    def ready(self) -> None:
        if self._receiver is not None:
            self._receiver.ready()

    def lost(self) -> None:
        self._is_lost = True
        if self._receiver is not None:
            self._receiver.lost()
        self._barrier.cancel()

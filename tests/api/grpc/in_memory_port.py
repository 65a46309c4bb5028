"""A port of the etcd interface whose services do what the tests need, in memory; and a client by the library h2."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import (
    DataReceived,
    Event,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.settings import SettingCodes
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from tests.fuzz.frames import Transport
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.etcd.proto.messages import (
    CompactionResponse,
    DeleteRangeResponse,
    KeyValue,
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    SnapshotResponse,
    TxnResponse,
)
from txvbcast.api.etcd.proto.services import streaming, unary
from txvbcast.api.grpc.calls import CallError, CallStream, Code, Method
from txvbcast.api.grpc.framing import MessageReader, with_prefix
from txvbcast.api.listeners.caller import CallInfo

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
DELETE = "/etcdserverpb.KV/DeleteRange"
TXN = "/etcdserverpb.KV/Txn"
COMPACT = "/etcdserverpb.KV/Compact"
GRANT = "/etcdserverpb.Lease/LeaseGrant"
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
WATCH = "/etcdserverpb.Watch/Watch"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"


class Receiver:
    """A service's side of a stream, which writes down what it hears."""

    def __init__(self, stream: CallStream) -> None:
        self.stream = stream
        self.got: list[Any] = []

    def received(self, message: Any) -> None:
        self.got.append(message)

    def half_closed(self) -> None:
        self.got.append("half closed")

    def ready(self) -> None:
        self.got.append("ready")

    def lost(self) -> None:
        self.got.append("lost")


class KeepAlive(Receiver):
    """Answers each request, and ends when the client does."""

    def received(self, message: Any) -> None:
        super().received(message)
        self.stream.send(LeaseKeepAliveResponse(ID=message.ID, TTL=5))

    def half_closed(self) -> None:
        super().half_closed()
        self.stream.end()


class Snapshot(Receiver):
    """Sends a thousand pieces, as fast as the client takes them."""

    PIECES = 1000
    BLOB = bytes(1000)

    def __init__(self, stream: CallStream) -> None:
        super().__init__(stream)
        self.left = self.PIECES
        self.ready()

    def ready(self) -> None:
        while self.left and not self.stream.is_full:
            self.left -= 1
            self.stream.send(SnapshotResponse(remaining_bytes=self.left, blob=self.BLOB))
        if not self.left:
            self.stream.end()


class Services:
    """What is served.

    :ivar callers: of each put.
    :ivar pending: the answers to deletions, which the test gives.
    :ivar given_up: those of them that nobody waits for any more.
    :ivar streams: the watches.
    """

    def __init__(self) -> None:
        self.callers: list[CallInfo] = []
        self.puts: list[Any] = []
        self.pending: list[Deferred[Any]] = []
        self.given_up: list[Deferred[Any]] = []
        self.streams: list[Receiver] = []

    def methods(self) -> list[Method]:
        return [
            unary(PUT, self.put),
            unary(RANGE, lambda request, caller: RangeResponse(kvs=[KeyValue(value=bytes(request.limit))])),
            unary(DELETE, self.delete),
            unary(TXN, self.fail),
            unary(COMPACT, self.compact),
            unary(GRANT, lambda request, caller: "no message" if request.ID else LeaseGrantResponse(ID=1 << 40)),
            streaming(KEEP_ALIVE, KeepAlive),
            streaming(WATCH, self.watch),
            streaming(SNAPSHOT, Snapshot),
        ]

    def put(self, request: Any, caller: CallInfo) -> Any:
        self.puts.append(request)
        self.callers.append(caller)
        return PutResponse(header=ResponseHeader(revision=len(self.puts)))

    def delete(self, request: Any, caller: CallInfo) -> Any:
        self.pending.append(Deferred(self.given_up.append))
        return self.pending[-1]

    def fail(self, request: Any, caller: CallInfo) -> Any:
        if request.success:
            raise CallError(Code.NOT_FOUND, "etcdserver: 100 % \u2026 not found")
        if request.failure:
            raise ValueError("planted")
        return TxnResponse()

    async def compact(self, request: Any, caller: CallInfo) -> Any:
        if request.revision < 0:
            raise CallError(Code.OUT_OF_RANGE, "too low")
        await self.delete(request, caller)
        return CompactionResponse()

    def watch(self, stream: CallStream) -> Receiver:
        if "refused" in stream.caller.metadata:
            raise CallError(Code.UNAVAILABLE, "etcdserver: no leader")
        self.streams.append(Receiver(stream))
        return self.streams[-1]


def deleted(count: int) -> Any:
    """The answer to a deletion."""
    return DeleteRangeResponse(deleted=count)


class Side:
    """The server's side of a connection, in memory."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.clock = Clock()
        self.services = Services()
        documents = {"/version": lambda: (200, b'{"etcdserver":"3.5.13"}', "application/json")}
        self.port = EtcdPort(self.methods(), documents, self.clock, limits)
        self.connect()

    def methods(self) -> list[Method]:
        """What is served."""
        return self.services.methods()

    def connect(self) -> None:
        """Another connection, which is the one from now on."""
        self.transport = Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        protocol: Any = self.port.buildProtocol(None)
        self.protocol = protocol
        protocol.makeConnection(self.transport)

    def feed(self, data: bytes) -> bytes:
        """Let bytes come in; what leaves."""
        self.protocol.dataReceived(data)
        self.clock.advance(0)
        return self.said()

    def said(self) -> bytes:
        """What has left since the last look."""
        value = self.transport.value()
        self.transport.clear()
        return value


class Client:
    """A client by h2.

    :ivar events: what came, by stream; those of the connection are at 0.
    """

    def __init__(self, side: Side, window_bytes: int = 1 << 20, cut: Callable[[bytes], Iterable[bytes]] | None = None):
        self.side = side
        self.h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.events: dict[int, list[Event]] = {}
        self.takes = True  # gives the server windows for what it has read
        self._cut = cut or (lambda data: [data])
        self.h2.local_settings = type(self.h2.local_settings)(
            client=True, initial_values={SettingCodes.INITIAL_WINDOW_SIZE: window_bytes, SettingCodes.ENABLE_PUSH: 0}
        )
        self.h2.initiate_connection()
        self.pump()

    def pump(self) -> None:
        """Exchange bytes until neither side has more to say."""
        while data := self.h2.data_to_send():
            for piece in self._cut(data):
                self.hear(self.side.feed(piece))
        self.side.clock.advance(0)
        if data := self.side.said():
            self.hear(data)
            self.pump()

    def hear(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            self.events.setdefault(getattr(event, "stream_id", None) or 0, []).append(event)
            if isinstance(event, DataReceived) and self.takes and event.flow_controlled_length:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)

    # --- calls ---

    def begin(self, path: str, *fields: tuple[str, str], kind: str = "application/grpc", verb: str = "POST") -> int:
        """Send the head of a request; its stream."""
        stream = self.h2.get_next_available_stream_id()
        head = [(":method", verb), (":scheme", "http"), (":path", path), (":authority", "node"), ("content-type", kind)]
        self.h2.send_headers(stream, [*head, ("te", "trailers"), *fields])
        self.pump()
        return stream

    def send(self, stream: int, data: bytes, ends: bool = True) -> None:
        """Send a part of a request, as the windows allow."""
        while len(data) > (size := min(self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)):
            assert size > 0, "the server gives no window"
            self.h2.send_data(stream, data[:size])
            data = data[size:]
            self.pump()
        self.h2.send_data(stream, data, end_stream=ends)
        self.pump()

    def call(self, path: str, request: Any, *fields: tuple[str, str]) -> int:
        """Make a call with one request; its stream."""
        stream = self.begin(path, *fields)
        self.send(stream, with_prefix(request.SerializeToString()))
        return stream

    # --- answers ---

    def body(self, stream: int) -> bytes:
        """The data that came on a stream."""
        return b"".join(event.data for event in self.events.get(stream, ()) if isinstance(event, DataReceived))

    def messages(self, stream: int, kind: Any) -> list[Any]:
        """The messages that came on a stream."""
        return [kind.FromString(message) for message in MessageReader(1 << 30, "").read(self.body(stream))]

    def fields(self, stream: int) -> dict[str, str]:
        """All fields of an answer, before and behind its data."""
        events = self.events.get(stream, ())
        heads = [event.headers for event in events if isinstance(event, ResponseReceived | TrailersReceived)]
        return dict(sum(heads, []))

    def status(self, stream: int) -> tuple[int, str] | None:
        """How a call ended; None: it has not."""
        fields = self.fields(stream)
        if "grpc-status" not in fields:
            return None
        assert self.has_ended(stream)
        return int(fields["grpc-status"]), fields.get("grpc-message", "")

    def has_ended(self, stream: int) -> bool:
        """Whether the server has said all."""
        return any(isinstance(event, StreamEnded) for event in self.events.get(stream, ()))

    def reset_code(self, stream: int) -> int | None:
        """Why the server has broken a stream off; None: it has not."""
        codes = [int(event.error_code) for event in self.events.get(stream, ()) if isinstance(event, StreamReset)]
        return codes[0] if codes else None


def put(value: bytes = b"v") -> Any:
    """A request."""
    return PutRequest(key=b"k", value=value)


def read(size_bytes: int) -> Any:
    """A request whose answer has so many bytes."""
    return RangeRequest(key=b"k", limit=size_bytes)

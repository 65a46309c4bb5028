"""An in-memory etcd API port with stub services, and a client for it that uses the ``h2`` library."""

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
from txvbcast.api.etcd.rpcs import STREAMING, UNARY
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
    """A stream receiver that records the messages and events it gets."""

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
    """A receiver that responds to each request, and ends the stream when the client half-closes."""

    def received(self, message: Any) -> None:
        super().received(message)
        self.stream.send(LeaseKeepAliveResponse(ID=message.ID, TTL=5))

    def half_closed(self) -> None:
        super().half_closed()
        self.stream.end()


class Snapshot(Receiver):
    """A receiver that sends a thousand chunks, as fast as the client reads them."""

    CHUNKS = 1000
    BLOB = bytes(1000)

    def __init__(self, stream: CallStream) -> None:
        super().__init__(stream)
        self.left = self.CHUNKS
        self.ready()

    def ready(self) -> None:
        while self.left and not self.stream.is_full:
            self.left -= 1
            self.stream.send(SnapshotResponse(remaining_bytes=self.left, blob=self.BLOB))
        if not self.left:
            self.stream.end()


class Services:
    """Stub services.

    :ivar callers: the caller of each Put.
    :ivar pending: the Deferreds of DeleteRange calls, which the test fires.
    :ivar given_up: the pending Deferreds that were cancelled.
    :ivar streams: the receivers of Watch streams.
    """

    def __init__(self) -> None:
        self.callers: list[CallInfo] = []
        self.puts: list[Any] = []
        self.pending: list[Deferred[Any]] = []
        self.given_up: list[Deferred[Any]] = []
        self.streams: list[Receiver] = []

    def methods(self) -> list[Method]:
        return [
            UNARY[PUT].bind(self.put),
            UNARY[RANGE].bind(lambda request, caller: RangeResponse(kvs=[KeyValue(value=bytes(request.limit))])),
            UNARY[DELETE].bind(self.delete),
            UNARY[TXN].bind(self.fail),
            UNARY[COMPACT].bind(self.compact),
            UNARY[GRANT].bind(lambda request, caller: "no message" if request.ID else LeaseGrantResponse(ID=1 << 40)),
            STREAMING[KEEP_ALIVE].bind(KeepAlive),
            STREAMING[WATCH].bind(self.watch),
            STREAMING[SNAPSHOT].bind(Snapshot),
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
            raise ValueError("injected")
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
    """Return a DeleteRange response."""
    return DeleteRangeResponse(deleted=count)


class Side:
    """The server side of an in-memory connection to the port."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.clock = Clock()
        self.services = Services()
        self.port = EtcdPort(self.methods(), self.documents(), self.clock, limits)
        self.connect()

    def methods(self) -> list[Method]:
        """Return the gRPC methods to serve."""
        return self.services.methods()

    def documents(self) -> Any:
        """Return the GET handlers to serve."""
        return {"/version": lambda request: (200, "application/json", b'{"etcdserver":"3.5.13"}')}

    def connect(self, host: str = "192.0.2.9") -> None:
        """Open a new connection from ``host``, which becomes the current one."""
        self.transport = Transport(IPv4Address("TCP", host, 40000))
        protocol: Any = self.port.buildProtocol(None)
        self.protocol = protocol
        protocol.makeConnection(self.transport)

    def feed(self, data: bytes) -> bytes:
        """Deliver bytes to the server, and return its output."""
        self.protocol.dataReceived(data)
        self.clock.advance(0)
        return self.drain()

    def drain(self) -> bytes:
        """Return and clear the bytes that the server has written."""
        value = self.transport.value()
        self.transport.clear()
        return value


class Client:
    """An HTTP/2 and gRPC client that uses the ``h2`` library.

    :ivar events: the received events, by stream ID. Connection-level events are under 0.
    """

    def __init__(self, side: Side, window_bytes: int = 1 << 20, cut: Callable[[bytes], Iterable[bytes]] | None = None):
        self.side = side
        self.h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.events: dict[int, list[Event]] = {}
        self.acknowledges = True  # send WINDOW_UPDATE for received data
        self._cut = cut or (lambda data: [data])
        self.h2.local_settings = type(self.h2.local_settings)(
            client=True, initial_values={SettingCodes.INITIAL_WINDOW_SIZE: window_bytes, SettingCodes.ENABLE_PUSH: 0}
        )
        self.h2.initiate_connection()
        self.pump()

    def pump(self) -> None:
        """Exchange bytes until neither side has anything left to send."""
        while data := self.h2.data_to_send():
            for chunk in self._cut(data):
                self.receive(self.side.feed(chunk))
        self.side.clock.advance(0)
        if data := self.side.drain():
            self.receive(data)
            self.pump()

    def receive(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            self.events.setdefault(getattr(event, "stream_id", None) or 0, []).append(event)
            if isinstance(event, DataReceived) and self.acknowledges and event.flow_controlled_length:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)

    # --- calls ---

    def begin(self, path: str, *fields: tuple[str, str], kind: str = "application/grpc", verb: str = "POST") -> int:
        """Send the headers of a request, and return its stream ID."""
        stream = self.h2.get_next_available_stream_id()
        headers = [
            (":method", verb),
            (":scheme", "http"),
            (":path", path),
            (":authority", "node"),
            ("content-type", kind),
        ]
        self.h2.send_headers(stream, [*headers, ("te", "trailers"), *fields])
        self.pump()
        return stream

    def send(self, stream: int, data: bytes, ends: bool = True) -> None:
        """Send request data, respecting flow control."""
        while len(data) > (size := min(self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)):
            assert size > 0, "the server did not open the flow-control window"
            self.h2.send_data(stream, data[:size])
            data = data[size:]
            self.pump()
        self.h2.send_data(stream, data, end_stream=ends)
        self.pump()

    def call(self, path: str, request: Any, *fields: tuple[str, str]) -> int:
        """Start a call with one request message, and return its stream ID."""
        stream = self.begin(path, *fields)
        self.send(stream, with_prefix(request.SerializeToString()))
        return stream

    # --- responses ---

    def body(self, stream: int) -> bytes:
        """Return the data received on a stream."""
        return b"".join(event.data for event in self.events.get(stream, ()) if isinstance(event, DataReceived))

    def messages(self, stream: int, kind: Any) -> list[Any]:
        """Return the messages received on a stream."""
        return [kind.FromString(message) for message in MessageReader(1 << 30, "").read(self.body(stream))]

    def fields(self, stream: int) -> dict[str, str]:
        """Return a response's header and trailer fields."""
        events = self.events.get(stream, ())
        blocks = [event.headers for event in events if isinstance(event, ResponseReceived | TrailersReceived)]
        return dict(sum(blocks, []))

    def status(self, stream: int) -> tuple[int, str] | None:
        """Return a call's gRPC status code and message, or None if the call has not ended."""
        fields = self.fields(stream)
        if "grpc-status" not in fields:
            return None
        assert self.has_ended(stream)
        return int(fields["grpc-status"]), fields.get("grpc-message", "")

    def has_ended(self, stream: int) -> bool:
        """Return whether the server has ended the stream."""
        return any(isinstance(event, StreamEnded) for event in self.events.get(stream, ()))

    def reset_code(self, stream: int) -> int | None:
        """Return the error code with which the server reset a stream, or None if it did not."""
        codes = [int(event.error_code) for event in self.events.get(stream, ()) if isinstance(event, StreamReset)]
        return codes[0] if codes else None


def put(value: bytes = b"v") -> Any:
    """Return a Put request."""
    return PutRequest(key=b"k", value=value)


def read(size_bytes: int) -> Any:
    """Return a Range request for which the stub returns a value of ``size_bytes``."""
    return RangeRequest(key=b"k", limit=size_bytes)

"""The model's client of the etcd port: gRPC over HTTP/2, with all watches on one stream."""

from itertools import count
from typing import Any

import attrs
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived
from h2.settings import SettingCodes, Settings

from tests.api.grpc.in_memory_port import COMPACT, DELETE, GRANT, PUT, TXN, WATCH
from tests.kv.model.client import Client
from tests.kv.model.reference import KeyState, Mismatch
from tests.kv.model.subscription import Subscription
from txvbcast.api.etcd.proto import messages as pb
from txvbcast.api.etcd.proto.messages import Event, WatchCreateRequest
from txvbcast.api.grpc.calls import Code
from txvbcast.api.grpc.framing import MessageReader, with_prefix
from txvbcast.wire.key_names import range_of_prefix
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, GrantLease, PutOp, RevokeLease

REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
#: Success, a missing lease, a compacted or future revision, and the two forms of a timeout.
EXPECTED_CODES = (Code.OK, Code.NOT_FOUND, Code.OUT_OF_RANGE, Code.UNAVAILABLE, Code.UNKNOWN)


def call_of(command: Any) -> tuple[str, Any, Any]:
    """Return the method, the request and the response class for a command."""
    if isinstance(command, PutOp):
        return PUT, pb.PutRequest(key=command.key, value=command.value, lease=command.lease), pb.PutResponse
    if isinstance(command, DeleteRangeOp):
        return DELETE, pb.DeleteRangeRequest(key=command.key, range_end=command.end), pb.DeleteRangeResponse
    if isinstance(command, Compact):
        return COMPACT, pb.CompactionRequest(revision=command.revision), pb.CompactionResponse
    if isinstance(command, GrantLease):
        return GRANT, pb.LeaseGrantRequest(ID=command.lease, TTL=command.ttl_s), pb.LeaseGrantResponse
    if isinstance(command, RevokeLease):
        return REVOKE, pb.LeaseRevokeRequest(ID=command.lease), pb.LeaseRevokeResponse
    choice, *steps = command.steps
    compares = [{"key": c.key, "target": "VERSION", "result": "GREATER", "version": c.operand} for c in choice.compares]
    ops = [{"request_put" if isinstance(step, PutOp) else "request_delete_range": call_of(step)[1]} for step in steps]
    return TXN, pb.TxnRequest(compare=compares, success=ops[: choice.then], failure=ops[choice.then :]), pb.TxnResponse


def state_of(kv: Any) -> KeyState:
    return KeyState(kv.key, kv.mod_revision, kv.value, kv.create_revision, kv.version, kv.lease)


@attrs.define
class StreamWatch:
    """A subscription's watch on the current stream.

    :ivar start: the requested start revision, or 0.
    :ivar previous: the previous values in the fragments received so far.
    """

    subscription: Subscription
    start: int
    prev_kv: bool
    is_created: bool = False
    previous: list[KeyState | None] = attrs.field(factory=list)


class EtcdClient(Client):
    port, unit = "etcd", "revision"

    def _connect(self) -> None:
        self._connection = self._open()
        self._h2 = H2Connection(H2Configuration(header_encoding="utf-8", validate_outbound_headers=False))
        window = {SettingCodes.INITIAL_WINDOW_SIZE: self.random.choice((200, 200, 65_535))}
        self._h2.local_settings = Settings(client=True, initial_values=window)
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(1 << 30)
        self._calls: dict[int, tuple[Any, int, Any]] = {}
        self._readers: dict[int, MessageReader] = {}
        self._watches: dict[int, StreamWatch] = {}
        self._watch_ids = count(1)
        self._awaits_progress = False
        self._stream = self._begin(WATCH)

    def _disconnect(self) -> None:
        self._connection.close()

    def _begin(self, path: str) -> int:
        stream = self._h2.get_next_available_stream_id()
        target = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "node")]
        self._h2.send_headers(stream, [*target, ("content-type", "application/grpc"), ("te", "trailers")])
        self._readers[stream] = MessageReader(1 << 30, "")
        return stream

    def _send(self, **request: Any) -> None:
        self._h2.send_data(self._stream, with_prefix(pb.WatchRequest(**request).SerializeToString()))

    def submit(self, command: Any) -> None:
        path, request, response_class = call_of(command)
        stream = self._begin(path)
        self._calls[stream] = command, len(self.reference.outcomes), response_class
        self._h2.send_data(stream, with_prefix(request.SerializeToString()), end_stream=True)

    def _watch(self, subscription: Subscription) -> None:
        watch_id, random = next(self._watch_ids), self.random
        subscription.part, subscription.omits_puts = [], random.random() < 0.1
        watch = self._watches[watch_id] = StreamWatch(subscription, subscription.next, random.random() < 0.5)
        key, end = range_of_prefix(subscription.prefix)
        request = {
            "watch_id": watch_id,
            "key": key or b"\0",
            "range_end": end or b"\0",
            "start_revision": watch.start,
            "prev_kv": watch.prev_kv,
            "fragment": random.random() < 0.5,
            "filters": [WatchCreateRequest.NOPUT] * subscription.omits_puts,
        }
        self._send(create_request=request)

    def _cancel(self, subscription: Subscription) -> None:
        (watch_id,) = [number for number, watch in self._watches.items() if watch.subscription is subscription]
        del self._watches[watch_id]
        self._send(cancel_request={"watch_id": watch_id})

    def request_progress(self, is_settled: bool = False) -> None:
        """Ask for a progress notification. A settled node must send one, unless a watch starts in the future."""
        have_started = all(watch.start <= self.reference.revision for watch in self._watches.values())
        self._awaits_progress = is_settled and have_started
        self._send(progress_request={})

    def waiting_for(self) -> list[str]:
        return super().waiting_for() + ["a progress request has no response"] * self._awaits_progress

    def poll(self) -> None:
        if self._connection.is_closed:
            self.move()
        self._connection.send(self._h2.data_to_send())
        data = self._connection.exchange(self.read_bytes)
        for event in self._h2.receive_data(data) if data else ():
            if isinstance(event, DataReceived) and event.data:
                self._on_data(event.stream_id, event.data)
            elif isinstance(event, ResponseReceived | TrailersReceived) and "grpc-status" in dict(event.headers):
                code = int(dict(event.headers)["grpc-status"])
                if event.stream_id == self._stream or code not in EXPECTED_CODES:
                    raise Mismatch(f"unexpected error: {event.headers} for {self._calls.get(event.stream_id)}")

    def _on_data(self, stream: int, data: bytes) -> None:
        if stream == self._stream:
            self._h2.increment_flow_control_window(len(data), stream)
        for message in self._readers[stream].read(data):
            if stream == self._stream:
                self._on_watch_response(pb.WatchResponse.FromString(message))
                continue
            command, since, response_class = self._calls.pop(stream)
            response = response_class.FromString(message)
            reported = {"succeeded": response.succeeded} if response_class is pb.TxnResponse else {}
            if not isinstance(command, Compact | GrantLease):
                reported["revision"] = response.header.revision
            self._acknowledged(command, since, **reported)

    def _on_watch_response(self, response: Any) -> None:
        watch, revision = self._watches.get(response.watch_id), response.header.revision
        if response.watch_id == -1:
            self._on_progress(revision)
        elif watch is None:
            return  # the client has cancelled it
        elif response.created:
            watch.is_created = True
            watch.subscription.next = watch.start or revision + 1
        elif response.canceled:
            watch.subscription.on_gap(response.compact_revision)
            self._cancel(watch.subscription)
            self._watch(watch.subscription)
        else:
            self._on_events(watch, response)

    def _on_progress(self, revision: int) -> None:
        self._awaits_progress = False
        for watch in self._watches.values():
            if watch.is_created:
                if revision < watch.start:
                    raise Mismatch(f"backward progress: {watch} was notified of {revision}")
                watch.subscription.on_progress(revision)

    def _on_events(self, watch: StreamWatch, response: Any) -> None:
        states = [state_of(event.kv) for event in response.events]
        if [event.type == Event.PUT for event in response.events] != [bool(state.writes) for state in states]:
            raise Mismatch(f"wrong event types: {response}")
        watch.previous += [state_of(event.prev_kv) if event.HasField("prev_kv") else None for event in response.events]
        expected = watch.subscription.on_events(states[-1].revision, states, not response.fragment)
        if response.fragment:
            return
        previous, watch.previous = watch.previous, []
        for event, before in zip(expected, previous, strict=True):
            may_be_compacted = before is None and event.revision == watch.start <= self.reference.compacted
            if before != (event.before if watch.prev_kv else None) and not may_be_compacted:
                raise Mismatch(f"wrong previous value: {watch} received {before} for {event}")

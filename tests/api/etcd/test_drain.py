"""Tests of draining the etcd API port's connections, and of holding off new ones."""

from __future__ import annotations

from typing import Any

from h2.events import RemoteSettingsChanged
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import DELETE, KEEP_ALIVE, PUT, WATCH, Side, deleted, put
from tests.api.grpc.test_gateway import request
from txvbcast.api.etcd.drain import fingerprint
from txvbcast.api.etcd.proto.messages import (
    CompactionRequest,
    DeleteRangeRequest,
    HealthCheckRequest,
    HealthCheckResponse,
    LeaderRequest,
    WatchRequest,
)
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2 import frames

STOPPED = (14, "etcdserver: server stopped")


class MovingClient(StoredClient):
    """A client that records GOAWAY frames, and keeps them from ``h2``, which would accept no further frames.

    :ivar goaways: the last stream ID of each GOAWAY.
    :ivar reads: whether the client reads what the server sends.
    """

    def __init__(self, side: Side) -> None:
        self.goaways: list[int] = []
        self.reads = True
        self._unread = b""
        self._frames = frames.FrameReader()
        list(self._frames.read(frames.PREFACE))
        super().__init__(side)

    def receive(self, data: bytes) -> None:
        self._unread += data
        if not self.reads:
            return
        data, self._unread = self._unread, b""
        for kind, flags, stream, body in self._frames.read(data):
            if kind == frames.GOAWAY:
                self.goaways.append(int.from_bytes(body[:4]))
            else:
                super().receive(frames.frame(kind, flags, stream, body))

    def read_on(self) -> None:
        """Read everything that has arrived, and respond to it."""
        self.reads = True
        self.receive(b"")
        self.pump()

    @property
    def has_settings(self) -> bool:
        """Whether the server's preface has arrived, without which a gRPC client does not use the connection."""
        return any(isinstance(event, RemoteSettingsChanged) for event in self.events.get(0, ()))


class ConnectionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.side = Side()
        self.connections = self.side.port.connections
        self.client = MovingClient(self.side)
        self.first = fingerprint(self.side.transport)

    def drain(self) -> None:
        """Drain the clients at the address of the first one."""
        self.connections.drain(lambda client: client == self.first)
        self.client.pump()

    def reconnect(self, host: str = "192.0.2.9") -> MovingClient:
        self.side.connect(host)
        return MovingClient(self.side)

    def test_idle_connection_gets_two_goaways_and_is_closed(self) -> None:
        closed = []
        self.connections.on_closed = lambda: closed.append(self.connections.is_draining)
        stream = self.client.call(PUT, put())
        self.drain()
        self.assertEqual((self.client.goaways, self.side.transport.ended), ([frames.STREAM_ID_MAX, stream], True))
        self.assertEqual((self.connections.is_draining, self.connections.clients()), (True, set()))
        self.side.protocol.connectionLost()
        self.assertEqual(closed, [False])

    def test_call_in_progress_finishes_before_the_connection_closes(self) -> None:
        stream = self.client.call(DELETE, DeleteRangeRequest())
        self.drain()
        self.assertEqual((self.client.status(stream), self.side.transport.ended), (None, False))
        self.side.services.pending[0].callback(deleted(1))
        self.client.pump()
        self.assertEqual((self.client.status(stream), self.side.transport.ended), ((0, ""), True))

    def test_call_that_crosses_the_goaway_is_served(self) -> None:
        self.client.reads = False
        self.drain()
        stream = self.client.call(PUT, put())
        self.assertFalse(self.side.transport.ended)
        self.client.read_on()
        self.assertEqual((self.client.status(stream), self.client.goaways[-1]), ((0, ""), stream))

    def test_connection_stays_open_until_the_client_has_read_the_last_response(self) -> None:
        self.client.call(DELETE, DeleteRangeRequest())
        self.drain()
        self.client.reads = False
        self.side.services.pending[0].callback(deleted(1))
        self.side.feed(frames.frame(frames.PING, frames.ACK, 0, (1).to_bytes(8)))
        self.assertFalse(self.side.transport.ended)

    def test_stream_that_ends_by_itself_may_finish(self) -> None:
        self.client.reads = False
        stream = self.client.begin(in_memory_port.SNAPSHOT)
        self.drain()
        self.client.read_on()
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_other_clients_are_left_alone(self) -> None:
        self.client = self.reconnect("192.0.2.10")
        self.drain()
        self.assertEqual(self.client.goaways, [])
        self.assertTrue(self.reconnect("192.0.2.10").has_settings)

    def test_new_connection_is_held_off_until_the_port_resumes(self) -> None:
        self.drain()
        self.client = self.reconnect()
        self.drain()
        self.assertEqual((self.client.has_settings, self.client.goaways), (False, []))
        self.connections.resume()
        self.client.pump()
        self.assertEqual((self.client.has_settings, self.client.status(self.client.call(PUT, put()))), (True, (0, "")))

    def test_held_connection_is_served_once_its_client_has_no_other_node(self) -> None:
        self.drain()
        held = self.reconnect()
        self.connections.drain(lambda client: False)
        held.pump()
        self.assertEqual((held.has_settings, held.goaways), (True, []))

    def test_request_that_does_not_wait_for_settings_is_served(self) -> None:
        self.drain()
        held = self.reconnect()
        stream = held.begin("/version", verb="GET")
        held.send(stream, b"")
        self.assertEqual((held.fields(stream)[":status"], held.goaways), ("200", []))

    def test_http_1_client_is_served_and_asked_to_close(self) -> None:
        self.drain()
        self.side.connect()
        response = self.side.feed(request("/v3/kv/put", b"{}"))
        self.assertTrue(response.startswith(b"HTTP/1.1 200 "), response)
        self.assertIn(b"\r\nConnection: close\r\n", response)
        self.assertTrue(self.side.transport.disconnecting)
        self.connections.resume()
        self.side.connect()
        self.assertNotIn(b"Connection:", self.side.feed(request("/v3/kv/put", b"{}")))

    def test_ipv4_client_has_the_same_fingerprint_on_an_ipv6_socket(self) -> None:
        self.side.connect("::ffff:192.0.2.9")
        self.assertEqual(fingerprint(self.side.transport), self.first)


class StreamTests(SynchronousTestCase):
    """The streams of the real services."""

    def setUp(self) -> None:
        self.side = StoredSide()
        self.client = MovingClient(self.side)

    def drain(self) -> None:
        self.side.port.connections.drain(lambda client: True)
        self.client.pump()

    def watch(self, stream: int, **options: Any) -> None:
        message = WatchRequest(create_request={"key": b"quiet", **options})
        self.client.send(stream, with_prefix(message.SerializeToString()), ends=False)

    def progress(self, stream: int) -> list[tuple[int, int]]:
        """Return the watch ID and the revision of each progress notification."""
        responses = self.client.take_responses(WATCH, stream)
        return [(each.watch_id, each.header.revision) for each in responses if not each.created]

    def test_endless_streams_end_as_unavailable(self) -> None:
        streams = [self.client.begin(path) for path in (WATCH, KEEP_ALIVE)]
        streams.append(self.client.call("/v3electionpb.Election/Observe", LeaderRequest(name=b"e")))
        self.drain()
        self.assertEqual([self.client.status(stream) for stream in streams], [STOPPED] * 3)
        self.assertTrue(self.side.transport.ended)

    def test_health_watch_reports_not_serving_and_ends(self) -> None:
        path = "/grpc.health.v1.Health/Watch"
        stream = self.client.call(path, HealthCheckRequest())
        self.drain()
        self.assertEqual(self.client.status(stream), STOPPED)
        statuses = [each.status for each in self.client.take_responses(path, stream)]
        self.assertEqual(statuses, [HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING])

    def test_stream_that_crosses_the_goaway_ends_too(self) -> None:
        self.client.reads = False
        self.drain()
        grpc = self.client.begin(WATCH)
        json = self.client.begin("/v3/watch", kind="application/json")
        self.client.send(json, b'{"create_request": {"key": "YQ=="}}')
        self.client.read_on()
        self.assertEqual(self.client.status(grpc), STOPPED)
        self.assertIn(b"server stopped", self.client.body(json))

    def test_watch_that_accepts_progress_learns_the_current_revision(self) -> None:
        stream = self.client.begin(WATCH)
        self.watch(stream, watch_id=1, progress_notify=True)
        self.watch(stream, watch_id=2)
        self.watch(stream, watch_id=3, progress_notify=True, start_revision=100)
        revision = self.client.ask(PUT, key=b"a").header.revision
        self.drain()
        self.assertEqual(self.progress(stream), [(1, revision)])

    def test_quiet_watch_does_not_resume_at_a_compacted_revision(self) -> None:
        stream = self.client.begin(WATCH)
        self.watch(stream, watch_id=1)
        revision = [self.client.ask(PUT, key=b"a") for _ in range(3)][-1].header.revision
        self.client.call(in_memory_port.COMPACT, CompactionRequest(revision=revision))
        self.drain()
        self.assertEqual(self.progress(stream), [(1, revision)])

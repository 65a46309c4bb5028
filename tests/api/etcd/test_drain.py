"""Tests of draining the etcd API port's connections, and of holding off new ones."""

from typing import Any

from h2.events import RemoteSettingsChanged
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.grpc import in_memory_port
from tests.api.grpc.http1_case import request
from tests.api.grpc.in_memory_port import DELETE, KEEP_ALIVE, PUT, WATCH, Side, deleted, put
from txvbcast.api.etcd.drain import HOLD_S_MAX, RENEW_POLLS, SETTLE_POLLS, TOGETHER_POLLS
from txvbcast.api.etcd.fingerprints import Client, fingerprint, loopback_scope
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
from txvbcast.node.absence.drain import Extent

STOPPED = (14, "etcdserver: server stopped")
OBSERVE = "/v3electionpb.Election/Observe"


class MovingClient(StoredClient):
    """A client that records GOAWAY frames, and keeps them from ``h2``, which would accept no further frames.

    :ivar goaways: the last stream ID of each GOAWAY.
    :ivar reads: whether the client reads what the server sends.
    """

    user_agent = "grpc-go/1.59.0"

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

    def begin(self, path: str, *fields: tuple[str, str], **options: str) -> int:
        return super().begin(path, ("user-agent", self.user_agent), *fields, **options)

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
        self.connections.drain(Client(self.first).fingerprints.__contains__)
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
        self.assertEqual((self.connections.is_draining, self.connections.clients()), (True, {}))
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

    def test_starved_node_does_not_ask_http_1_clients_to_close(self) -> None:
        self.connections.drain(lambda client: True, Extent.CALLS)
        self.side.connect()
        response = self.side.feed(request("/v3/kv/put", b"{}"))
        self.assertTrue(response.startswith(b"HTTP/1.1 200 "), response)
        self.assertNotIn(b"Connection:", response)

    def test_ipv4_client_has_the_same_fingerprint_on_an_ipv6_socket(self) -> None:
        self.side.connect("::ffff:192.0.2.9")
        self.assertEqual(fingerprint(self.side.transport), self.first)

    def test_only_idle_http_1_connections_are_closed_on_request(self) -> None:
        transports = [self.side.transport]
        for path in ("/v3/kv/deleterange", "/v3/kv/put"):  # the first call stays in progress
            self.side.connect()
            self.side.feed(request(path, b"{}"))
            transports.append(self.side.transport)
        self.connections.close_idle_http_1()
        self.assertEqual([each.disconnecting for each in transports], [False, False, True])

    def test_only_loopback_clients_differ_between_machines(self) -> None:
        for host in ("127.0.0.1", "::1", "::ffff:127.0.0.2", "192.0.2.9"):
            self.side.connect(host)
            here, there = (Client.of(self.side.transport, scope).identified("grpc-go/", "") for scope in (b"a", b"b"))
            self.assertTrue(here.can_move(here.fingerprints.__contains__), host)
            self.assertEqual(here.can_move(there.fingerprints.__contains__), host == "192.0.2.9", host)

    def test_cluster_on_loopback_addresses_is_one_machine(self) -> None:
        self.assertEqual(loopback_scope(["127.0.0.1", "::1", "localhost"]), b"")
        self.assertNotEqual(loopback_scope(["127.0.0.1", "node2.example"]), b"")


class LibraryTests(SynchronousTestCase):
    """A client with the same address on an absent node and on another member."""

    GO, JAVA, RUST = "grpc-go/1.59.0", "grpc-java-netty/1.60.0", "tonic/0.13.1"
    PYTHON, NODE = "grpc-python/1.86.1 grpc-c/50.0.0 (linux; chttp2)", "grpc-node-js/1.14.7"
    CPP = "grpc-c++/1.73.0 grpc-c/48.0.0 (linux; chttp2)"

    def setUp(self) -> None:
        self.absent, self.other = Side(), Side()
        self.extent = Extent.RESUMABLE

    def connect(self, side: Side, user_agent: str | None = None, authority: str = "") -> MovingClient:
        """Open a connection, and make one call if there is a user agent."""
        side.connect()
        client = MovingClient(side)
        if user_agent is not None:
            stream = client.h2.get_next_available_stream_id()
            pseudo = [(":method", "POST"), (":scheme", "http"), (":path", PUT), (":authority", authority)]
            client.h2.send_headers(stream, [*pseudo, ("content-type", "application/grpc"), ("user-agent", user_agent)])
            client.send(stream, with_prefix(put().SerializeToString()))
        return client

    def drain(self) -> None:
        self.absent.port.connections.drain(self.other.port.connections.clients().__contains__, self.extent)

    def is_drained(self, user_agent: str, other_authority: str | None) -> bool:
        self.setUp()
        client = self.connect(self.absent, user_agent, "one")
        self.connect(self.other, other_authority and user_agent, other_authority or "")
        self.drain()
        client.pump()
        return bool(client.goaways)

    def reconnect(self) -> str:
        """Return what has happened to a new connection by the time that the limit for holding it has passed."""
        client = self.connect(self.absent)
        self.absent.clock.advance(HOLD_S_MAX)
        client.pump()
        return "served" if client.has_settings else "closed" if self.absent.transport.disconnecting else "held"

    def test_channel_that_spans_both_nodes_is_drained_and_held_off(self) -> None:
        for user_agent in (self.GO, self.JAVA, self.PYTHON, self.NODE):
            self.assertTrue(self.is_drained(user_agent, "one"), user_agent)
            self.assertEqual(self.reconnect(), "held", user_agent)

    def held(self) -> Any:
        """Open a connection to the absent node, and return its server side."""
        self.connect(self.absent)
        return self.absent.transport.producer

    def poll(self, times: int) -> None:
        for _ in range(times):
            self.absent.port.connections.serve_surplus(self.other.port.connections.clients().__getitem__)
            self.drain()

    def test_go_channel_to_one_endpoint_is_served_once_while_the_main_channel_is_held(self) -> None:
        self.is_drained(self.GO, "one")
        main = self.held()
        self.poll(TOGETHER_POLLS + 1)
        single = self.connect(self.absent)
        self.poll(SETTLE_POLLS)
        single.pump()
        self.assertEqual((main.is_held, single.has_settings, single.goaways), (True, True, []))
        stream = single.call(PUT, put())
        self.poll(1)
        single.pump()
        self.assertEqual((main.is_held, single.status(stream), single.goaways[-1]), (True, (0, ""), stream))

    def test_surplus_among_channels_opened_together_gets_all_served_for_a_moment(self) -> None:
        self.is_drained(self.GO, None)
        both = [self.held()]
        self.poll(TOGETHER_POLLS)
        both.append(self.held())
        self.poll(SETTLE_POLLS)
        self.assertEqual({(each.is_held, each.is_draining) for each in both}, {(False, False)})
        self.poll(SETTLE_POLLS)
        self.assertEqual({each.is_draining for each in both}, {True})

    def test_second_main_channel_is_held_although_it_reaches_the_other_member_later(self) -> None:
        self.is_drained(self.GO, "one")
        both = self.held(), self.held()
        self.poll(SETTLE_POLLS - 1)
        self.connect(self.other)
        self.poll(SETTLE_POLLS)
        self.assertEqual({each.is_held for each in both}, {True})

    def test_held_connection_is_renewed_before_its_client_backs_off(self) -> None:
        self.is_drained(self.GO, "one")
        main = self.connect(self.absent)
        for polls, is_renewed in ((RENEW_POLLS - 1, False), (1, True)):
            self.poll(polls)
            main.pump()
            self.assertEqual((main.has_settings, bool(main.goaways)), (is_renewed, is_renewed))

    def test_cpp_client_is_not_drained_although_its_channel_spans_both_nodes(self) -> None:
        for other_authority in ("one", None):
            self.assertFalse(self.is_drained(self.CPP, other_authority))
            self.assertFalse(self.absent.port.connections.is_draining)

    def test_starved_node_serves_a_new_single_endpoint_client_that_looks_like_a_drained_one(self) -> None:
        self.is_drained(self.PYTHON, "one")
        self.extent = Extent.CALLS
        main = self.held()
        self.poll(RENEW_POLLS)
        single = self.held()
        self.poll(SETTLE_POLLS)
        self.assertEqual((main.is_held, single.is_held), (True, False))

    def test_channel_per_endpoint_is_served(self) -> None:
        for user_agent in (self.PYTHON, self.NODE, self.RUST):
            self.assertFalse(self.is_drained(user_agent, "two"), user_agent)

    def test_balancing_library_is_drained_whatever_its_authority(self) -> None:
        for user_agent in (self.GO, self.JAVA):
            self.assertTrue(self.is_drained(user_agent, "two"), user_agent)

    def test_unused_connection_to_another_member_counts_for_libraries_that_may_balance(self) -> None:
        drained = [self.is_drained(each, None) for each in (self.GO, self.PYTHON, self.NODE, self.RUST)]
        self.assertEqual(drained, [True, True, False, False])

    def test_first_connection_is_judged_by_the_calls_on_another_member(self) -> None:
        for user_agent, outcome in ((self.GO, "held"), (self.NODE, "served"), (self.RUST, "served"), ("x", "closed")):
            self.setUp()
            self.connect(self.other, user_agent, "two")
            self.drain()
            self.assertEqual(self.reconnect(), outcome, user_agent)

    def test_unknown_client_is_held_without_limit_if_all_clients_must_leave(self) -> None:
        self.absent.port.connections.drain(lambda client: True)
        self.assertEqual(self.reconnect(), "held")

    def test_released_connection_outlives_the_limit(self) -> None:
        self.connect(self.other)
        self.drain()
        self.connect(self.absent)
        self.absent.port.connections.resume()
        self.absent.clock.advance(HOLD_S_MAX)
        self.assertFalse(self.absent.transport.disconnecting)


class StreamTests(SynchronousTestCase):
    """The streams of the real services."""

    def setUp(self) -> None:
        self.side = StoredSide()
        self.client = MovingClient(self.side)

    def drain(self, extent: Extent = Extent.RESUMABLE) -> None:
        self.side.port.connections.drain(lambda client: True, extent)
        self.client.pump()

    def keep_alive(self, user_agent: str) -> int:
        """Open a keep-alive stream as a library does."""
        stream = self.client.h2.get_next_available_stream_id()
        pseudo = [(":method", "POST"), (":scheme", "http"), (":path", KEEP_ALIVE), (":authority", "one")]
        self.client.h2.send_headers(stream, [*pseudo, ("content-type", "application/grpc"), ("user-agent", user_agent)])
        self.client.pump()
        return stream

    def endless_streams(self) -> list[int]:
        return [self.client.begin(WATCH), self.client.begin(KEEP_ALIVE), self.observe()]

    def observe(self) -> int:
        return self.client.call(OBSERVE, LeaderRequest(name=b"e"))

    def watch(self, stream: int, **options: Any) -> None:
        message = WatchRequest(create_request={"key": b"quiet", **options})
        self.client.send(stream, with_prefix(message.SerializeToString()), ends=False)

    def progress(self, stream: int) -> list[tuple[int, int]]:
        """Return the watch ID and the revision of each progress notification."""
        responses = self.client.take_responses(WATCH, stream)
        return [(each.watch_id, each.header.revision) for each in responses if not each.created]

    def test_endless_streams_end_as_unavailable_if_everything_must_leave(self) -> None:
        streams = self.endless_streams()
        self.drain(Extent.EVERYTHING)
        self.assertEqual([self.client.status(stream) for stream in streams], [STOPPED] * 3)
        self.assertTrue(self.side.transport.ended)

    def test_observe_stream_stays_while_the_others_of_its_connection_end_and_is_not_awaited(self) -> None:
        connections, streams = self.side.port.connections, self.endless_streams()
        self.client.reads = False
        self.drain()
        self.assertTrue(connections.is_draining)
        streams.append(self.observe())
        self.client.read_on()
        self.drain()
        self.client.ask(PUT, key=b"e/1", value=b"leads")
        self.assertEqual([self.client.status(stream) for stream in streams], [STOPPED, STOPPED, None, None])
        self.assertEqual([each.kv.value for each in self.client.take_responses(OBSERVE, streams[2])], [b"leads"])
        self.assertEqual((connections.is_draining, self.side.transport.ended), (False, False))

    def test_announcement_does_not_await_an_observe_stream_that_a_starved_node_has_kept(self) -> None:
        stream = self.observe()
        self.drain(Extent.CALLS)
        self.drain()
        self.assertEqual((self.client.status(stream), self.side.port.connections.is_draining), (None, False))

    def test_starved_node_sends_goaway_once_and_ends_no_stream(self) -> None:
        path = "/grpc.health.v1.Health/Watch"
        streams = [*self.endless_streams(), self.client.call(path, HealthCheckRequest())]
        self.watch(streams[0])
        self.drain(Extent.CALLS)
        self.drain(Extent.CALLS)
        self.client.ask(PUT, key=b"quiet")
        self.assertEqual([self.client.status(stream) for stream in streams], [None] * 4)
        self.assertEqual((self.client.goaways, self.side.transport.ended), ([frames.STREAM_ID_MAX], False))
        self.assertEqual([len(each.events) for each in self.client.take_responses(WATCH, streams[0])], [0, 1])
        statuses = [each.status for each in self.client.take_responses(path, streams[3])]
        self.assertEqual(statuses, [HealthCheckResponse.SERVING])

    def test_lingering_connection_is_reported_without_a_count_and_closes_with_its_last_stream(self) -> None:
        connections, stream = self.side.port.connections, self.client.begin(KEEP_ALIVE)
        reported = dict.fromkeys(connections.clients(), 0)
        self.drain(Extent.CALLS)
        self.assertEqual((dict(connections.clients()), connections.is_draining), (reported, False))
        self.client.send(stream, b"")
        self.assertTrue(self.side.transport.ended)
        self.side.protocol.connectionLost()
        self.assertEqual(dict(connections.clients()), {})

    def test_announcement_ends_and_awaits_the_streams_that_a_starved_node_has_kept(self) -> None:
        streams = [self.client.begin(path) for path in (WATCH, KEEP_ALIVE)]
        self.drain(Extent.CALLS)
        self.side.port.connections.resume()
        self.drain()
        self.assertEqual([self.client.status(stream) for stream in streams], [STOPPED] * 2)
        self.assertEqual((self.side.port.connections.is_draining, self.side.transport.ended), (True, True))

    def test_client_that_may_not_resume_is_sent_goaway_but_keeps_its_streams_and_is_not_awaited(self) -> None:
        for user_agent in LibraryTests.PYTHON, LibraryTests.RUST, "grpc-dotnet/2.63.0", "":
            self.setUp()
            self.client.user_agent = user_agent
            streams = self.endless_streams()
            self.watch(streams[0])
            self.drain()
            self.client.ask(PUT, key=b"quiet")
            self.assertEqual([self.client.status(stream) for stream in streams], [None] * 3, user_agent)
            self.assertEqual([len(each.events) for each in self.client.take_responses(WATCH, streams[0])], [0, 1])
            self.assertEqual(self.client.goaways, [frames.STREAM_ID_MAX])
            self.assertFalse(self.side.port.connections.is_draining)

    def test_calls_of_a_client_that_keeps_its_streams_are_awaited_until_it_has_read_their_responses(self) -> None:
        connections, reported = self.side.port.connections, []
        connections.on_closed = lambda: reported.append(connections.is_draining)
        self.client.user_agent = LibraryTests.PYTHON
        self.endless_streams()
        self.client.reads = False
        self.drain()
        self.assertTrue(connections.is_draining)
        crossing = self.client.begin(PUT)
        self.client.read_on()
        self.client.reads = False
        self.client.send(crossing, with_prefix(put().SerializeToString()))
        self.assertEqual((connections.is_draining, reported), (True, []))
        self.client.read_on()
        self.assertEqual((self.client.status(crossing), reported), ((0, ""), [False]))

    def test_first_stream_of_a_cpp_client_is_kept_although_it_crosses_the_goaway(self) -> None:
        self.client.reads = False
        self.drain()
        stream = self.keep_alive(LibraryTests.CPP)
        self.client.read_on()
        self.assertEqual((self.client.status(stream), self.side.port.connections.is_draining), (None, False))

    def test_streams_of_all_libraries_end_if_everything_must_leave(self) -> None:
        for user_agent in (LibraryTests.CPP, LibraryTests.RUST, LibraryTests.PYTHON, ""):
            self.setUp()
            stream = self.keep_alive(user_agent)
            self.drain(Extent.EVERYTHING)
            self.assertEqual(self.client.status(stream), STOPPED, user_agent)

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

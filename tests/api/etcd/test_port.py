"""Tests of the etcd API port's connection limit, and of its memory limits for slow clients."""

from typing import Any

from h2.events import ConnectionTerminated
from h2.settings import SettingCodes
from twisted.logger import Logger, formatEvent
from twisted.trial.unittest import TestCase
from wsproto import ConnectionType, WSConnection
from wsproto.events import Request

from tests.api.grpc import in_memory_port
from tests.api.grpc.http1_case import request
from tests.api.grpc.in_memory_port import Client, Side, deleted, put, read
from txvbcast.api.etcd import admission, rpcs
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.etcd.proto.messages import (
    DeleteRangeRequest,
    HealthCheckRequest,
    HealthCheckResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    RangeResponse,
)
from txvbcast.api.grpc.calls import Method
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2 import writer
from txvbcast.api.http2.connection import CLOSE_TIMEOUT_S
from txvbcast.api.http2.frames import ErrorCode
from txvbcast.api.listeners.http_channel import BESIDE_MAX
from txvbcast.api.listeners.receive_budget import BUDGET_BYTES, STALL_S


class ConnectionLimitTests(TestCase):
    """At the connection limit, idle connections are closed and busy ones are kept."""

    def setUp(self) -> None:
        self.side = Side(Limits(connections_max=0))

    def connect(self) -> Any:
        self.side.connect()
        return self.side.transport

    def test_longest_idle_connections_are_closed_first(self) -> None:
        busy = Client(self.side)
        busy.call(in_memory_port.DELETE, DeleteRangeRequest())
        transports = [self.side.transport]
        idle = self.connect()
        client = Client(self.side)
        transports += [idle, self.connect()]
        self.side.feed(request("/version", b"", "GET"))
        transports += [self.connect() for _ in range(BESIDE_MAX - 4)]
        self.assertEqual([each.ended or each.disconnecting for each in transports], [False] * (BESIDE_MAX - 1))
        for _ in range(3):
            self.connect()
        self.assertTrue(idle.ended)
        client.receive(idle.value())
        [end] = [event for event in client.events[0] if isinstance(event, ConnectionTerminated)]
        self.assertEqual(
            (end.error_code, end.additional_data), (0, b"connection limit reached; closing an idle connection")
        )
        self.assertEqual([each.ended or each.disconnecting for each in transports[:4]], [False, True, True, False])

    def test_client_that_does_not_close_is_aborted_after_the_timeout(self) -> None:
        Client(self.side)
        silent = self.connect()
        closed = self.side.port.close()
        self.assertNoResult(closed)
        self.assertEqual((silent.disconnected, silent.disconnecting), (False, True))
        self.side.clock.advance(CLOSE_TIMEOUT_S)
        self.assertTrue(silent.disconnected)


class ProbedSide(Side):
    """A port that also has a gRPC health check."""

    def methods(self) -> list[Method]:
        return [*super().methods(), rpcs.HEALTH_CHECK.bind(lambda request, caller: HealthCheckResponse())]


class AdmissionTests(TestCase):
    """A port whose only slot is taken by a client with a watch."""

    REFUSAL = (
        "etcdserver: this node has reached its limit of 1 connections; use another node, or raise etcd.connections"
    )

    def setUp(self) -> None:
        self.logged: list[str] = []
        self.patch(admission, "log", Logger(observer=lambda event: self.logged.append(formatEvent(event))))
        self.side = ProbedSide(Limits(connections_max=1))
        self.first = Client(self.side)
        self.first.begin(in_memory_port.WATCH)
        self.first_connection = self.side.protocol, self.side.transport

    def client(self) -> Client:
        self.side.connect()
        return Client(self.side)

    def http_1(self, path: str, verb: str = "POST") -> bytes:
        self.side.connect()
        return self.side.feed(request(path, b"{}" if verb == "POST" else b"", verb))

    def test_watch_is_refused_with_a_reason_on_every_protocol_and_logged_once(self) -> None:
        client = self.client()
        self.assertEqual(client.status(client.begin(in_memory_port.WATCH)), (8, self.REFUSAL))
        stream = client.begin("/v3/watch", kind="application/json")
        client.send(stream, b"{}")
        self.assertEqual(client.fields(stream)[":status"], "429")
        responses = [self.http_1("/v3/watch")]
        self.side.connect()
        responses.append(self.side.feed(WSConnection(ConnectionType.CLIENT).send(Request("node", "/v3/watch"))))
        for response in responses:
            self.assertTrue(response.startswith(b"HTTP/1.1 429 ") and self.REFUSAL.encode() in response, response)
        (line,) = self.logged
        self.assertIn("limit of 1 connections and is refusing calls on new connections; raise etcd.connections", line)

    def test_short_calls_use_half_of_the_reserve_and_probes_the_rest(self) -> None:
        statuses = []
        for _ in range(2 * BESIDE_MAX):
            client = self.client()
            stream = client.begin(in_memory_port.DELETE)
            statuses.append(client.status(stream))
        short = admission.SHORT_CALLS_MAX
        self.assertEqual(statuses, [None] * short + [(8, self.REFUSAL)] * (2 * BESIDE_MAX - short))
        self.assertTrue(self.http_1("/version", "GET").startswith(b"HTTP/1.1 200 "))
        client = self.client()
        self.assertEqual(client.status(client.call(rpcs.HEALTH_CHECK.path, HealthCheckRequest())), (0, ""))
        self.assertIn("closing idle connections", self.logged[1])

    def test_connection_within_the_limit_is_served_while_the_reserve_is_in_use(self) -> None:
        self.client().call(in_memory_port.DELETE, DeleteRangeRequest())
        self.side.protocol, self.side.transport = self.first_connection
        self.assertIsNone(self.first.status(self.first.begin(in_memory_port.WATCH)))

    def test_connection_in_the_reserve_can_watch_only_when_a_slot_is_free(self) -> None:
        client = self.client()
        client.call(in_memory_port.DELETE, DeleteRangeRequest())
        self.assertEqual(client.status(client.begin(in_memory_port.WATCH)), (8, self.REFUSAL))
        self.first_connection[0].connectionLost()
        self.assertIsNone(client.status(client.begin(in_memory_port.WATCH)))
        late = self.client()
        self.assertEqual(late.status(late.begin(in_memory_port.WATCH)), (8, self.REFUSAL))


class SlowClientTests(TestCase):
    """The memory that the port holds for slow clients is limited."""

    def test_calls_are_queued_while_too_much_response_data_is_unread(self) -> None:
        self.patch(writer, "UNREAD_BYTES_MAX", 1000)
        client = Client(Side(), window_bytes=100)
        client.acknowledges = False
        large, held, given_up = (
            client.call(in_memory_port.RANGE, read(2000)),
            client.call(in_memory_port.PUT, put()),
            client.begin(in_memory_port.PUT),
        )
        client.send(given_up, with_prefix(put().SerializeToString()))
        client.h2.reset_stream(given_up)
        client.pump()
        self.assertEqual((client.status(held), client.side.services.puts), (None, []))
        client.h2.increment_flow_control_window(1000, large)
        client.pump()
        self.assertEqual(
            (client.status(held), client.status(large), len(client.side.services.puts)), ((0, ""), None, 1)
        )

    def test_resetting_an_unread_response_starts_the_queued_calls(self) -> None:
        self.patch(writer, "UNREAD_BYTES_MAX", 1000)
        client = Client(Side(), window_bytes=100)
        client.acknowledges = False
        large, held = client.call(in_memory_port.RANGE, read(2000)), client.call(in_memory_port.PUT, put())
        client.h2.reset_stream(large)
        client.pump()
        self.assertEqual(client.status(held), (0, ""))

    def test_queued_large_request_loses_its_receive_budget_when_others_wait(self) -> None:
        self.patch(writer, "UNREAD_BYTES_MAX", 1000)
        size = 2_000_000
        slow = Client(Side(), window_bytes=100)
        slow.acknowledges = False
        slow.call(in_memory_port.RANGE, read(2000))
        held = slow.call(in_memory_port.PUT, put(bytes(size)))
        slow.side.connect()
        other = Client(slow.side)
        streams = [other.begin(in_memory_port.PUT) for _ in range(BUDGET_BYTES // size)]
        for stream in streams:
            other.h2.send_data(stream, b"\0" + size.to_bytes(4) + bytes(1000))
        other.pump()
        self.assertLess(other.h2.local_flow_control_window(streams[-1]), 16_384)
        slow.side.clock.advance(STALL_S)
        other.pump()
        self.assertGreater(other.h2.local_flow_control_window(streams[-1]), size - 2000)
        self.assertIsNone(slow.status(held))

    def test_stream_with_unread_responses_gets_no_more_receive_window(self) -> None:
        client = Client(Side(), window_bytes=10)
        client.acknowledges = False
        stream = client.begin(in_memory_port.KEEP_ALIVE)
        requests = with_prefix(LeaseKeepAliveRequest(ID=1).SerializeToString()) * 1000
        sent = 0
        while client.h2.local_flow_control_window(stream) >= len(requests):
            client.send(stream, requests, ends=False)
            sent += 1000
            self.assertLess(sent, 30_000)
        client.acknowledges = True
        client.h2.increment_flow_control_window(1 << 20, stream)
        client.pump()
        self.assertEqual(len(client.messages(stream, LeaseKeepAliveResponse)), sent)
        self.assertGreater(client.h2.local_flow_control_window(stream), len(requests))

    def test_full_transport_pauses_reading_and_holds_back_responses(self) -> None:
        client = Client(Side())
        stream = client.call(in_memory_port.DELETE, DeleteRangeRequest())
        transport = client.side.transport
        transport.producer.pauseProducing()
        self.assertEqual(transport.producerState, "paused")
        client.side.services.pending[0].callback(deleted(5))
        client.pump()
        self.assertEqual(client.body(stream), b"")
        transport.producer.resumeProducing()
        client.pump()
        self.assertEqual((transport.producerState, client.status(stream)), ("producing", (0, "")))

    def test_large_responses_share_the_connection_window(self) -> None:
        client = Client(Side(), window_bytes=1 << 20)
        client.acknowledges = False
        first, second = (client.call(in_memory_port.RANGE, read(60_000)) for _ in range(2))
        client.h2.increment_flow_control_window(40_000)
        client.pump()
        self.assertGreater(len(client.body(second)), 15_000)
        client.h2.increment_flow_control_window(40_000)
        client.pump()
        self.assertEqual([len(client.messages(each, RangeResponse)) for each in (first, second)], [1, 1])

    def test_stalled_large_requests_are_reset_when_the_receive_budget_runs_out(self) -> None:
        size = 2_000_000
        client = Client(Side())
        start = b"\0" + size.to_bytes(4)
        inside = [client.begin(in_memory_port.PUT) for _ in range(BUDGET_BYTES // size)]
        for stream in inside:
            client.h2.send_data(stream, start + bytes(1000))
        client.pump()
        self.assertGreater(client.h2.local_flow_control_window(inside[-1]), size - 2000)
        outside = client.begin(in_memory_port.PUT)
        client.h2.send_data(outside, start + bytes(1000))
        client.pump()
        self.assertLess(client.h2.local_flow_control_window(outside), 16_384)
        client.side.clock.advance(STALL_S)
        client.pump()
        self.assertEqual({client.reset_code(stream) for stream in inside}, {ErrorCode.ENHANCE_YOUR_CALM})
        self.assertGreater(client.h2.local_flow_control_window(outside), size - 2000)
        client.side.protocol.connectionLost()
        self.assertEqual(client.side.clock.getDelayedCalls(), [])


class HeaderTableTests(TestCase):
    def test_client_may_lower_the_size_of_its_header_table(self) -> None:
        """The ``hpack`` decoder rejects a field block that leaves the table larger than the setting."""
        client = Client(Side())
        client.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
        client.pump()
        self.assertEqual(client.status(client.call(in_memory_port.PUT, put())), (0, ""))

"""The port as a whole: how many may connect, who gives way, and what it holds for clients that are slow."""

from __future__ import annotations

from typing import Any

from h2.events import ConnectionTerminated
from twisted.trial.unittest import TestCase

from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Client, Side, deleted, put, read
from tests.api.grpc.test_gateway import request
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.etcd.proto.messages import (
    DeleteRangeRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    RangeResponse,
)
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2 import writer
from txvbcast.api.http2.connection import CLOSE_TIMEOUT_S
from txvbcast.api.http2.frames import ErrorCode
from txvbcast.api.listeners.http_channel import BESIDE_MAX
from txvbcast.api.listeners.receive_budget import BUDGET_BYTES, STILL_S


class ConnectionsTests(TestCase):
    """There is a bound; whoever waits for an answer stays."""

    def setUp(self) -> None:
        self.side = Side(Limits(connections_max=0))

    def connect(self) -> Any:
        self.side.connect()
        return self.side.transport

    def test_who_gives_way(self) -> None:
        """Those that wait for nothing, the longest idle first."""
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
        client.hear(idle.value())
        [end] = [event for event in client.events[0] if isinstance(event, ConnectionTerminated)]
        self.assertEqual((end.error_code, end.additional_data), (0, b"other clients need the place"))
        self.assertEqual([each.ended or each.disconnecting for each in transports[:4]], [False, True, True, False])

    def test_client_that_does_not_leave(self) -> None:
        """It is dropped a moment after the last words."""
        Client(self.side)
        silent = self.connect()
        closed = self.side.port.close()
        self.assertNoResult(closed)
        self.assertEqual((silent.disconnected, silent.disconnecting), (False, True))
        self.side.clock.advance(CLOSE_TIMEOUT_S)
        self.assertTrue(silent.disconnected)


class SlowClientsTests(TestCase):
    """What is held for them has bounds."""

    def test_unread_answers(self) -> None:
        """While too much waits for a client, its next calls do too."""
        self.patch(writer, "UNREAD_BYTES_MAX", 1000)
        client = Client(Side(), window_bytes=100)
        client.takes = False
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

    def test_unread_answer_that_nobody_wants(self) -> None:
        self.patch(writer, "UNREAD_BYTES_MAX", 1000)
        client = Client(Side(), window_bytes=100)
        client.takes = False
        large, held = client.call(in_memory_port.RANGE, read(2000)), client.call(in_memory_port.PUT, put())
        client.h2.reset_stream(large)
        client.pump()
        self.assertEqual(client.status(held), (0, ""))

    def test_large_requests_of_a_slow_client(self) -> None:
        """They take up room until their turn comes, and leave it if others need it."""
        self.patch(writer, "UNREAD_BYTES_MAX", 1000)
        size = 2_000_000
        slow = Client(Side(), window_bytes=100)
        slow.takes = False
        slow.call(in_memory_port.RANGE, read(2000))
        held = slow.call(in_memory_port.PUT, put(bytes(size)))
        slow.side.connect()
        other = Client(slow.side)
        streams = [other.begin(in_memory_port.PUT) for _ in range(BUDGET_BYTES // size)]
        for stream in streams:
            other.h2.send_data(stream, b"\0" + size.to_bytes(4) + bytes(1000))
        other.pump()
        self.assertLess(other.h2.local_flow_control_window(streams[-1]), 16_384)
        slow.side.clock.advance(STILL_S)
        other.pump()
        self.assertGreater(other.h2.local_flow_control_window(streams[-1]), size - 2000)
        self.assertIsNone(slow.status(held))

    def test_requests_of_a_slow_client(self) -> None:
        """It may not send more on a stream on which it leaves the answers unread."""
        client = Client(Side(), window_bytes=10)
        client.takes = False
        stream = client.begin(in_memory_port.KEEP_ALIVE)
        requests = with_prefix(LeaseKeepAliveRequest(ID=1).SerializeToString()) * 1000
        sent = 0
        while client.h2.local_flow_control_window(stream) >= len(requests):
            client.send(stream, requests, ends=False)
            sent += 1000
            self.assertLess(sent, 30_000)
        client.takes = True
        client.h2.increment_flow_control_window(1 << 20, stream)
        client.pump()
        self.assertEqual(len(client.messages(stream, LeaseKeepAliveResponse)), sent)
        self.assertGreater(client.h2.local_flow_control_window(stream), len(requests))

    def test_full_transport(self) -> None:
        """Of a client that does not read, nothing is read, and what it is told waits outside the transport."""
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

    def test_large_answers_take_turns(self) -> None:
        client = Client(Side(), window_bytes=1 << 20)
        client.takes = False
        first, second = (client.call(in_memory_port.RANGE, read(60_000)) for _ in range(2))
        client.h2.increment_flow_control_window(40_000)
        client.pump()
        self.assertGreater(len(client.body(second)), 15_000)
        client.h2.increment_flow_control_window(40_000)
        client.pump()
        self.assertEqual([len(client.messages(each, RangeResponse)) for each in (first, second)], [1, 1])

    def test_no_room_for_large_requests(self) -> None:
        """All clients together may have so many under way; who stands still gives way to who waits."""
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
        client.side.clock.advance(STILL_S)
        client.pump()
        self.assertEqual({client.reset_code(stream) for stream in inside}, {ErrorCode.ENHANCE_YOUR_CALM})
        self.assertGreater(client.h2.local_flow_control_window(outside), size - 2000)
        client.side.protocol.connectionLost()
        self.assertEqual(client.side.clock.getDelayedCalls(), [])

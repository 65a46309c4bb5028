"""Tests of the counters of each method's calls, over gRPC and the JSON gateway."""

from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.api.grpc.http1_case import request
from tests.api.grpc.in_memory_port import DELETE, KEEP_ALIVE, PUT, RANGE, TXN, WATCH, Client, Side, put, read
from txvbcast.api.etcd.proto.messages import DeleteRangeRequest, LeaseKeepAliveRequest, RequestOp, TxnRequest
from txvbcast.api.grpc.calls import Code, Method
from txvbcast.api.grpc.dispatch import STOPPED


class CountedSide(Side):
    def methods(self) -> list[Method]:
        methods = super().methods()
        self.stats = {method.path: method.stats for method in methods}
        return methods


class CallStatsTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.side = CountedSide()

    def assert_counted(self, path: str, started: int, **handled: int) -> None:
        stats = self.side.stats[path]
        self.assertEqual(stats.started, started)
        self.assertEqual({code.name: count for code, count in stats.handled.items() if count}, handled)
        self.assertEqual(stats.durations.count, sum(handled.values()))

    def test_unary_calls_are_counted_once_with_their_status(self) -> None:
        client = Client(self.side)
        client.call(TXN, TxnRequest())
        client.call(TXN, TxnRequest(success=[RequestOp()]))
        client.begin(TXN, ("grpc-timeout", "soon"))
        self.assert_counted(TXN, 3, OK=1, NOT_FOUND=1, INTERNAL=1)
        self.assert_counted(PUT, 0)

    def test_abandoned_calls_are_counted_as_cancelled_or_expired(self) -> None:
        client = Client(self.side)
        client.call(DELETE, DeleteRangeRequest(), ("grpc-timeout", "1S"))
        client.h2.reset_stream(client.call(DELETE, DeleteRangeRequest()))
        self.assert_counted(DELETE, 2)
        client.pump()
        self.side.clock.advance(2)
        self.assert_counted(DELETE, 2, CANCELLED=1, DEADLINE_EXCEEDED=1)

    def test_message_sizes_are_counted(self) -> None:
        client = Client(self.side)
        for path, message in ((RANGE, read(1000)), (KEEP_ALIVE, LeaseKeepAliveRequest(ID=7))):
            body = client.body(client.call(path, message))
            stats = self.side.stats[path]
            self.assertEqual((stats.received_bytes, stats.sent_bytes), (message.ByteSize(), len(body) - 5))

    def test_streams_are_counted_when_they_end_and_a_drained_one_is_no_failure(self) -> None:
        client = Client(self.side)
        client.begin(WATCH, ("refused", "yes"))
        drained, reset, _ = (client.begin(WATCH) for _ in range(3))
        self.assert_counted(WATCH, 4, UNAVAILABLE=1)
        self.side.services.streams[0].stream.end(STOPPED)
        self.side.services.streams[2].stream.end()
        client.h2.reset_stream(reset)
        client.pump()
        self.assertEqual(client.status(drained), (Code.UNAVAILABLE, STOPPED.message))
        self.assert_counted(WATCH, 4, UNAVAILABLE=1, CANCELLED=2, OK=1)

    def test_gateway_calls_are_counted(self) -> None:
        self.side.feed(request("/v3/kv/put", b"{}"))
        self.side.feed(request("/v3/kv/put", b"{"))
        self.side.feed(request("/v3/kv/deleterange", b"{}"))
        self.side.protocol.connectionLost(Failure(ConnectionDone()))
        self.assert_counted(PUT, 2, OK=1, INVALID_ARGUMENT=1)
        self.assert_counted(DELETE, 1, CANCELLED=1)

    def test_each_port_has_its_own_counters(self) -> None:
        Client(CountedSide()).call(PUT, put())
        self.assert_counted(PUT, 0)

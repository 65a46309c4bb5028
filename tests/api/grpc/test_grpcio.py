"""Tests of the gRPC server with grpcio as the client, over loopback."""

import queue
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc
from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import TestCase

from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Services, deleted, put, read
from tests.patience import WAIT_S
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.etcd.proto.messages import (
    DeleteRangeRequest,
    RequestOp,
    SnapshotRequest,
    TxnRequest,
    WatchRequest,
    WatchResponse,
)
from txvbcast.api.etcd.rpcs import STREAMING, UNARY

reactor: Any = _reactor
POLL_INTERVAL_S = 0.001


class GrpcioTests(TestCase):
    """The client runs in a thread, and the port in the reactor."""

    timeout = WAIT_S

    def setUp(self) -> None:
        self.services = Services()
        self.port = EtcdPort(self.services.methods(), {}, reactor)
        listening = reactor.listenTCP(0, self.port, interface="127.0.0.1")
        self.channel = grpc.insecure_channel(
            f"127.0.0.1:{listening.getHost().port}", [("grpc.max_receive_message_length", -1)]
        )
        self.addCleanup(listening.stopListening)
        self.addCleanup(self.port.close)
        self.addCleanup(deferToThread, self.channel.close)

    def method(self, path: str) -> Any:
        """Return a client stub for a method."""
        method = (UNARY | STREAMING)[path]
        make = self.channel.unary_unary if path in UNARY else self.channel.stream_stream
        return make(path, method.request.SerializeToString, method.response.FromString)

    async def until(self, holds: Callable[[], Any]) -> None:
        """Wait for a condition."""
        while not holds():
            waiting: Deferred[None] = Deferred()
            reactor.callLater(POLL_INTERVAL_S, waiting.callback, None)
            await waiting

    async def test_unary_call_delivers_metadata_and_returns_ok(self) -> None:
        response, call = await deferToThread(
            self.method(in_memory_port.PUT).with_call, put(), metadata=[("token", "t")]
        )
        self.assertEqual((response.header.revision, call.code()), (1, grpc.StatusCode.OK))
        self.assertEqual(self.services.callers[0].metadata["token"], "t")

    async def test_gzip_request_is_decompressed(self) -> None:
        await deferToThread(self.method(in_memory_port.PUT), put(b"x" * 5000), compression=grpc.Compression.Gzip)
        self.assertEqual(self.services.puts, [put(b"x" * 5000)])

    async def test_messages_larger_than_all_windows_are_delivered(self) -> None:
        await deferToThread(self.method(in_memory_port.PUT), put(b"x" * 2_000_000))
        response = await deferToThread(self.method(in_memory_port.RANGE), read(20_000_000))
        self.assertEqual(len(response.kvs[0].value), 20_000_000)

    async def failure(self, path: str, request: Any, **more: Any) -> tuple[Any, str]:
        """Make a call that must fail, and return its status code and message."""
        try:
            await deferToThread(self.method(path), request, **more)
        except grpc.RpcError as error:
            return error.code(), error.details()
        raise AssertionError("the call did not fail")

    async def test_errors_reach_the_client_with_their_status_codes(self) -> None:
        self.assertEqual(
            await self.failure(in_memory_port.TXN, TxnRequest(success=[RequestOp()])),
            (grpc.StatusCode.NOT_FOUND, "etcdserver: 100 % \u2026 not found"),
        )
        self.assertEqual(
            await self.failure(in_memory_port.PUT, put(bytes(2_700_000))),
            (grpc.StatusCode.RESOURCE_EXHAUSTED, "grpc: received message larger than max (2700008 vs. 2621440)"),
        )
        code, _ = await self.failure(in_memory_port.DELETE, DeleteRangeRequest(), timeout=2.0)
        self.assertEqual(code, grpc.StatusCode.DEADLINE_EXCEEDED)
        await self.until(lambda: self.services.given_up)

    async def test_cancelling_a_call_cancels_its_deferred(self) -> None:
        call = self.method(in_memory_port.DELETE).future(DeleteRangeRequest())
        await self.until(lambda: self.services.pending)
        call.cancel()
        await self.until(lambda: self.services.given_up)

    async def test_concurrent_calls_on_one_connection_complete_out_of_order(self) -> None:
        delete = self.method(in_memory_port.DELETE)
        calls = [delete.future(DeleteRangeRequest(key=str(number).encode())) for number in range(500)]
        await self.until(lambda: len(self.services.pending) == 500)
        for number, pending in reversed(list(enumerate(self.services.pending))):
            pending.callback(deleted(number))
        responses = await gatherResults([deferToThread(call.result) for call in calls])
        self.assertEqual(sorted(response.deleted for response in responses), list(range(500)))

    async def test_bidirectional_stream_runs_until_both_sides_end(self) -> None:
        requests: queue.Queue[Any] = queue.Queue()
        call = self.method(in_memory_port.WATCH)(iter(requests.get, None))
        await self.until(lambda: self.services.streams)
        [watch] = self.services.streams
        for number in range(3):
            requests.put(WatchRequest())
            watch.stream.send(WatchResponse(watch_id=number))
            self.assertEqual((await deferToThread(next, call)).watch_id, number)
        requests.put(None)
        await self.until(lambda: "half closed" in watch.got)
        self.assertEqual(watch.got, [WatchRequest()] * 3 + ["half closed"])
        watch.stream.end()
        self.assertEqual(await deferToThread(list, call), [])

    async def test_slow_reader_does_not_block_other_calls(self) -> None:
        hold = threading.Event()

        def requests() -> Iterator[Any]:
            yield SnapshotRequest()
            hold.wait()

        call = self.method(in_memory_port.SNAPSHOT)(requests())
        first = await deferToThread(next, call)
        await deferToThread(self.method(in_memory_port.PUT), put())
        self.assertEqual(first.remaining_bytes, in_memory_port.Snapshot.CHUNKS - 1)
        rest = await deferToThread(list, call)
        self.assertEqual(len(rest), in_memory_port.Snapshot.CHUNKS - 1)
        hold.set()

    async def test_stopping_the_node_fails_a_pending_call_as_unavailable(self) -> None:
        call = self.method(in_memory_port.DELETE).future(DeleteRangeRequest())
        await self.until(lambda: self.services.pending)
        await self.port.close()
        error = await deferToThread(call.exception)
        self.assertEqual((error.code(), error.details()), (grpc.StatusCode.UNAVAILABLE, "etcdserver: server stopped"))

"""In-memory tests of gRPC over HTTP/2, with the ``h2`` library as the client."""

import gzip
from typing import Any

from h2.events import ConnectionTerminated
from h2.settings import SettingCodes
from twisted.trial.unittest import TestCase

from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Client, Side, deleted, put, read
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.etcd.proto.messages import (
    CompactionRequest,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    PutResponse,
    RangeResponse,
    RequestOp,
    SnapshotRequest,
    SnapshotResponse,
    TxnRequest,
    WatchCancelRequest,
    WatchRequest,
    WatchResponse,
)
from txvbcast.api.grpc.calls import CallError, Code
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2 import frames
from txvbcast.api.http2.frames import ErrorCode


class UnaryTests(TestCase):
    """Unary calls."""

    def setUp(self) -> None:
        self.side = Side()
        self.client = Client(self.side)

    def test_call_returns_its_response_and_status_ok(self) -> None:
        stream = self.client.call(in_memory_port.PUT, put())
        self.assertEqual([response.header.revision for response in self.client.messages(stream, PutResponse)], [1])
        self.assertEqual(self.client.status(stream), (0, ""))
        self.assertEqual(self.client.fields(stream)["content-type"], "application/grpc")
        self.assertEqual(self.side.services.puts, [put()])

    def test_service_receives_the_peer_address_and_metadata(self) -> None:
        self.client.call(in_memory_port.PUT, put(), ("token", "t\xf6ken"), ("x", "1"), ("x", "2"))
        [caller] = self.side.services.callers
        self.assertEqual(caller.peer, "192.0.2.9:40000")
        self.assertEqual(caller.metadata["token"].encode("latin-1").decode(), "t\xf6ken")
        self.assertEqual(caller.metadata["x"], "1,2")

    def test_input_split_at_every_byte_is_served(self) -> None:
        client = Client(Side(), cut=lambda data: (data[at : at + 1] for at in range(len(data))))
        stream = client.call(in_memory_port.PUT, put(b"x" * 300))
        self.assertEqual((client.status(stream), client.side.services.puts), ((0, ""), [put(b"x" * 300)]))

    def test_message_split_across_frames_is_reassembled(self) -> None:
        stream = self.client.begin(in_memory_port.PUT)
        data = with_prefix(put().SerializeToString())
        for at in range(len(data)):
            self.client.send(stream, data[at : at + 1], ends=False)
        self.assertIsNone(self.client.status(stream))
        self.client.send(stream, b"")
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_padded_data_frame_is_accepted(self) -> None:
        stream = self.client.begin(in_memory_port.PUT)
        self.client.h2.send_data(stream, with_prefix(put().SerializeToString()), end_stream=True, pad_length=255)
        self.client.pump()
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_trailers_can_end_a_request(self) -> None:
        stream = self.client.begin(in_memory_port.PUT)
        self.client.send(stream, with_prefix(put().SerializeToString()), ends=False)
        self.client.h2.send_headers(stream, [("x-checksum", "1")], end_stream=True)
        self.client.pump()
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_large_request_headers_are_accepted(self) -> None:
        fields = [(f"x-{number}", "y" * 2000) for number in range(7)]
        stream = self.client.call(in_memory_port.PUT, put(), *fields)
        self.assertEqual(self.client.status(stream), (0, ""))
        self.assertEqual(self.side.services.callers[0].metadata["x-6"], "y" * 2000)

    def test_responses_can_complete_out_of_order(self) -> None:
        first, second = (self.client.call(in_memory_port.DELETE, DeleteRangeRequest()) for _ in range(2))
        self.assertEqual((self.client.status(first), self.client.status(second)), (None, None))
        self.side.services.pending[1].callback(deleted(2))
        self.client.pump()
        self.assertEqual((self.client.status(first), self.client.status(second)), (None, (0, "")))
        self.side.services.pending[0].callback(deleted(1))
        self.client.pump()
        self.assertEqual([response.deleted for response in self.client.messages(first, DeleteRangeResponse)], [1])

    def test_coroutine_handler_can_respond_or_fail(self) -> None:
        stream = self.client.call(in_memory_port.COMPACT, CompactionRequest())
        self.side.services.pending[0].callback(None)
        self.client.pump()
        self.assertEqual(self.client.status(stream), (0, ""))
        stream = self.client.call(in_memory_port.COMPACT, CompactionRequest(revision=-1))
        self.assertEqual(self.client.status(stream), (Code.OUT_OF_RANGE, "too low"))

    def test_call_errors_are_sent_as_percent_encoded_trailers(self) -> None:
        stream = self.client.call(in_memory_port.TXN, TxnRequest(success=[RequestOp()]))
        self.assertEqual(self.client.status(stream), (5, "etcdserver: 100 %25 %E2%80%A6 not found"))
        self.assertEqual(self.client.body(stream), b"")
        stream = self.client.call(in_memory_port.DELETE, DeleteRangeRequest())
        self.side.services.pending[0].errback(CallError(Code.UNAVAILABLE, "etcdserver: request timed out"))
        self.client.pump()
        self.assertEqual(self.client.status(stream), (14, "etcdserver: request timed out"))

    def test_service_bugs_are_logged_and_reported_without_details(self) -> None:
        message = "internal error; see the node's log"
        for path, request in (
            (in_memory_port.TXN, TxnRequest(failure=[RequestOp()])),
            (in_memory_port.GRANT, LeaseGrantRequest(ID=1)),
        ):
            self.assertEqual(self.client.status(self.client.call(path, request)), (13, message))
        stream = self.client.call(in_memory_port.DELETE, DeleteRangeRequest())
        self.side.services.pending[0].callback("no message")
        self.client.pump()
        self.assertEqual(self.client.status(stream), (13, message))
        self.assertEqual(len(self.flushLoggedErrors()), 3)

    def test_unknown_method_is_unimplemented(self) -> None:
        for path, message in (
            ("/etcdserverpb.KV/Nothing", "unknown method Nothing for service etcdserverpb.KV"),
            ("/etcdserverpb.Nothing/Range", "unknown service etcdserverpb.Nothing"),
            ("nothing", "malformed method name: 'nothing'"),
        ):
            stream = self.client.begin(path)  # rejected immediately, because the method might be streaming
            self.assertEqual(self.client.status(stream), (12, message))
            self.assertEqual(self.client.reset_code(stream), ErrorCode.NO_ERROR)

    def test_stream_without_a_request_message_fails(self) -> None:
        stream = self.client.begin(in_memory_port.PUT)
        self.client.send(stream, b"")
        self.assertEqual(self.client.status(stream), (13, "the stream ended without a request message"))

    def test_malformed_request_message_fails(self) -> None:
        stream = self.client.begin(in_memory_port.PUT)
        self.client.send(stream, with_prefix(b"\xff"))
        status = self.client.status(stream)
        assert status is not None
        self.assertEqual(status[0], 13)
        self.assertIn("grpc: error unmarshalling request", status[1])

    def test_stream_reset_cancels_the_call(self) -> None:
        stream = self.client.call(in_memory_port.DELETE, DeleteRangeRequest())
        self.client.h2.reset_stream(stream)
        self.client.pump()
        self.assertEqual(self.side.services.given_up, self.side.services.pending[:1])
        self.assertEqual(self.client.status(self.client.call(in_memory_port.PUT, put())), (0, ""))

    def test_connection_loss_cancels_the_call(self) -> None:
        self.client.call(in_memory_port.DELETE, DeleteRangeRequest())
        self.side.protocol.connectionLost()
        self.assertEqual(self.side.services.given_up, self.side.services.pending)
        self.assertEqual(self.side.clock.getDelayedCalls(), [])


class CompressionTests(TestCase):
    """Compressed requests. Responses are never compressed."""

    def setUp(self) -> None:
        self.side = Side(Limits(message_bytes_max=1000))
        self.client = Client(self.side)

    def call(self, packed: bytes, *fields: tuple[str, str]) -> Any:
        stream = self.client.begin(in_memory_port.PUT, *fields)
        self.client.send(stream, b"\x01" + len(packed).to_bytes(4) + packed)
        return self.client.status(stream)

    def test_gzip_request_is_decompressed(self) -> None:
        packed = gzip.compress(put().SerializeToString())
        self.assertEqual(self.call(packed, ("grpc-encoding", "gzip")), (0, ""))
        self.assertEqual(self.side.services.puts, [put()])

    def test_decompression_bomb_is_rejected(self) -> None:
        packed = gzip.compress(bytes(900_000))
        self.assertEqual(
            self.call(packed, ("grpc-encoding", "gzip")), (8, "grpc: received message larger than max (1001 vs. 1000)")
        )

    def test_corrupt_data_or_unsupported_encoding_is_rejected(self) -> None:
        for packed, encoding, code, message in (
            (b"x", "gzip", 13, "grpc: failed to decompress the received message"),
            (b"x", "snappy", 12, "grpc: Decompressor is not installed for grpc-encoding 'snappy'"),
            (b"x", "identity", 13, "grpc: compressed flag set with identity or empty encoding"),
        ):
            status = self.call(packed, ("grpc-encoding", encoding))
            self.assertEqual(status[0], code)
            self.assertIn(message, status[1])


class DeadlineTests(TestCase):
    """Deadlines from ``grpc-timeout``."""

    def setUp(self) -> None:
        self.side = Side()
        self.client = Client(self.side)

    def advance(self, seconds: float) -> None:
        self.side.clock.advance(seconds)
        self.client.pump()

    def test_calls_and_streams_fail_when_their_deadline_passes(self) -> None:
        late = self.client.call(in_memory_port.DELETE, DeleteRangeRequest(), ("grpc-timeout", "500m"))
        later = self.client.call(in_memory_port.DELETE, DeleteRangeRequest(), ("grpc-timeout", "2S"))
        watch = self.client.begin(in_memory_port.WATCH, ("grpc-timeout", "1000000u"))
        self.advance(0.4)
        self.assertIsNone(self.client.status(late))
        self.advance(0.2)
        self.assertEqual(self.client.status(late), (4, "context deadline exceeded"))
        self.assertEqual(self.side.services.given_up, self.side.services.pending[:1])
        self.assertIsNone(self.client.status(watch))
        self.advance(0.5)
        self.assertEqual(self.client.status(watch), (4, "context deadline exceeded"))
        self.assertEqual(self.side.services.streams[0].got, ["lost"])
        self.side.services.pending[1].callback(deleted(1))
        self.client.pump()
        self.assertEqual(self.client.status(later), (0, ""))
        self.advance(10)
        self.assertEqual(self.side.clock.getDelayedCalls(), [])

    def test_huge_timeout_does_not_overflow_the_timer(self) -> None:
        stream = self.client.call(in_memory_port.DELETE, DeleteRangeRequest(), ("grpc-timeout", "99999999H"))
        for _ in range(3):
            self.advance(3600)
        self.assertIsNone(self.client.status(stream))
        self.assertLessEqual(self.side.clock.getDelayedCalls()[0].getTime() - self.side.clock.seconds(), 3600)

    def test_malformed_timeout_is_rejected(self) -> None:
        for text in ("5", "S", "123456789S", "-1S", "1.5S", "5s"):
            stream = self.client.begin(in_memory_port.PUT, ("grpc-timeout", text))
            self.assertEqual(self.client.status(stream), (13, f"malformed grpc-timeout: '{text}'"))


class StreamTests(TestCase):
    """Streaming calls."""

    def setUp(self) -> None:
        self.side = Side()
        self.client = Client(self.side)

    def open(self) -> tuple[int, in_memory_port.Receiver]:
        stream = self.client.begin(in_memory_port.WATCH)
        return stream, self.side.services.streams[-1]

    def test_messages_flow_in_both_directions(self) -> None:
        stream, receiver = self.open()
        requests = [WatchRequest(cancel_request=WatchCancelRequest(watch_id=number)) for number in range(5)]
        data = b"".join(with_prefix(request.SerializeToString()) for request in requests)
        self.client.send(stream, data[:9], ends=False)  # one message and part of the next
        self.client.send(stream, data[9:], ends=False)
        self.assertEqual(receiver.got, requests)
        for number in range(3):
            receiver.stream.send(WatchResponse(watch_id=number))
        self.client.pump()
        self.assertEqual([each.watch_id for each in self.client.messages(stream, WatchResponse)], [0, 1, 2])
        self.assertIsNone(self.client.status(stream))

    def test_half_closed_client_still_receives_responses(self) -> None:
        stream, receiver = self.open()
        self.client.send(stream, b"")
        self.assertEqual(receiver.got, ["half closed"])
        receiver.stream.send(WatchResponse(watch_id=1))
        receiver.stream.end()
        receiver.stream.send(WatchResponse(watch_id=2))
        receiver.stream.end()
        self.client.pump()
        self.assertEqual(len(self.client.messages(stream, WatchResponse)), 1)
        self.assertEqual(self.client.status(stream), (0, ""))
        self.assertEqual(receiver.got, ["half closed", "lost"])

    def test_service_can_end_the_stream_on_half_close(self) -> None:
        stream = self.client.begin(in_memory_port.KEEP_ALIVE)
        self.client.send(stream, with_prefix(LeaseKeepAliveRequest(ID=7).SerializeToString()))
        self.assertEqual([each.ID for each in self.client.messages(stream, LeaseKeepAliveResponse)], [7])
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_handler_can_reject_a_stream(self) -> None:
        stream = self.client.begin(in_memory_port.WATCH, ("refused", "1"))
        self.assertEqual(self.client.status(stream), (14, "etcdserver: no leader"))

    def test_error_is_delivered_after_earlier_messages(self) -> None:
        stream, receiver = self.open()
        receiver.stream.send(WatchResponse(watch_id=1))
        receiver.stream.end(CallError(Code.UNAVAILABLE, "etcdserver: no leader"))
        self.client.pump()
        self.assertEqual(len(self.client.messages(stream, WatchResponse)), 1)
        self.assertEqual(self.client.status(stream), (14, "etcdserver: no leader"))

    def test_stream_reset_notifies_the_service_and_later_sends_are_ignored(self) -> None:
        stream, receiver = self.open()
        self.client.h2.reset_stream(stream)
        self.client.pump()
        self.assertEqual(receiver.got, ["lost"])
        receiver.stream.send(WatchResponse())
        receiver.stream.end()

    def test_exception_in_a_receiver_ends_the_stream_and_is_logged(self) -> None:
        for name in ("received", "half_closed", "lost"):
            stream, receiver = self.open()
            self.patch(receiver, name, lambda *args: 1 / 0)
            self.client.send(stream, with_prefix(b""))
            receiver.stream.end()
            self.client.pump()
            self.assertIsNotNone(self.client.status(stream))
            self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_oversized_message_ends_the_stream(self) -> None:
        stream, receiver = self.open()
        self.client.send(stream, b"\0\xff\0\0\0", ends=False)
        self.assertEqual(
            self.client.status(stream), (8, "grpc: received message larger than max (4278190080 vs. 2621440)")
        )
        self.assertEqual(receiver.got, ["lost"])

    def test_receive_window_of_a_long_stream_is_replenished(self) -> None:
        stream, receiver = self.open()
        request = WatchRequest(cancel_request=WatchCancelRequest(watch_id=1))
        for _ in range(20):
            self.client.send(stream, with_prefix(request.SerializeToString()) * 1000, ends=False)
        self.assertEqual(len(receiver.got), 20_000)


class FlowControlTests(TestCase):
    """Flow control in both directions."""

    def test_request_larger_than_the_initial_window_is_received(self) -> None:
        client = Client(Side())
        for size in (16_000, 16_384, 70_000, 2_000_000):
            stream = client.call(in_memory_port.PUT, put(bytes(size)))
            self.assertEqual(client.status(stream), (0, ""), size)
        self.assertEqual([len(each.value) for each in client.side.services.puts], [16_000, 16_384, 70_000, 2_000_000])

    def test_large_messages_in_a_stream_are_received(self) -> None:
        client = Client(Side())
        stream = client.begin(in_memory_port.WATCH)
        [receiver] = client.side.services.streams
        request = WatchRequest()
        request.create_request.key = bytes(300_000)
        client.send(stream, with_prefix(request.SerializeToString()) * 4, ends=False)
        self.assertEqual(receiver.got, [request] * 4)

    def test_large_response_is_sent_as_the_window_opens(self) -> None:
        client = Client(Side(), window_bytes=1000)
        stream = client.call(in_memory_port.RANGE, read(100_000))
        self.assertEqual(len(client.messages(stream, RangeResponse)[0].kvs[0].value), 100_000)
        self.assertEqual(client.status(stream), (0, ""))

    def test_blocked_stream_does_not_block_other_streams(self) -> None:
        client = Client(Side(), window_bytes=10)
        client.acknowledges = False
        large = client.call(in_memory_port.RANGE, read(100))
        small = client.call(in_memory_port.PUT, put())
        self.assertEqual((len(client.body(large)), client.status(large), client.status(small)), (10, None, (0, "")))
        client.h2.increment_flow_control_window(1000, large)
        client.pump()
        self.assertEqual((len(client.body(large)), client.status(large)), (109, (0, "")))

    def test_settings_can_make_a_send_window_negative_and_reopen_it(self) -> None:
        client = Client(Side(), window_bytes=100)
        client.acknowledges = False
        stream = client.call(in_memory_port.RANGE, read(200))
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 10})
        client.pump()
        client.h2.increment_flow_control_window(50, stream)
        client.pump()
        self.assertEqual(len(client.body(stream)), 100)
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 300})
        client.pump()
        self.assertEqual(client.status(stream), (0, ""))

    def test_connection_window_limits_all_streams_together(self) -> None:
        client = Client(Side())
        client.acknowledges = False
        streams = [client.call(in_memory_port.RANGE, read(50_000)) for _ in range(3)]
        self.assertEqual(sum(len(client.body(stream)) for stream in streams), frames.WINDOW_BYTES)
        client.h2.increment_flow_control_window(1_000_000)
        client.pump()
        self.assertEqual([client.status(stream) for stream in streams], [(0, "")] * 3)

    def test_service_resumes_when_a_full_stream_drains(self) -> None:
        client = Client(Side(), window_bytes=1000)
        client.acknowledges = False
        stream = client.begin(in_memory_port.SNAPSHOT)
        client.send(stream, with_prefix(SnapshotRequest().SerializeToString()))
        self.assertEqual(len(client.body(stream)), 1000)
        client.acknowledges = True
        client.h2.acknowledge_received_data(1000, stream)
        client.pump()
        self.assertEqual(len(client.messages(stream, SnapshotResponse)), in_memory_port.Snapshot.CHUNKS)
        self.assertEqual(client.status(stream), (0, ""))


class ConnectionTests(TestCase):
    """Connection-level behaviour: shutdown and the stream limit."""

    def test_stopping_the_node_fails_all_calls_and_sends_goaway(self) -> None:
        client = Client(Side())
        unary = client.call(in_memory_port.DELETE, DeleteRangeRequest())
        watch = client.begin(in_memory_port.WATCH)
        half = client.begin(in_memory_port.PUT)
        closed = client.side.port.close()
        client.pump()
        for stream in (unary, watch, half):
            self.assertEqual(client.status(stream), (14, "etcdserver: server stopped"))
        [end] = [event for event in client.events[0] if isinstance(event, ConnectionTerminated)]
        self.assertEqual((end.error_code, end.last_stream_id, end.additional_data), (0, half, b"the node is stopping"))
        self.assertTrue(client.side.transport.ended)
        self.assertNoResult(closed)
        self.assertIsNone(client.side.port.buildProtocol(None))
        client.side.protocol.connectionLost()
        self.successResultOf(closed)
        self.assertEqual(client.side.clock.getDelayedCalls(), [])

    def test_stream_beyond_the_concurrency_limit_is_refused(self) -> None:
        client = Client(Side(Limits(streams_max=2)))
        client.h2.remote_settings[SettingCodes.MAX_CONCURRENT_STREAMS] = 100
        client.h2.remote_settings.acknowledge()
        first, _ = (client.call(in_memory_port.DELETE, DeleteRangeRequest()) for _ in range(2))
        third = client.begin(in_memory_port.DELETE)
        self.assertEqual(client.reset_code(third), ErrorCode.REFUSED_STREAM)
        client.side.services.pending[0].callback(deleted(1))
        client.pump()
        self.assertEqual(client.status(first), (0, ""))
        self.assertEqual(client.status(client.call(in_memory_port.PUT, put())), (0, ""))

    def test_64_bit_lease_id_reaches_the_client(self) -> None:
        client = Client(Side())
        stream = client.call(in_memory_port.GRANT, LeaseGrantRequest())
        self.assertEqual(client.messages(stream, LeaseGrantResponse)[0].ID, 1 << 40)

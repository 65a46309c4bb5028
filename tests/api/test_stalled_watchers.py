"""On all ports, stalled watchers of a large revision share its bytes, and hold up nobody."""

import json
from base64 import b64decode

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.test.requesthelper import DummyChannel
from wsproto import ConnectionType, WSConnection, events

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.grpc.in_memory_port import WATCH
from tests.api.http.test_kv_watch import seqs
from tests.api.native.native_case import FACTS, HELLO
from tests.api.test_response_budget import Socket, stored_node
from txvbcast.api.etcd import server
from txvbcast.api.etcd.proto.messages import WatchRequest
from txvbcast.api.grpc.dispatch import ServedStream
from txvbcast.api.grpc.framing import with_prefix as framed
from txvbcast.api.http.kv_watch import KeyWatch
from txvbcast.api.http.site import ApiRequest
from txvbcast.api.listeners import response_budget
from txvbcast.api.listeners.response_budget import SMALL_BYTES, STALL_S, ResponseBudget, Share
from txvbcast.api.listeners.send_queue import SendQueue
from txvbcast.api.native.protocol import ClientPort
from txvbcast.api.native.registry import ClientConnections
from txvbcast.wire import client_messages as m
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.key_range import with_prefix
from txvbcast.wire.kv_operations import PutOp, encode_command

VALUE = b"".join(b"%9d " % number for number in range(60_000))
STALLED = 8


class StalledCase(SynchronousTestCase):
    """The budget has room for a few responses, but not for one per stalled watcher."""

    def setUp(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", 3 * len(VALUE))
        self.clock = Clock()
        self.budget = ResponseBudget(self.clock)


class SendQueueTests(StalledCase):
    def queue(self) -> tuple[SendQueue, list[bytes]]:
        """Return a queue, and the buffer of a transport that takes one piece."""
        buffer: list[bytes] = []
        queue = SendQueue(
            self.budget, lambda piece, _: buffer.append(piece), lambda: bool(buffer), lambda: buffer.append(b"aborted")
        )
        return queue, buffer

    def test_equal_messages_are_charged_once_until_the_last_is_sent(self) -> None:
        queues = [self.queue()[0] for _ in range(3)]
        for queue in queues:
            queue.send(bytes(bytearray(VALUE)))
        for queue in queues:
            self.assertEqual(self.budget.used_bytes, len(VALUE))
            queue.clear()
        self.assertEqual(self.budget.used_bytes, 0)

    def test_pieces_are_bounded_and_keep_the_order_and_the_ends_of_messages(self) -> None:
        (queue, buffer), pieces = self.queue(), []
        queue.send(VALUE)
        queue.send(b"small")
        while buffer:
            pieces.append(buffer.pop())
            queue.flush()
        self.assertEqual((b"".join(pieces[:-1]), pieces[-1], self.budget.used_bytes), (VALUE, b"small", 0))
        self.assertEqual(max(map(len, pieces)), SMALL_BYTES)

    def test_different_messages_fill_the_budget_and_only_the_stalled_stream_is_aborted(self) -> None:
        (slow, slow_buffer), (stalled, stalled_buffer) = self.queue(), self.queue()
        slow.send(VALUE * 3)
        stalled.send(VALUE)
        admitted = self.budget.admit(Share(self.fail))
        for _ in range(5):
            self.clock.advance(STALL_S / 2)
            self.assertNotEqual(slow_buffer.pop(), b"aborted")
            slow.flush()
        self.assertEqual((stalled_buffer[-1], self.budget.used_bytes), (b"aborted", 3 * len(VALUE)))
        self.assertNoResult(admitted)


class EtcdTests(StalledCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(server, "ResponseBudget", lambda clock: self.budget)
        self.side = StoredSide()
        self.client = StoredClient(self.side, 65_535)
        self.client.acknowledges = False
        self.read(None)

    def watch(self, watch_id: int) -> int:
        stream = self.client.begin(WATCH)
        message = WatchRequest(create_request={"key": b"k", "watch_id": watch_id})
        self.client.send(stream, framed(message.SerializeToString()), ends=False)
        return stream

    def put(self) -> None:
        self.side.driver.submit("kv", encode_command(PutOp(b"k", VALUE)))
        self.client.pump()

    def read(self, stream: int | None) -> None:
        self.client.h2.increment_flow_control_window(1 << 26, stream)
        self.client.pump()

    def events(self, stream: int) -> list[tuple[int, bool]]:
        responses = self.client.take_responses(WATCH, stream)
        return [(each.watch_id, event.kv.value == VALUE) for each in responses for event in each.events]

    def test_reader_passes_stalled_watchers_which_lose_nothing(self) -> None:
        stalled = {number: self.watch(number) for number in range(1, STALLED + 1)}
        self.read(reading := self.watch(99))
        for _ in range(3):
            self.put()
        self.assertEqual(self.events(reading), [(99, True)] * 3)
        self.assertApproximates(self.budget.used_bytes, len(VALUE), 1000)
        for number, stream in stalled.items():
            self.read(stream)
            self.assertEqual(self.events(stream), [(number, True)] * 3)
        self.assertEqual(self.budget.used_bytes, 0)

    def test_drained_stream_ends_after_its_partly_sent_response(self) -> None:
        opened, open_stream = [], ServedStream.open
        self.patch(ServedStream, "open", lambda stream: (opened.append(stream), open_stream(stream)))
        reading, reset = self.watch(1), self.watch(2)
        self.put()
        for stream in opened:
            stream.drain()
        self.put()
        self.assertEqual(self.client.h2.open_outbound_streams, 2)
        self.client.h2.reset_stream(reset)
        self.read(reading)
        self.assertEqual(self.events(reading), [(1, True)])
        self.assertEqual((self.client.h2.open_outbound_streams, self.budget.used_bytes), (0, 0))

    def test_websocket_gets_a_large_response_as_one_frame(self) -> None:
        self.put()
        self.side.connect()
        client = WSConnection(ConnectionType.CLIENT)
        create = events.TextMessage('{"create_request": {"key": "aw==", "start_revision": 2}}')
        for event in (events.Request("node", "/v3/watch"), create):
            client.receive_data(self.side.feed(client.send(event)))
            received = list(client.events())
        _, frame = received
        [event] = json.loads(frame.data)["result"]["events"]
        self.assertEqual(b64decode(event["kv"]["value"]), VALUE)

    def test_websocket_is_not_read_until_its_last_piece_is_sent(self) -> None:
        self.put()
        self.side.connect()
        client, transport = WSConnection(ConnectionType.CLIENT), self.side.transport
        client.receive_data(self.side.feed(client.send(events.Request("node", "/v3/watch"))))
        write = transport.write
        self.patch(transport, "write", lambda data: (write(data), transport.producer.pauseProducing()))
        self.side.feed(client.send(events.TextMessage('{"create_request": {"key": "aw==", "start_revision": 2}}')))
        transport.producer.resumeProducing()
        self.side.clock.advance(0)
        self.side.feed(client.send(events.TextMessage('{"progress_request": {}}')))
        self.assertGreater(self.budget.used_bytes, len(VALUE))
        while self.budget.used_bytes:
            self.assertEqual(transport.producerState, "paused")
            transport.producer.resumeProducing()
        transport.producer.resumeProducing()
        self.assertEqual(transport.producerState, "producing")


class SlowSocket(Socket):
    """A connection whose buffer is full after every large write, until its client reads."""

    is_full = False

    def write(self, data: bytes) -> None:
        super().write(data)
        if len(data) > 1000 and self.producer is not None:
            self.is_full = True
            self.producer.pauseProducing()

    def read(self) -> bytes:
        while self.is_full and self.producer is not None:
            self.is_full = False
            self.producer.resumeProducing()
        return self.value()


class OtherPortTests(StalledCase):
    def setUp(self) -> None:
        super().setUp()
        self.node = stored_node()
        self.service = self.node.service(self.clock)

    def put(self) -> None:
        self.node.submit("kv", self.node.kv.put_payload("k", VALUE))
        self.clock.advance(0)

    def poll(self, query: int) -> SlowSocket:
        port = ClientPort(ClientConnections(self.node, [self.service], FACTS), self.clock, responses=self.budget)
        socket, protocol = SlowSocket(), port.buildProtocol(None)
        protocol.makeConnection(socket)
        protocol.dataReceived(encode_frame(HELLO) + encode_frame(m.AskChanges(query, "kv", "k", self.node.applied + 1)))
        return socket

    def test_native_reader_passes_stalled_watchers(self) -> None:
        sockets = {10**number: self.poll(10**number) for number in range(STALLED)}
        self.put()
        self.assertApproximates(self.budget.used_bytes, len(VALUE), len(VALUE) / 2)
        for query, socket in reversed(sockets.items()):
            _, changes = FrameDecoder(family=CLIENTS).feed(socket.read())
            self.assertEqual((changes.query, changes.entries[0].keys[0].value), (query, VALUE))
        self.assertEqual(self.budget.used_bytes, 0)

    def follow(self) -> tuple[KeyWatch, SlowSocket]:
        socket, request = SlowSocket(), ApiRequest(DummyChannel(), parsePOSTFormSubmission=False)
        request.write = socket.write
        watches = self.service.watches
        socket.producer = KeyWatch(request, self.node, watches, with_prefix(b"k"), None, 15.0, self.clock, self.budget)
        socket.producer.start(follow=True)
        return socket.producer, socket

    def test_http_reader_passes_stalled_watchers(self) -> None:
        sockets = [self.follow()[1] for _ in range(STALLED)]
        self.put()
        self.assertApproximates(self.budget.used_bytes, len(VALUE), 1000)
        for socket in reversed(sockets):
            self.assertEqual(seqs(socket.read()), [self.node.applied])
        self.assertEqual(self.budget.used_bytes, 0)

    def test_http_stream_closes_after_its_partly_sent_event(self) -> None:
        stream, socket = self.follow()
        self.put()
        stream.close()
        self.put()
        self.assertNoResult(stream.done)
        self.assertEqual((seqs(socket.read()), self.budget.used_bytes), ([self.node.applied - 1], 0))
        self.successResultOf(stream.done)

"""The JSON gateway sends a large watch response in pieces, but as one HTTP chunk or WebSocket frame."""

import json
from base64 import b64decode
from typing import Any

from twisted.trial.unittest import SynchronousTestCase
from wsproto import ConnectionType, WSConnection, events
from wsproto.connection import Connection

from tests.api.grpc.http1_case import request
from tests.api.grpc.in_memory_port import Side
from txvbcast.api.etcd.proto.messages import WatchResponse
from txvbcast.api.grpc.gateway_websocket import MESSAGE_BYTES_MAX, text_frame_header
from txvbcast.api.listeners import send_queue
from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget

LARGE = b"".join(b"%9d " % number for number in range(60_000))


def value_of(message: str | bytes) -> bytes:
    [event] = json.loads(message)["result"]["events"]
    return b64decode(event["kv"]["value"])


class SlowClientCase(SynchronousTestCase):
    """A watch stream whose send buffer is full after every write, until its client reads."""

    def open(self, request_bytes: bytes) -> bytes:
        self.side = Side()
        self.transport, self.budget = self.side.transport, ResponseBudget(self.side.clock)
        response = self.side.feed(request_bytes)
        [self.receiver] = self.side.services.streams
        self.receiver.stream.charge_to(self.budget)
        write, producer = self.transport.write, self.transport.producer
        self.patch(self.transport, "write", lambda data: (write(data), producer.pauseProducing()))
        self.patch(self.transport, "writeSequence", lambda parts: self.transport.write(b"".join(parts)))
        return response

    def send(self, *values: bytes) -> None:
        for value in values:
            self.receiver.stream.send(WatchResponse(events=[{"kv": {"value": value}}]))

    def read(self) -> bytes:
        """Read until the server has nothing to send, and check that its buffer never holds more than a piece."""
        received = b""
        while data := self.side.drain():
            self.assertLess(len(data), SMALL_BYTES + 1000)
            received += data
            if self.transport.producer is not None:
                self.transport.producer.resumeProducing()
        self.assertEqual(self.budget.used_bytes, 0)
        return received


class HttpTests(SlowClientCase):
    def chunks(self) -> list[bytes]:
        chunks, data = [], self.read().partition(b"\r\n\r\n")[2]
        while data:
            line, _, data = data.partition(b"\r\n")
            size = int(line, 16)
            self.assertEqual(data[size : size + 2], b"\r\n")
            chunks.append(data[:size])
            data = data[size + 2 :]
        return chunks

    def test_each_response_is_one_chunk(self) -> None:
        self.open(request("/v3/watch", b"{}"))
        values = [LARGE, b"small", LARGE[1:]]
        self.send(*values)
        self.assertEqual(list(map(value_of, self.chunks())), values)

    def test_responses_of_every_size_around_a_piece_are_one_chunk(self) -> None:
        self.patch(send_queue, "SMALL_BYTES", 64)
        self.open(request("/v3/watch", b"{}"))
        values = [bytes(size) for size in range(1, 150)]
        self.send(*values)
        self.assertEqual(list(map(value_of, self.chunks())), values)

    def test_end_of_the_stream_follows_the_chunk(self) -> None:
        self.open(request("/v3/watch", b"{}"))
        self.send(LARGE)
        self.receiver.stream.end()
        response, last = self.chunks()
        self.assertEqual((value_of(response), last), (LARGE, b""))

    def test_http_1_0_has_no_chunks(self) -> None:
        self.open(request("/v3/watch", b"{}").replace(b"HTTP/1.1", b"HTTP/1.0"))
        self.send(LARGE, b"small")
        lines = self.read().partition(b"\r\n\r\n")[2].splitlines()
        self.assertEqual(list(map(value_of, lines)), [LARGE, b"small"])


class WebSocketTests(SlowClientCase):
    def setUp(self) -> None:
        self.client = WSConnection(ConnectionType.CLIENT)
        self.client.receive_data(self.open(self.client.send(events.Request("node", "/v3/watch"))))
        list(self.client.events())

    def write(self, *sent: events.Event) -> None:
        self.side.protocol.dataReceived(b"".join(map(self.client.send, sent)))

    def frames(self) -> list[Any]:
        """Return each text frame's value, each close frame's code, and the other frames."""
        self.client.receive_data(self.read())
        frames: list[Any] = []
        for each in self.client.events():
            if isinstance(each, events.TextMessage):
                self.assertEqual((each.message_finished, each.data[-1]), (True, "}"))
                frames.append(value_of(each.data) if "result" in each.data[:10] else "error")
            else:
                frames.append(each.code if isinstance(each, events.CloseConnection) else each)
        return frames

    def test_each_response_is_one_frame(self) -> None:
        values = [LARGE, b"small", LARGE[1:]]
        self.send(*values)
        self.assertEqual(self.frames(), values)

    def test_responses_of_every_size_around_a_piece_are_one_frame(self) -> None:
        self.patch(send_queue, "SMALL_BYTES", 64)
        values = [bytes(size) for size in range(1, 150)]
        self.send(*values)
        self.assertEqual(self.frames(), values)

    def test_header_equals_that_of_wsproto(self) -> None:
        for size in (0, 125, 126, 65_535, 65_536):
            frame = Connection(ConnectionType.SERVER).send(events.TextMessage("x" * size))
            self.assertEqual(text_frame_header(size) + b"x" * size, frame)

    def test_pongs_wait_for_the_end_of_the_frame_but_not_for_the_next(self) -> None:
        self.send(LARGE, LARGE)
        self.write(events.Ping(b"1"), events.Ping(b"2"))
        self.assertEqual(self.transport.producerState, "paused")
        self.assertEqual(self.frames(), [LARGE, events.Pong(b"1"), events.Pong(b"2"), LARGE])

    def check_close(self, code: int) -> None:
        self.assertFalse(self.transport.disconnecting)
        self.assertEqual(self.frames(), [LARGE, code])
        self.assertEqual((self.receiver.got, self.transport.disconnecting), (["lost"], True))

    def test_response_to_a_close_waits_for_the_end_of_the_frame_and_discards_the_next(self) -> None:
        self.send(LARGE, LARGE)
        self.write(events.CloseConnection(1001))
        self.check_close(1001)

    def test_close_for_an_oversized_message_waits_for_the_end_of_the_frame(self) -> None:
        self.send(LARGE)
        self.write(events.TextMessage(" " * (MESSAGE_BYTES_MAX + 1)), events.TextMessage("{}"))
        self.check_close(1009)

    def test_stopping_node_sends_its_error_after_the_frame(self) -> None:
        self.send(LARGE)
        self.side.port.close()
        self.assertEqual(self.frames(), [LARGE, "error", 1000])

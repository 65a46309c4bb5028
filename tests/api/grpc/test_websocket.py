"""Tests of the JSON gateway's calls over WebSocket."""

import json
from itertools import chain
from typing import Any

from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from wsproto import ConnectionType, WSConnection, events

from tests.api.grpc.http1_case import request
from tests.api.grpc.in_memory_port import Side, deleted
from txvbcast.api.etcd.proto.messages import DeleteRangeResponse, KeyValue, WatchResponse
from txvbcast.api.grpc.calls import ChunkedResponse
from txvbcast.api.grpc.gateway_websocket import MESSAGE_BYTES_MAX
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.security.access import WITHOUT_TLS


class WebSocketTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.side = Side()
        self.client = WSConnection(ConnectionType.CLIENT)

    def exchange(self, *sent: events.Event) -> list[Any]:
        """Send events, and return those that the server has sent."""
        data = b"".join(map(self.client.send, sent))
        self.client.receive_data(self.side.feed(data) if data else self.side.drain())
        return list(self.client.events())

    def open(self, path: str = "/v3/watch", **fields: Any) -> Any:
        return self.exchange(events.Request("node", path, **fields))[0]

    def test_each_message_is_one_request_or_response(self) -> None:
        self.assertIsInstance(self.open("/v3/lease/keepalive"), events.AcceptConnection)
        parts = (events.TextMessage('{"ID":', message_finished=False), events.TextMessage("1}"))
        responses = self.exchange(*parts, events.BytesMessage(b'{"ID": 2}'))
        self.assertEqual(
            [json.loads(each.data) for each in responses], [{"result": {"ID": n, "TTL": "5"}} for n in "12"]
        )

    def test_ping_is_answered_and_close_ends_the_call(self) -> None:
        self.open()
        self.assertEqual(self.exchange(events.Ping(b"x")), [events.Pong(b"x")])
        self.assertEqual([each.code for each in self.exchange(events.CloseConnection(1000))], [1000])
        self.assertEqual((self.side.services.streams[0].got, self.side.transport.disconnecting), (["lost"], True))

    def test_lost_connection_ends_the_call(self) -> None:
        self.open()
        self.side.protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.side.services.streams[0].got, ["lost"])

    def test_invalid_json_ends_the_call_with_an_error(self) -> None:
        self.open()
        error, close = self.exchange(events.TextMessage("{"))
        self.assertEqual((json.loads(error.data)["error"]["grpc_code"], close.code), (3, 1000))

    def test_oversized_message_closes_the_connection(self) -> None:
        self.open()
        [close] = self.exchange(events.TextMessage(" " * (MESSAGE_BYTES_MAX + 1), message_finished=False))
        self.assertEqual((close.code, self.side.services.streams[0].got), (1009, ["lost"]))

    def test_invalid_frame_closes_the_connection(self) -> None:
        self.open()
        self.client.receive_data(self.side.feed(b"\x81\x01x"))  # a client's frame must be masked
        self.assertEqual([each.code for each in self.client.events()], [1002])

    def test_stopping_node_sends_an_error(self) -> None:
        self.open()
        self.side.port.close()
        error, _ = self.exchange()
        self.assertEqual(json.loads(error.data)["error"]["message"], "etcdserver: server stopped")

    def test_slow_client_is_not_read_until_it_has_caught_up(self) -> None:
        self.open()
        [receiver], transport = self.side.services.streams, self.side.transport
        receiver.stream.send(WatchResponse())
        transport.producer.pauseProducing()
        self.exchange(events.Ping())
        self.assertEqual((receiver.stream.is_full, transport.producerState), (True, "paused"))
        transport.producer.resumeProducing()
        self.assertEqual((receiver.got, transport.producerState), (["ready"], "producing"))

    def test_token_can_be_a_subprotocol(self) -> None:
        self.assertEqual(self.open(subprotocols=["Bearer", "secret"]).subprotocol, "Bearer")
        self.assertEqual(self.side.services.streams[0].stream.caller.metadata, {"authorization": "secret"})

    def test_other_site_is_rejected(self) -> None:
        self.assertEqual(self.open(extra_headers=[(b"Origin", b"https://other.example")]).status_code, 403)

    def test_plaintext_is_rejected_on_a_tls_only_port(self) -> None:
        self.side.protocol.set_auth(WITHOUT_TLS)
        self.assertEqual((self.open().status_code, self.side.services.streams), (400, []))

    def test_unary_call_takes_one_message_and_ends_with_its_response(self) -> None:
        self.open("/v3/lease/grant")
        response, close = self.exchange(events.TextMessage("{}"), events.TextMessage("{}"))
        self.assertEqual((json.loads(response.data), close.code), ({"ID": str(1 << 40)}, 1000))

    def test_failed_unary_call_sends_its_error(self) -> None:
        self.open("/v3/kv/compaction")
        error, close = self.exchange(events.TextMessage('{"revision": -1}'))
        self.assertEqual((json.loads(error.data)["message"], close.code), ("too low", 1000))

    def test_large_unary_response_is_one_message(self) -> None:
        self.open("/v3/kv/deleterange")
        self.exchange(events.TextMessage("{}"))
        chunks = (DeleteRangeResponse(prev_kvs=[KeyValue(value=bytes(1 << 18))]) for _ in range(12))
        response = ChunkedResponse(chain(chunks, [deleted(12)]), self.side.clock, ResponseBudget(self.side.clock))
        self.side.services.pending[0].callback(response)
        self.side.clock.pump([0.01] * 100)
        *parts, close = self.exchange()
        self.assertEqual([each.message_finished for each in parts[-2:]], [False, True])
        self.assertEqual((len(json.loads("".join(each.data for each in parts))["prev_kvs"]), close.code), (12, 1000))

    def test_lost_connection_cancels_a_unary_call(self) -> None:
        self.open("/v3/kv/deleterange")
        self.exchange(events.TextMessage("{}"))
        self.side.protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(len(self.side.services.given_up), 1)

    def test_stopping_node_ends_a_unary_call_that_has_no_request_yet(self) -> None:
        self.open("/v3/kv/put")
        self.side.port.close()
        error, _ = self.exchange()
        self.assertEqual(json.loads(error.data)["message"], "etcdserver: server stopped")

    def test_incomplete_handshake_is_rejected(self) -> None:
        response = self.side.feed(request("/v3/watch", b"", "GET", upgrade="websocket"))
        self.assertTrue(response.startswith(b"HTTP/1.1 400 "), response)

    def test_handshake_with_a_missing_or_invalid_header_is_rejected(self) -> None:
        valid = self.client.send(events.Request("node", "/v3/watch"))
        for host in (b"", b"Host: no\x0bde\r\n"):
            response = Side().feed(valid.replace(b"Host: node\r\n", host))
            self.assertTrue(response.startswith(b"HTTP/1.1 400 "), response)

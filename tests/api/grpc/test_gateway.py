"""Tests of the JSON gateway and the GET endpoints, over HTTP/1.1 and HTTP/2."""

import json
from typing import Any

from twisted.trial.unittest import TestCase

from tests.api.grpc import in_memory_port
from tests.api.grpc.http1_case import Http1Case, Response, parse_responses, request, unchunked
from tests.api.grpc.in_memory_port import Client, Side, deleted
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.etcd.proto.messages import (
    AlarmMember,
    AlarmResponse,
    Compare,
    KeyValue,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
    WatchResponse,
)
from txvbcast.api.grpc import json_codec
from txvbcast.api.grpc.calls import CallError, Code
from txvbcast.api.listeners.http_channel import REQUEST_S


def error_body(expected_text: str, code: int) -> dict[str, Any]:
    """Return the JSON body of a failed call."""
    return {"error": expected_text, "message": expected_text, "code": code}


class Http2Case(TestCase):
    """Base class that sends requests over HTTP/2."""

    def setUp(self) -> None:
        self.side = Side(Limits(message_bytes_max=3000))
        self.client = Client(self.side)

    def fetch(self, path: str, body: bytes = b"", verb: str = "POST", **fields: str) -> Response:
        more = [(name.replace("_", "-").lower(), value) for name, value in fields.items()]
        stream = self.client.begin(path, *more, kind="application/x-www-form-urlencoded", verb=verb)
        if not self.client.has_ended(stream):
            self.client.send(stream, body)
        got = self.client.fields(stream)
        if "content-length" in got:
            self.assertEqual(int(got["content-length"]), len(self.client.body(stream)))
        return int(got[":status"]), got["content-type"], self.client.body(stream)

    def begin(self, path: str, **fields: str) -> None:
        """Send a request that gets no immediate response."""
        more = [(name.replace("_", "-").lower(), value) for name, value in fields.items()]
        self.stream = self.client.begin(path, *more, kind="application/json")
        self.client.send(self.stream, b"{}")
        self.assertEqual(self.client.fields(self.stream), {})

    def end(self) -> bytes:
        """Return the body of the response to the request from :meth:`begin`."""
        self.client.pump()
        return self.client.body(self.stream)


class GatewayTestsMixin:
    """Tests that apply to both HTTP versions."""

    side: Side
    fetch: Any
    begin: Any
    end: Any
    assertEqual: Any
    assertIn: Any
    flushLoggedErrors: Any

    def check(self, wanted: tuple[int, Any], *args: Any, **fields: str) -> None:
        """Send a request, and assert the status and JSON body of its response."""
        status, content_type, body = self.fetch(*args, **fields)
        self.assertEqual(((status, json.loads(body)), content_type), (wanted, "application/json"))

    def test_unary_call_returns_json(self) -> None:
        self.check((200, {"header": {"revision": "1"}}), "/v3/kv/put", b'{"key":"Zm9v","lease":"5"}')
        self.check((200, {"header": {"revision": "2"}}), "/v3beta/kv/put?pretty=1", b"{}")
        self.check((200, {"header": {"revision": "3"}}), "/v3/kv/put", b"")
        self.assertEqual((self.side.services.puts[0].key, self.side.services.puts[0].lease), (b"foo", 5))

    def test_only_grpc_metadata_and_authorization_headers_become_metadata(self) -> None:
        self.fetch("/v3/kv/put", b"{}", Grpc_Metadata_HasLeader="true", Authorization="t\xf6ken", User_Agent="x")
        [caller] = self.side.services.callers
        self.assertEqual(set(caller.metadata), {"hasleader", "authorization"})
        self.assertEqual((caller.metadata["hasleader"], caller.peer), ("true", "192.0.2.9:40000"))

    def test_service_errors_map_to_http_statuses(self) -> None:
        expected_text = "etcdserver: 100 % \u2026 not found"
        self.check(
            (404, {"error": expected_text, "message": expected_text, "code": 5}), "/v3/kv/txn", b'{"success":[{}]}'
        )
        status, _, body = self.fetch("/v3/kv/txn", b'{"failure":[{}]}')
        self.assertEqual((status, json.loads(body)["code"]), (500, 13))
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)

    def test_malformed_body_gets_400(self) -> None:
        for body, expected_text in (
            (b"x", "the body is not JSON: Expecting value"),
            (b"\xff", "the body is not JSON: 'utf-8' codec can't decode"),
            (b'{"key":5}', "key: expected base64, got 5"),
            (b"[]", "PutRequest must be a JSON object, not []"),
        ):
            status, _, response = self.fetch("/v3/kv/put", body)
            self.assertEqual((status, json.loads(response)["code"]), (400, 3))
            self.assertIn(expected_text, json.loads(response)["error"])

    def test_trailing_text_base64_line_breaks_and_null_are_tolerated(self) -> None:
        for body, key in ((b'{"key":"YQ=="} x', b"a"), (b'{"key":"Y\\nQ=="}', b"a"), (b"null", b"")):
            self.check((200, {"header": {"revision": str(len(self.side.services.puts) + 1)}}), "/v3/kv/put", body)
            self.assertEqual(self.side.services.puts[-1].key, key)

    def test_invalid_stream_message_is_an_error_only_if_it_is_the_first(self) -> None:
        response = b'{"result":{"ID":"1","TTL":"5"}}\n'
        for bad in (b"x", b'{"ID":"x"}', b"{"):
            self.assertEqual(self.fetch("/v3/lease/keepalive", b'{"ID":1}' + bad)[::2], (200, response))
            status, _, body = self.fetch("/v3/lease/keepalive", bad)
            self.assertEqual((status, json.loads(body)["code"]), (500, 2))

    def test_grpc_timeout_is_validated_and_enforced(self) -> None:
        self.check((400, error_body("invalid grpc-timeout: 1s", 3)), "/v3/kv/put", b"{}", Grpc_Timeout="1s")
        self.begin("/v3/kv/deleterange", Grpc_Timeout="2S")
        self.side.clock.advance(2)
        self.assertEqual(json.loads(self.end()), error_body("context deadline exceeded", 4))
        self.assertEqual(self.side.services.given_up, self.side.services.pending)
        self.begin("/v3/watch", Grpc_Timeout="2S")
        self.side.clock.advance(2)
        self.assertEqual(json.loads(self.end())["error"]["message"], "context deadline exceeded")

    def test_oversized_message_or_body_gets_429(self) -> None:
        body = json.dumps({"value": "AAAA" * 1000}).encode()
        expected_text = "grpc: received message larger than max (3003 vs. 3000)"
        self.check((429, {"error": expected_text, "message": expected_text, "code": 8}), "/v3/kv/put", body)
        status, _, response = self.fetch("/v3/kv/put", b" " * 6001)
        self.assertEqual((status, json.loads(response)["code"]), (429, 8))

    def test_requests_are_routed_by_path_and_http_method(self) -> None:
        self.check((200, {"etcdserver": "3.5.13"}), "/version", b"", "GET")
        for args, status in (
            (("/version", b"", "POST"), 405),
            (("/version", b"", "OPTIONS"), 200),
            (("/v3/kv/nothing", b"", "OPTIONS"), 200),
            (("/v3/kv/put", b"", "GET"), 405),
            (("/v3/kv/nothing", b"{}"), 404),
            (("/", b"", "GET"), 404),
            (("", b"", "GET"), 404),
        ):
            if args[0]:
                self.assertEqual(self.fetch(*args)[:2], (status, "text/plain; charset=utf-8"), args)

    def test_cross_origin_request_is_rejected(self) -> None:
        """Browsers send such a POST from a page's script without a preflight request."""
        self.assertEqual(self.fetch("/v3/kv/put", b"{}", Origin="http://evil.example")[0], 403)
        self.assertEqual(self.side.services.puts, [])
        self.assertEqual(self.fetch("/v3/kv/put", b"{}", Origin="http://node")[0], 200)

    def test_stream_returns_one_json_line_per_message(self) -> None:
        status, _, body = self.fetch("/v3/lease/keepalive", b'{"ID":"1"} {"ID":2}\n')
        self.assertEqual(status, 200)
        self.assertEqual(body, b'{"result":{"ID":"1","TTL":"5"}}\n{"result":{"ID":"2","TTL":"5"}}\n')

    def test_rejected_stream_returns_the_error_status(self) -> None:
        error = {
            "grpc_code": 14,
            "http_code": 503,
            "message": "etcdserver: no leader",
            "http_status": "Service Unavailable",
        }
        self.check((503, {"error": error}), "/v3/watch", b"{}", Grpc_Metadata_Refused="1")

    def test_long_stream_is_delivered_completely(self) -> None:
        _, _, body = self.fetch("/v3/maintenance/snapshot", b"{}")
        self.assertEqual(len(body.splitlines()), in_memory_port.Snapshot.CHUNKS)


class Http1Tests(GatewayTestsMixin, Http1Case):
    """The gateway tests over HTTP/1.1, plus those specific to it."""

    def test_pipelined_requests_are_served_in_order_on_one_connection(self) -> None:
        pending = request("/v3/kv/deleterange", b"{}")
        self.assertEqual(self.side.feed(pending + request("/v3/kv/put", b"{}") + request("/version", b"", "GET")), b"")
        self.side.services.pending[0].callback(deleted(1))
        self.side.clock.advance(0)
        self.assertEqual([status for status, _, _ in parse_responses(self.side.drain())], [200, 200, 200])
        self.assertEqual(self.fetch("/v3/kv/put", b"{}")[0], 200)

    def test_requests_split_at_every_byte_are_served(self) -> None:
        data = request("/v3/kv/put", b"{}") + request("/v3/kv/put", b"{}")
        output = b"".join(self.side.feed(data[at : at + 1]) for at in range(len(data)))
        self.assertEqual([status for status, _, _ in parse_responses(output)], [200, 200])

    def test_methods_that_start_like_the_http2_preface_are_treated_as_http1(self) -> None:
        for verb in ("PUT", "PATCH", "PR", "P"):
            self.side.connect()
            self.assertEqual(self.fetch("/v3/kv/put", b"{}", verb)[0], 405, verb)

    def test_watch_streams_lines_until_the_service_ends_it(self) -> None:
        begun = self.side.feed(request("/v3/watch", b'{"create_request":{"key":"YQ=="}}{"progress_request":{}}'))
        [watch] = self.side.services.streams
        self.assertEqual((begun, len(watch.got), watch.got[-1]), (b"", 3, "half closed"))
        watch.stream.send(WatchResponse(created=True))
        self.side.clock.advance(0)
        self.assertEqual(
            parse_responses(self.side.drain()), [(200, "application/json", b'{"result":{"created":true}}\n')]
        )
        watch.stream.end(CallError(Code.UNAVAILABLE, "etcdserver: no leader"))
        body, _ = unchunked(self.side.drain())
        self.assertEqual(json.loads(body)["error"]["grpc_code"], 14)
        self.assertEqual(watch.got[-1], "lost")

    def test_disconnect_cancels_calls_and_streams(self) -> None:
        self.side.feed(request("/v3/watch", b"{}"))
        self.side.protocol.connectionLost()
        self.assertEqual(self.side.services.streams[0].got[-1], "lost")
        self.side.connect()
        self.side.feed(request("/v3/kv/deleterange", b"{}"))
        self.side.protocol.connectionLost()
        self.assertEqual(self.side.services.given_up, self.side.services.pending)
        self.side.clock.advance(REQUEST_S)
        self.assertEqual(self.side.clock.getDelayedCalls(), [])

    def test_stream_is_full_while_the_transport_is_paused(self) -> None:
        self.side.feed(request("/v3/watch", b"{}"))
        [watch] = self.side.services.streams
        watch.stream.send(WatchResponse())
        self.assertFalse(watch.stream.is_full)
        self.side.transport.producer.pauseProducing()
        self.assertTrue(watch.stream.is_full)
        self.side.transport.producer.resumeProducing()
        self.assertEqual(watch.got[-1], "ready")

    def test_stopping_the_node_fails_a_pending_call_with_503(self) -> None:
        self.side.feed(request("/v3/kv/deleterange", b"{}"))
        waiting = self.side
        closed = waiting.port.close()
        [(status, _, body)] = parse_responses(waiting.drain())
        self.assertEqual((status, json.loads(body)["error"]), (503, "etcdserver: server stopped"))
        waiting.protocol.connectionLost()
        self.successResultOf(closed)


class Http2Tests(GatewayTestsMixin, Http2Case):
    """The gateway tests over HTTP/2, plus those specific to it."""

    def test_watch_streams_lines_until_the_client_resets_it(self) -> None:
        stream = self.client.begin("/v3/watch", kind="application/json")
        self.client.send(stream, b"{}")
        [watch] = self.side.services.streams
        watch.stream.send(WatchResponse(created=True))
        self.client.pump()
        self.assertEqual(self.client.body(stream), b'{"result":{"created":true}}\n')
        self.client.h2.reset_stream(stream)
        self.client.pump()
        self.assertEqual(watch.got[-1], "lost")

    def test_stopping_the_node_fails_only_complete_requests_with_503(self) -> None:
        stream = self.client.begin("/v3/watch", kind="application/json")
        self.client.send(stream, b"{}")
        half = self.client.begin("/v3/kv/put", kind="application/json")
        self.side.port.close()
        self.client.pump()
        self.assertEqual((self.client.fields(stream)[":status"], self.client.fields(half)), ("503", {}))

    def test_content_length_with_thousands_of_digits_is_not_an_internal_error(self) -> None:
        stream = self.client.begin("/v3/kv/range", ("content-length", "9" * 5000), kind="application/json")
        self.client.send(stream, b"{", ends=False)
        self.assertEqual((self.flushLoggedErrors(), self.fetch("/v3/kv/range", b"{}")[0]), ([], 200))


class JsonCodecTests(TestCase):
    """Conversion between protobuf messages and JSON."""

    def read(self, kind: Any, text: str) -> Any:
        [message] = json_codec.decode_all(kind, text.encode())
        return message

    def test_encoding_follows_the_protobuf_json_mapping(self) -> None:
        message = RangeResponse(
            header=ResponseHeader(), kvs=[KeyValue(key=b"\xff", create_revision=1 << 60)], more=True, count=-1
        )
        self.assertEqual(
            json_codec.encode(message),
            b'{"header":{},"kvs":[{"key":"/w==","create_revision":"1152921504606846976"}],"more":true,"count":"-1"}',
        )
        alarms = AlarmResponse(alarms=[AlarmMember(memberID=1, alarm=1), AlarmMember(alarm=77)])
        self.assertEqual(json_codec.encode(alarms), b'{"alarms":[{"memberID":"1","alarm":"NOSPACE"},{"alarm":77}]}')

    def test_decoding_accepts_alternative_spellings(self) -> None:
        wanted = RangeRequest(key=b"a", range_end=b"b", limit=5, sort_order=2, keys_only=True)
        for text in (
            '{"key":"YQ==","range_end":"Yg==","limit":5,"sort_order":"DESCEND","keys_only":true}',
            '{"key":"YQ==","rangeEnd":"Yg==","limit":"5","sortOrder":2,"keysOnly":true,"other":[{}],"revision":null}',
        ):
            self.assertEqual(self.read(RangeRequest, text), wanted)
        self.assertEqual(
            self.read(TxnRequest, '{"compare":[{"mod_revision":"0","result":"EQUAL","target":"MOD"}]}'),
            TxnRequest(compare=[Compare(mod_revision=0, target=2)]),
        )

    def test_base64_may_be_url_safe_and_unpadded(self) -> None:
        for text in ("+/8=", "+/8", "-_8=", "-_8"):
            self.assertEqual(self.read(RangeRequest, f'{{"key":"{text}"}}').key, b"\xfb\xff")

    def test_invalid_values_are_rejected_with_a_description(self) -> None:
        for text, expected_text in (
            ('{"limit":1.5}', "limit: expected an integer, got 1.5"),
            ('{"limit":true}', "limit: expected an integer, got true"),
            ('{"limit":"1_0"}', 'limit: expected an integer, got "1_0"'),
            ('{"limit":9223372036854775808}', "RangeRequest: Value out of range: 9223372036854775808"),
            ('{"key":"YQ="}', 'key: expected base64, got "YQ="'),
            ('{"key":"Y"}', 'key: expected base64, got "Y"'),
            ('{"sort_order":"UP"}', 'RangeRequest: unknown enum label "UP"'),
            ('{"keys_only":1}', "keys_only: expected true or false, got 1"),
            ('{"key":"' + "\\u0000" * 99 + '"}', 'key: expected base64, got "' + "\\u0000" * 13 + "\\..."),
            ('{"a":' * 100_000, "the JSON document is nested too deeply"),
        ):
            error = self.assertRaises(CallError, self.read, RangeRequest, text)
            self.assertEqual((error.code, error.message), (3, expected_text))
        for text, expected_text in (
            ('{"compare":{}}', "compare: expected a JSON array, got {}"),
            ('{"compare":[5]}', "Compare must be a JSON object, not 5"),
            ('{"success":[{"request_txn":' * 99 + "{}" + "}]}" * 99, "messages are nested more than 100 levels deep"),
        ):
            error = self.assertRaises(CallError, self.read, TxnRequest, text)
            self.assertEqual((error.code, error.message), (3, expected_text))

"""Tests of the HTTP API's routes and input validation, over loopback against a fake node."""

import base64
import json
from typing import Any
from urllib.parse import quote

from twisted.internet import reactor
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock, deferLater
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial import unittest
from twisted.web.test.requesthelper import DummyChannel

from tests.api.fake_node import FakeEvents
from tests.api.http.http_case import LIMITS, HttpCase, Raw
from tests.polling import until
from tests.store.samples import absence
from txvbcast.api.http.events import EventStream
from txvbcast.api.http.kv_list import CHUNK_BYTES, chunks
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.site import ApiRequest, problem_body
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.listeners.http_channel import BESIDE_MAX, REQUEST_S
from txvbcast.api.listeners.http_request import EXCESS_BYTES_MAX
from txvbcast.api.listeners.receive_budget import STALL_S, ReceiveBudget
from txvbcast.core.base.states import OwnState
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, Overloaded, Unsafe, Vetoed
from txvbcast.kv import sorted_keys
from txvbcast.kv.reader import KvReader
from txvbcast.security.access import OPEN, Open
from txvbcast.security.visibility import Visibility
from txvbcast.wire.kv_values import StoredValue
from txvbcast.wire.messages import ChangeMember, MemberChange, Mode, Role

ADD, PROMOTE, REMOVE, SET_ADDRESS = (
    MemberChange.ADD,
    MemberChange.PROMOTE,
    MemberChange.REMOVE,
    MemberChange.SET_ADDRESS,
)


class NodeTests(HttpCase):
    """Status, health and readiness, and the handling of invalid requests."""

    async def test_status_returns_json_with_the_standard_headers(self) -> None:
        code, document, headers = await self.ask("GET", "/v1/status")
        self.assertEqual((code, document), (200, self.node.status()))
        self.assertEqual(headers.getRawHeaders("content-type"), ["application/json"])
        self.assertEqual(headers.getRawHeaders("server"), ["txvbcast"])
        self.assertEqual(headers.getRawHeaders("x-content-type-options"), ["nosniff"])

    async def test_head_request_has_no_body(self) -> None:
        for path in ["/v1/status", "/v1/kv", "/v1/events"]:
            code, content, _ = await self.ask("HEAD", path)
            self.assertEqual((code, content), (200, b""))

    async def test_healthz_succeeds_without_a_master(self) -> None:
        self.node.master = None
        self.assertEqual((await self.ask("GET", "/healthz"))[:2], (200, {"alive": True}))

    async def test_readyz_fails_without_a_quorum_or_a_master(self) -> None:
        self.assertEqual((await self.ask("GET", "/readyz"))[:2], (200, {"ready": True, "reason": ""}))
        self.node.quorum = False
        code, document, _ = await self.ask("GET", "/readyz")
        self.assertEqual((code, document["ready"]), (503, False))
        self.assertIn("majority", document["reason"])
        self.node.master = None
        self.assertIn("no master", (await self.ask("GET", "/readyz"))[1]["reason"])

    async def test_readyz_fails_from_the_announcement_until_the_node_is_normal(self) -> None:
        """Load balancers must stop using the node before it pauses."""
        for self.node.view.state in set(OwnState) - {OwnState.NORMAL}:
            code, document, _ = await self.ask("GET", "/readyz")
            self.assertEqual((code, document["ready"]), (503, False))
            self.assertIn("use another node", document["reason"])
            self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)
        self.node.view.state = OwnState.NORMAL
        self.assertEqual((await self.ask("GET", "/readyz"))[0], 200)

    async def test_node_that_is_far_behind_is_alive_but_not_ready(self) -> None:
        self.node.lag = "this node is far behind"
        self.assertEqual((await self.ask("GET", "/readyz"))[:2], (503, {"ready": False, "reason": self.node.lag}))
        self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)

    async def test_node_that_waits_for_the_feature_level_is_alive_but_not_ready(self) -> None:
        self.node.view.level_wait = reason = "node 3 is missing"
        self.assertEqual((await self.ask("GET", "/readyz"))[:2], (503, {"ready": False, "reason": reason}))
        self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)

    async def test_readyz_fails_during_shutdown(self) -> None:
        self.api.leave("node 1 stops")
        expected = {"ready": False, "reason": "node 1 stops"}
        self.assertEqual((await self.ask("GET", "/readyz"))[:2], (503, expected))

    async def test_node_waiting_for_a_disk_is_alive_but_not_ready(self) -> None:
        self.node.wait_for("node 2 has a new disk")
        self.assertEqual((await self.ask("GET", "/healthz"))[:2], (200, {"alive": True}))
        expected = {"ready": False, "reason": "node 2 has a new disk"}
        self.assertEqual((await self.ask("GET", "/readyz"))[:2], (503, expected))

    async def test_unknown_path_is_not_found(self) -> None:
        for path in ["/v1", "/v1/status/", "/v1/nothing", "/v1/inactive/x", "//v1//status", "/v1/kv/", "/%00"]:
            document = await self.refused(404, "not-found", "GET", path)
            self.assertIn("unknown path", document["detail"])

    async def test_unsupported_method_lists_the_allowed_ones(self) -> None:
        cases = [("POST", "/v1/status", "GET"), ("GET", "/v1/tx", "POST"), ("PATCH", "/v1/kv/k", "PUT")]
        for method, path, expected in cases:
            document = await self.refused(405, "method-not-allowed", method, path)
            self.assertIn(expected, document["detail"])
        headers = (await self.ask("BREW", "/v1/inactive"))[2]
        self.assertEqual(headers.getRawHeaders("allow"), ["DELETE, GET, HEAD, POST"])

    async def test_unknown_query_parameter_is_rejected_by_name(self) -> None:
        for method, path in [
            ("GET", "/v1/status"), ("GET", "/healthz"), ("GET", "/readyz"), ("POST", "/v1/tx"), ("GET", "/v1/tx/r"),
            ("GET", "/v1/kv"), ("GET", "/v1/kv/k"), ("PUT", "/v1/kv/k"), ("DELETE", "/v1/kv/k"),
            ("GET", "/v1/inactive"), ("POST", "/v1/inactive"), ("GET", "/v1/inactive/history"),
            ("PATCH", "/v1/inactive/1"), ("DELETE", "/v1/inactive/1"), ("POST", "/v1/master"), ("GET", "/v1/events"),
            ("POST", "/v1/members/2/replace"),
        ]:  # fmt: skip
            document = await self.refused(400, "bad-request", method, f"{path}?colour=red")
            self.assertEqual(document["field"], "colour")

    async def test_malformed_query_is_rejected(self) -> None:
        for query in ["prefix", "prefix=a&prefix=b", "prefix=%ff", "=", "&", "a=1&" * 40, "prefix=a&&"]:
            await self.refused(400, "bad-request", "GET", f"/v1/kv?{query}")

    async def test_path_that_is_not_utf8_is_rejected(self) -> None:
        document = await self.refused(400, "bad-request", "GET", "/v1/kv/%ff")
        self.assertEqual(document["field"], "path")

    async def test_malformed_host_header_is_accepted(self) -> None:
        for host in [b"a..b", b"\xff", b"[::1", b"x" * 300]:
            client = await self.raw(b"GET /healthz HTTP/1.1\r\nHost: %b\r\nConnection: close\r\n\r\n" % host)
            await client.lost
            self.assertTrue(client.got.startswith(b"HTTP/1.1 200"), (host, client.got))

    async def test_http_1_0_request_is_served(self) -> None:
        client = await self.raw(b"GET /healthz HTTP/1.0\r\n\r\n")
        await client.lost
        self.assertTrue(client.got.endswith(b'{"alive":true}\n'), client.got)

    async def test_non_http_data_gets_400(self) -> None:
        client = await self.raw(b"\x16\x03\x01\x00\xa5 hello\r\n\r\n")
        await client.lost
        self.assertIn(b"400", client.got)
        self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)

    async def test_unexpected_error_is_logged_and_hidden_from_the_client(self) -> None:
        self.node.status = lambda: 1 / 0  # type: ignore[method-assign,assignment,return-value]
        document = await self.refused(500, "internal-error", "GET", "/v1/status")
        self.assertNotIn("division", json.dumps(document))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)


class CrossSiteTests(HttpCase):
    """Other sites cannot write through an operator's browser."""

    async def test_cross_site_write_is_forbidden(self) -> None:
        for origin in ["http://evil.example", "null", f"http://{self.address}0", f"{self.address}", "http://", "\xff"]:
            document = await self.refused(403, "forbidden", "POST", "/v1/master", {"to": 2}, origin=origin)
            self.assertIn("is not this node", document["detail"])
            await self.refused(403, "forbidden", "PUT", "/v1/kv/k", b"v", origin=origin)
            await self.refused(403, "forbidden", "DELETE", "/v1/inactive/1", origin=origin)
        self.assertEqual(self.node.asked, [])

    async def test_same_site_write_and_cross_site_read_are_allowed(self) -> None:
        code, _, _ = await self.ask("POST", "/v1/master", {"to": 2}, origin=f"HTTP://{self.address}")
        self.assertEqual(code, 200)
        self.assertEqual((await self.ask("GET", "/v1/status", origin="http://evil.example"))[0], 200)


class TransactionTests(HttpCase):
    """``POST /v1/tx`` and ``GET /v1/tx/ID``."""

    async def test_text_payload_commits_and_can_be_looked_up_by_request_id(self) -> None:
        body = {"rm": "echo", "payload": "héllo", "mode": "2pc", "timeout_ms": 250, "request_id": "r/1 ü"}
        code, document, _ = await self.ask("POST", "/v1/tx", body)
        self.assertEqual((code, document), (200, {"seq": 1, "index": 0, "result": "héllo", "mode": "2pc"}))
        self.assertEqual(self.node.asked, [("echo", "héllo".encode(), Mode.TWO_PHASE, 0.25, "r/1 ü")])
        code, document, _ = await self.ask("GET", "/v1/tx/" + quote("r/1 ü", safe=""))
        expected = {"request_id": "r/1 ü", "outcome": "committed", "seq": 1, "index": 0, "result": "héllo"}
        self.assertEqual((code, document), (200, expected))

    async def test_binary_payload_and_result_use_base64(self) -> None:
        data = b"\x00\xff"
        body = {"rm": "echo", "payload_b64": base64.b64encode(data).decode()}
        _, document, _ = await self.ask("POST", "/v1/tx", body)
        self.assertEqual(document, {"seq": 1, "index": 0, "result_b64": "AP8=", "mode": "broadcast"})
        self.assertEqual(self.node.asked, [("echo", data, Mode.BROADCAST, 5.0, None)])

    async def test_unknown_request_id_is_not_found(self) -> None:
        document = await self.refused(404, "not-found", "GET", "/v1/tx/never")
        self.assertIn("may still be in progress", document["detail"])

    async def test_each_submission_error_maps_to_its_status(self) -> None:
        cases = [
            (Aborted("over the limit", (2, 3)), 409, "aborted", [2, 3]),
            (Vetoed("sold out", (2,)), 409, "aborted", [2]),
            (OutcomeUnknown("no answer within 5 s"), 504, "outcome-unknown", []),
            (Overloaded("10000 transactions wait"), 429, "overloaded", []),
            (NoQuorum("1 of 3 voters"), 503, "no-quorum", []),
        ]
        for failure, status, kind, waiter in cases:
            self.node.failure = failure
            document = await self.refused(
                status, kind, "POST", "/v1/tx", {"rm": "echo", "payload": "x", "request_id": "mine"}
            )
            self.assertEqual((document["who"], document["request_id"]), (waiter, "mine"))
            self.assertEqual(document.get("veto"), isinstance(failure, Vetoed) or None)
            self.assertIn(failure.reason, document["detail"])

    async def test_overloaded_response_has_retry_after(self) -> None:
        self.node.failure = Overloaded("full")
        _, _, headers = await self.ask("POST", "/v1/tx", {"rm": "echo", "payload": "x"})
        self.assertEqual(headers.getRawHeaders("retry-after"), ["1"])

    def test_status_line_has_a_reason_phrase_that_twisted_lacks(self) -> None:
        request = ApiRequest(DummyChannel(), False)
        problem_body(request, Problem("overloaded", "full"))
        self.assertEqual((request.code, request.code_message), (429, b"Too Many Requests"))

    async def test_unknown_resource_manager_is_rejected(self) -> None:
        document = await self.refused(400, "bad-request", "POST", "/v1/tx", {"rm": "nope", "payload": ""})
        self.assertIn("no resource manager 'nope'", document["detail"])

    async def test_invalid_body_is_rejected_and_nothing_is_submitted(self) -> None:
        cases: list[tuple[bytes, str]] = [
            (b"", "not JSON"),
            (b"{", "not JSON"),
            (b"[]", "Expected `object`"),
            (b'"x"', "Expected `object`"),
            (b'{"rm":"echo","payload":"x"} x', "not JSON"),
            (b"\xff\xfe", "not UTF-8"),
            (b'{"rm":"echo","payload":"\\ud800"}', "not UTF-8"),
            # The size of the stack decides whether the parser reaches the end.
            (b"[" * 50_000, "the body is"),
            (b'{"rm":"echo","rm":"kv","payload":"x"}', "duplicate key 'rm'"),
            (b'{"rm":"echo","payload":"x","timeout_ms":NaN}', "NaN is not a valid JSON number"),
            (b'{"rm":"echo","payload":"x","timeout_ms":-Infinity}', "-Infinity is not a valid JSON number"),
            (b'{"rm":"echo","payload":"x","timeout_ms":1e999}', "the number 1e999 is too large"),
            (b'{"rm":"echo","payload":"x","timeout_ms":' + b"9" * 5000 + b"}", "digits"),
            (b'{"payload":"x"}', "missing required field `rm`"),
            (b'{"rm":"echo"}', "expected exactly one of payload"),
            (b'{"rm":"echo","payload":"x","payload_b64":"eA=="}', "expected exactly one of payload"),
            (b'{"rm":"echo","payload_b64":"e"}', "not base64"),
            (b'{"rm":"echo","payload_b64":"\xc3\xa9\xc3\xa9"}', "not base64"),
            (b'{"rm":"echo","payload_b64":"eA==\\n"}', "not base64"),
            (b'{"rm":1,"payload":"x"}', "Expected `str`, got `int` - at `$.rm`"),
            (b'{"rm":"echo","payload":["x"]}', "$.payload"),
            (b'{"rm":"echo","payload":"x","mode":"4pc"}', "expected one of broadcast, 2pc, 3pc"),
            (b'{"rm":"echo","payload":"x","mode":2}', "$.mode"),
            (b'{"rm":"echo","payload":"x","timeout_ms":0}', "$.timeout_ms"),
            (b'{"rm":"echo","payload":"x","timeout_ms":600001}', "$.timeout_ms"),
            (b'{"rm":"echo","payload":"x","timeout_ms":1.5}', "$.timeout_ms"),
            (b'{"rm":"echo","payload":"x","timeout_ms":true}', "$.timeout_ms"),
            (b'{"rm":"echo","payload":"x","request_id":""}', "$.request_id"),
            (b'{"rm":"echo","payload":"x","request_id":"' + b"x" * 129 + b'"}', "$.request_id"),
            (b'{"rm":"echo","payload":"x","tiemout_ms":1}', "unknown field `tiemout_ms` (known fields: rm, payload"),
        ]
        for body, expected in cases:
            document = await self.refused(400, "bad-request", "POST", "/v1/tx", body)
            self.assertIn(expected, document["detail"], body[:60])
        self.assertEqual(self.node.asked, [])

    async def test_problem_names_the_invalid_field(self) -> None:
        for body, field in [(b'{"rm":1}', "rm"), (b'{"x":1,"rm":"a"}', "x"), (b"{}", "rm"), (b'{"a":1,"a":1}', "a")]:
            document = await self.refused(400, "bad-request", "POST", "/v1/tx", body)
            self.assertEqual(document["field"], field)

    async def test_form_body_is_rejected(self) -> None:
        kinds = ["application/x-www-form-urlencoded", "multipart/form-data; boundary=x", "multipart/form-data"]
        for kind in kinds:
            await self.refused(400, "bad-request", "POST", "/v1/tx", b"rm=echo&payload=x", content_type=kind)

    async def test_payload_over_the_limit_is_rejected(self) -> None:
        document = await self.refused(413, "too-large", "POST", "/v1/tx", {"rm": "echo", "payload": "x" * 4097})
        self.assertIn("4097 bytes, but the limit is 4096", document["detail"])
        self.assertEqual((await self.ask("POST", "/v1/tx", {"rm": "echo", "payload": "x" * 4096}))[0], 200)


class BodySizeTests(HttpCase):
    """Oversized and chunked request bodies."""

    def head(self, length: bytes) -> bytes:
        return b"POST /v1/tx HTTP/1.1\r\nHost: x\r\n" + length + b"\r\n\r\n"

    async def test_slightly_oversized_body_is_rejected_and_the_connection_stays_open(self) -> None:
        size = LIMITS.body_bytes_max + 1
        client = await self.raw(self.head(b"Content-Length: %d" % size) + b"x" * size)
        await until(lambda: b"too-large" in client.got)
        client.got = b""
        client.transport.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
        await until(lambda: b"alive" in client.got)

    async def test_far_oversized_body_is_rejected_from_its_content_length(self) -> None:
        client = await self.raw(self.head(b"Content-Length: %d" % (LIMITS.body_bytes_max + EXCESS_BYTES_MAX + 1)))
        await client.lost
        self.assertTrue(client.got.startswith(b"HTTP/1.1 413"), client.got)
        self.assertIn(b"urn:txvbcast:error:too-large", client.got)

    async def test_endless_chunked_body_is_disconnected(self) -> None:
        client = await self.raw(self.head(b"Transfer-Encoding: chunked"))
        chunk = b"10000\r\n" + b"x" * 0x10000 + b"\r\n"
        for _ in range(EXCESS_BYTES_MAX // 0x10000 + 10):
            client.transport.write(chunk)
        await client.lost
        self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)

    def test_data_after_an_oversized_body_in_the_same_read_is_ignored(self) -> None:
        excess = LIMITS.body_bytes_max + EXCESS_BYTES_MAX + 1
        for head, body in [
            (b"Transfer-Encoding: chunked", b"%x\r\n%b\r\n1\r\nx\r\n0\r\n\r\n" % (excess, b"x" * excess)),
            (b"Content-Length: %d" % excess, b"x" * excess),
        ]:
            protocol = self.api.site.buildProtocol(None)
            transport = StringTransport()
            protocol.makeConnection(transport)
            self.addCleanup(protocol.connectionLost, Failure(ConnectionDone()))
            protocol.dataReceived(self.head(head) + body + b"GET /healthz HTTP/1.1\r\n\r\n")
            self.assertEqual(transport.value().count(b"HTTP/1.1 "), 1)
            self.assertTrue(transport.value().startswith(b"HTTP/1.1 413 "))
            self.assertTrue(transport.disconnecting)

    async def test_chunked_body_is_accepted(self) -> None:
        body = b'{"rm":"echo","payload":"x"}'
        client = await self.raw(self.head(b"Transfer-Encoding: chunked") + b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
        await until(lambda: b'"seq":1' in client.got)


class ConnectionTests(HttpCase):
    """Connection limits and timeouts, with a fake clock."""

    limits = HttpLimits(payload_bytes_max=4 << 20, requests_max=3)

    def setUp(self) -> None:
        self.clock = Clock()
        super().setUp()

    async def asked(self, request: bytes = b"GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n") -> Raw:
        """Open a connection, and wait for the response to its request."""
        client = await self.raw(request)
        await until(lambda: client.got.endswith(b"\n"))
        return client

    async def waiting(self) -> Raw:
        """Open a connection whose request stays outstanding."""
        in_progress = len(self.node.holding)
        client = await self.raw(b"GET /v1/kv/a HTTP/1.1\r\nHost: n\r\n\r\n")
        await until(lambda: len(self.node.holding) > in_progress)
        return client

    async def test_idle_connection_closes_cleanly_a_minute_after_its_last_response(self) -> None:
        client = await self.asked()
        self.clock.advance(REQUEST_S - 1)
        client.got = b""
        client.transport.write(b"GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n")
        await until(lambda: client.got.endswith(b"\n"))
        self.clock.advance(REQUEST_S - 1)
        self.assertFalse(client.lost.called)
        self.clock.advance(1)
        await client.lost
        self.assertTrue(client.got.endswith(b'{"alive":true}\n'))
        client.reason.trap(ConnectionDone)

    async def test_trickling_request_times_out_from_its_first_byte(self) -> None:
        for start in (b"GET /healthz HTTP/1.1\r\n", b"PUT /v1/kv/a HTTP/1.1\r\nHost: n\r\nContent-Length: 99\r\n\r\n"):
            client = await self.raw(start)
            await until(lambda: any(channel._begun for channel in self.api.site.limiter._idle))
            for _ in range(3):
                await deferLater(reactor, 0.02)
                self.assertFalse(client.lost.called)
                self.clock.advance(REQUEST_S / 3)
                client.transport.write(b"a: b\r\n")
            await client.lost
            self.assertIn(b"408 Request Timeout", client.got)
            self.assertEqual(self.node.asked, [])

    async def test_new_connection_evicts_the_longest_idle_one_but_no_busy_one(self) -> None:
        self.node.holding = []
        waiting = await self.waiting()
        idle = [await self.asked() for _ in range(self.limits.requests_max + BESIDE_MAX - 1)]
        idle[0].transport.write(b"GET /healthz HTTP/1.1\r\nHost: n\r\n\r\n")
        await until(lambda: idle[0].got.count(b"alive") == 2)
        await self.asked()
        await idle[1].lost
        self.assertEqual([client for client in (waiting, idle[0], *idle[2:]) if client.lost.called], [])

    async def test_operator_routes_are_served_when_clients_are_overloaded(self) -> None:
        self.node.holding = []
        for _ in range(self.limits.requests_max):
            await self.waiting()
        for path in ("/v1/kv/a", "/v1/kv", "/v1/tx/a", "/v1/events"):
            document = await self.refused(429, "overloaded", "GET", path)
            self.assertIn("use another node", document["detail"])
        self.assertEqual((await self.ask("GET", "/v1/status"))[0], 200)
        self.node.holding.pop(0).callback(0)
        await until(lambda: not self.api.site.limiter.is_overloaded)
        self.node.holding = None
        await self.refused(404, "not-found", "GET", "/v1/kv/a")

    async def test_partial_bodies_stay_within_the_receive_budget_and_all_complete(self) -> None:
        size = self.limits.payload_bytes_max - 1024
        self.api.site.budget = ReceiveBudget(self.clock, 3 * size)
        head = b"PUT /v1/kv/a HTTP/1.1\r\nHost: n\r\nContent-Length: %d\r\n\r\n" % size
        clients = [await self.raw(head + bytes(size - 1)) for _ in range(12)]
        held = [0]
        while held[-1] > held[0] or len(held) < 20:
            held = [*held[-19:], self.held_bytes()]
            await deferLater(reactor, 0.01)
        self.assertGreater(held[-1], 2 * size)
        self.assertLess(held[-1], 4 * size)
        for client in clients:
            client.transport.write(b"x")
        await until(lambda: all(b"200 OK" in client.got for client in clients))

    async def test_stalled_body_loses_its_budget_but_a_slow_one_keeps_it(self) -> None:
        size = self.limits.payload_bytes_max - 1024
        self.api.site.budget = ReceiveBudget(self.clock, 2 * size)
        head = b"PUT /v1/kv/a HTTP/1.1\r\nHost: n\r\nContent-Length: %d\r\n\r\n" % size
        still, slow = [await self.raw(head + b"a") for _ in range(2)]
        await until(lambda: len(self.api.site.budget._reserved) == 2)
        whole = await self.raw(head + bytes(size))
        await until(lambda: bool(self.api.site.budget._waiting))
        slow.transport.write(b"b")
        await until(lambda: len(self.api.site.budget._stalled) == 1)
        self.clock.advance(STALL_S)
        await until(lambda: b"200 OK" in whole.got)
        await still.lost
        self.assertIn(b"408 Request Timeout", still.got)
        self.assertFalse(slow.lost.called)

    def held_bytes(self) -> int:
        """Return the total size of the partially received bodies."""
        channels = self.api.site.limiter._idle
        return sum(request.content.tell() for channel in channels for request in channel.requests if request.content)


class KeyValueTests(HttpCase):
    """Reading, writing and listing keys."""

    async def test_unusual_keys_can_be_put_read_and_deleted(self) -> None:
        for key in ["k", "a/b/c", "/lead", "trail/", "a//b", "ü %?#", "..", ".", "line\nend", "k" * 512]:
            path = "/v1/kv/" + quote(key, safe="")
            code, document, headers = await self.ask("PUT", path, b"\x00\xffvalue")
            self.assertEqual((code, document["key"], document["found_version"]), (200, key, 0), document)
            version = document["version"]
            self.assertEqual(headers.getRawHeaders("vbcast-version"), [str(version)])
            code, value, headers = await self.ask("GET", path)
            self.assertEqual((code, value), (200, b"\x00\xffvalue"))
            self.assertEqual(headers.getRawHeaders("content-type"), ["application/octet-stream"])
            self.assertEqual(headers.getRawHeaders("vbcast-version"), [str(version)])
            self.assertEqual(headers.getRawHeaders("vbcast-applied"), [str(self.node.applied)])
            code, document, _ = await self.ask("DELETE", path)
            self.assertEqual((code, document["version"], document["found_version"]), (200, 0, version))
            await self.refused(404, "not-found", "GET", path)

    async def test_slashes_need_no_escape(self) -> None:
        await self.ask("PUT", "/v1/kv/a/b/c", b"1")
        self.assertEqual((await self.ask("GET", "/v1/kv/a%2fb/c"))[1], b"1")

    async def test_write_parameters_reach_the_node(self) -> None:
        await self.ask("PUT", "/v1/kv/k?mode=3pc&timeout_ms=70&request_id=me&if_version=0", b"v")
        _, payload, mode, timeout_s, request_id = self.node.asked[0]
        self.assertEqual((mode, timeout_s, request_id), (Mode.THREE_PHASE, 0.07, "me"))
        self.assertEqual(payload, self.node.kv.put_payload("k", b"v", 0))

    async def test_write_with_a_wrong_if_version_is_aborted(self) -> None:
        _, first, _ = await self.ask("PUT", "/v1/kv/k?if_version=0", b"1")
        document = await self.refused(409, "aborted", "PUT", "/v1/kv/k?if_version=0", b"2")
        self.assertEqual((document["found_version"], document["seq"], document["key"]), (1, 2, "k"))
        await self.refused(409, "aborted", "DELETE", "/v1/kv/k?if_version=9")
        self.assertEqual((await self.ask("GET", "/v1/kv/k"))[1], b"1")
        self.assertEqual((await self.ask("DELETE", f"/v1/kv/k?if_version={first['version']}"))[0], 200)

    async def test_deleting_a_missing_key_is_not_found(self) -> None:
        document = await self.refused(404, "not-found", "DELETE", "/v1/kv/k")
        self.assertEqual(document["key"], "k")

    async def test_reads_and_writes_without_a_quorum_get_503(self) -> None:
        for method, path in [("PUT", "/v1/kv/k"), ("DELETE", "/v1/kv/k"), ("GET", "/v1/kv/k"), ("GET", "/v1/kv")]:
            self.node.failure = NoQuorum("alone", (1,))
            document = await self.refused(503, "no-quorum", method, path)
            self.assertEqual(document["who"], [1])

    async def test_only_linearizable_reads_use_a_read_barrier(self) -> None:
        await self.ask("PUT", "/v1/kv/k", b"v")
        self.node.asked.clear()
        for path in ["/v1/kv/k", "/v1/kv"]:
            await self.ask("GET", f"{path}?consistency=local")
            self.assertEqual(self.node.asked, [])
            await self.ask("GET", f"{path}?timeout_ms=30")
            await self.ask("GET", f"{path}?consistency=linearizable&timeout_ms=30")
            self.assertEqual(self.node.asked, [("barrier", 0.03)] * 2)
            self.node.asked.clear()

    async def test_local_read_needs_a_quorum_before_a_restored_log_is_bootstrapped(self) -> None:
        self.node.serves_local_reads = False
        await self.ask("GET", "/v1/kv?consistency=local&timeout_ms=30")
        self.assertEqual(self.node.asked, [("barrier", 0.03)])

    async def test_list_returns_the_matching_keys_in_order(self) -> None:
        for key, value in [("b", b"2"), ("a/2", b"\xff"), ("a/1", "é\x00".encode()), ("é", b"")]:
            await self.ask("PUT", "/v1/kv/" + quote(key, safe=""), value)
        items = [
            {"key": "a/1", "value": "é\x00", "version": 3},
            {"key": "a/2", "value_b64": "/w==", "version": 2},
        ]
        code, document, headers = await self.ask("GET", "/v1/kv?prefix=a/")
        self.assertEqual((code, document), (200, {"items": items, "applied": 4}))
        self.assertEqual(headers.getRawHeaders("content-type"), ["application/json"])
        everything = (await self.ask("GET", "/v1/kv"))[1]
        self.assertEqual([item["key"] for item in everything["items"]], ["a/1", "a/2", "b", "é"])
        self.assertEqual((await self.ask("GET", "/v1/kv?prefix=zz"))[1], {"items": [], "applied": 4})

    async def test_keys_are_sorted_cooperatively_before_listing(self) -> None:
        self.patch(sorted_keys, "RUN_KEYS", 2)
        for key in "edcba":
            self.node.submit("kv", self.node.kv.put_payload(key, b""))
        steps: list[int] = []
        sort_keys, rows = self.node.kv.sort_keys, KvReader.rows
        self.patch(KvReader, "rows", lambda *asked: steps.append(len(list(sort_keys()))) or rows(*asked))
        self.assertEqual(len((await self.ask("GET", "/v1/kv"))[1]["items"]), 5)
        self.assertEqual(steps, [0])

    def test_large_listing_is_split_into_limited_chunks(self) -> None:
        items = [(b"%d" % number, StoredValue(b"x" * 1000, number)) for number in range(200)]
        parts = list(chunks(items, 9))
        self.assertGreater(len(parts), 2)
        self.assertLess(max(map(len, parts)), CHUNK_BYTES + 2000)
        document = json.loads(b"".join(parts))
        self.assertEqual([item["version"] for item in document["items"]], list(range(200)))

    def fill(self, keys: int) -> None:
        for number in range(keys):
            self.node.submit("kv", self.node.kv.put_payload(f"{number:05}", b"x" * 4000))

    async def test_long_listing_excludes_later_writes(self) -> None:
        self.fill(200)
        client = await self.raw(b"GET /v1/kv HTTP/1.1\r\nHost: x\r\n\r\n")
        client.transport.pauseProducing()
        await until(lambda: len(self.node.asked) == 201)
        self.node.submit("kv", self.node.kv.put_payload("late", b""))
        client.transport.resumeProducing()
        await until(lambda: client.got.endswith(b"0\r\n\r\n"))
        self.assertIn(b'"applied":200}', client.got)
        self.assertNotIn(b"late", client.got)
        self.assertEqual(len((await self.ask("GET", "/v1/kv"))[1]["items"]), 201)

    async def test_disconnect_during_a_long_listing_is_harmless(self) -> None:
        self.fill(2000)
        client = await self.raw(b"GET /v1/kv HTTP/1.1\r\nHost: x\r\n\r\n")
        client.transport.pauseProducing()
        await until(lambda: len(self.node.asked) == 2001)
        client.transport.abortConnection()
        await client.lost
        self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)

    async def test_invalid_key_or_parameter_is_rejected_by_name(self) -> None:
        cases = [
            ("PUT", "/v1/kv/k?mode=fast", "mode", "expected one of broadcast, 2pc, 3pc"),
            ("PUT", "/v1/kv/k?mode=", "mode", "expected one of"),
            ("PUT", "/v1/kv/k?if_version=-1", "if_version", "expected a whole number"),
            ("PUT", "/v1/kv/k?if_version=1.0", "if_version", "expected a whole number"),
            ("PUT", "/v1/kv/k?if_version=" + "9" * 30, "if_version", "expected a whole number"),
            ("DELETE", "/v1/kv/k?if_version=%D9%A1", "if_version", "expected a whole number"),
            ("PUT", "/v1/kv/k?timeout_ms=0", "timeout_ms", "from 1 to 600000"),
            ("PUT", "/v1/kv/k?request_id=", "request_id", "1 to 128"),
            ("PUT", "/v1/kv/k?request_id=" + "x" * 129, "request_id", "1 to 128"),
            ("PUT", "/v1/kv/k?consistency=local", "consistency", "unknown query parameter"),
            ("PUT", "/v1/kv/" + "k" * 513, "key", "1 to 512"),
            ("GET", "/v1/kv/" + "k" * 513, "key", "1 to 512"),
            ("DELETE", "/v1/kv/" + "k" * 513, "key", "1 to 512"),
            ("GET", "/v1/kv/k?consistency=strong", "consistency", "expected one of linearizable, local"),
            ("GET", "/v1/kv/k?consistency=local&timeout_ms=x", "timeout_ms", "whole number"),
            ("GET", "/v1/kv?consistency=strong", "consistency", "expected one of"),
            ("GET", "/v1/kv?prefix=a&watch=yes", "watch", "expected one of 0, 1"),
        ]
        for method, path, field, expected in cases:
            document = await self.refused(400, "bad-request", method, path, b"v" if method == "PUT" else None)
            self.assertEqual(document["field"], field)
            self.assertIn(expected, document["detail"])
        self.assertEqual(self.node.asked, [])

    async def test_value_over_the_limit_is_rejected(self) -> None:
        await self.refused(413, "too-large", "PUT", "/v1/kv/k", b"x" * 4096)
        self.assertEqual((await self.ask("PUT", "/v1/kv/k", b"x" * 4000))[0], 200)

    async def test_request_id_of_another_kind_of_transaction_is_rejected(self) -> None:
        self.node.outcomes["mine"] = Committed(1, 0, b"no result of a key")
        document = await self.refused(400, "bad-request", "PUT", "/v1/kv/k?request_id=mine", b"v")
        self.assertEqual(document["field"], "request_id")

    async def test_node_without_a_store_responds_not_found(self) -> None:
        self.api._keys._kv = None
        for method, path in [("GET", "/v1/kv"), ("GET", "/v1/kv/k"), ("PUT", "/v1/kv/k"), ("DELETE", "/v1/kv/k")]:
            document = await self.refused(404, "not-found", method, path)
            self.assertIn("no key-value store", document["detail"])

    async def test_result_arriving_after_a_disconnect_is_discarded(self) -> None:
        for outcome in [Committed(1, 0, b""), Aborted("late")]:
            self.node.holding = []
            client = await self.raw(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv")
            await until(lambda: self.node.holding)
            waiting = self.node.holding[0]
            client.transport.abortConnection()
            await until(lambda waiting=waiting: waiting.called)
            if isinstance(outcome, Committed):
                waiting.callback(outcome)
            else:
                waiting.errback(outcome)
        self.node.holding = None
        self.assertEqual((await self.ask("GET", "/healthz"))[0], 200)


class AbsenceTests(HttpCase):
    """The routes under ``/v1/inactive``."""

    async def test_absence_can_be_announced_updated_listed_and_ended(self) -> None:
        body = {"kind": "freeze", "expected_ms": 4000, "facts": {"ram_mib": 512, "live": True, "to": None}}
        code, document, _ = await self.ask("POST", "/v1/inactive", body)
        self.assertEqual((code, document), (200, {"change_id": 1, "member": 1, "confirmed": True, "expected_ms": 4000}))
        facts = {"ram_mib": 512, "live": True, "to": None}
        self.assertEqual(self.node.asked, [("freeze", 4.0, facts, True, "operator", 5.0, None)])
        code, document, _ = await self.ask("PATCH", "/v1/inactive/1", {"expected_ms": 9000})
        self.assertEqual((code, document), (200, {"change_id": 1, "expected_ms": 9000}))
        _, document, _ = await self.ask("GET", "/v1/inactive")
        self.assertEqual(document, {"changes": self.node.absences.records, "queued": []})
        self.assertEqual(document["changes"][0]["expected_ms"], 9000)
        code, document, _ = await self.ask("DELETE", "/v1/inactive/1?outcome=cancelled")
        self.assertEqual((code, document), (200, {"change_id": 1, "outcome": "cancelled"}))
        await self.refused(404, "not-found", "DELETE", "/v1/inactive/1")
        await self.refused(404, "not-found", "PATCH", "/v1/inactive/1", {"expected_ms": 1})

    async def test_history_lists_past_absences_and_predictions(self) -> None:
        self.node.past = [absence(1), absence(2, "operator")]
        code, document, _ = await self.ask("GET", "/v1/inactive/history")
        self.assertEqual((code, document), (200, self.node.history()))
        self.assertEqual([each["source"] for each in document["predictions"]], ["operator", "qmp"])
        await self.refused(400, "bad-request", "GET", "/v1/inactive/history?last=3")
        await self.refused(405, "method-not-allowed", "DELETE", "/v1/inactive/history")

    async def test_node_estimates_the_duration_if_none_is_given(self) -> None:
        _, document, _ = await self.ask(
            "POST", "/v1/inactive", {"kind": "memory", "member": 1, "wait_ms": 10, "source": "me"}
        )
        self.assertEqual(document["expected_ms"], 2000)
        self.assertEqual(self.node.asked, [("memory", None, {}, True, "me", 0.01, 1)])

    async def test_unsafe_absence_reports_the_reason(self) -> None:
        self.node.answer = "2 of 3 voters would be left"
        _, document, _ = await self.ask("POST", "/v1/inactive", {"kind": "freeze"})
        self.assertEqual((document["confirmed"], document["unsafe"]), (False, self.node.answer))
        _, document, _ = await self.ask("POST", "/v1/inactive", {"kind": "freeze", "dry_run": True})
        expected = {"change_id": None, "confirmed": False, "dry_run": True, "safe": False, "unsafe": self.node.answer}
        self.assertEqual(document, expected)
        self.assertEqual(len(self.node.absences.records), 1)

    async def test_dry_run_announces_nothing(self) -> None:
        _, document, _ = await self.ask("POST", "/v1/inactive", {"kind": "freeze", "dry_run": True})
        self.assertEqual(document, {"change_id": None, "confirmed": False, "dry_run": True, "safe": True})
        self.assertEqual(self.node.absences.records, [])

    async def test_invalid_announcement_is_rejected(self) -> None:
        cases: list[tuple[dict[str, Any], str]] = [
            ({}, "missing required field `kind`"),
            ({"kind": "nap"}, "no kind of change 'nap'"),
            ({"kind": "freeze", "expected_ms": -1}, "$.expected_ms"),
            ({"kind": "freeze", "expected_ms": 1e3}, "$.expected_ms"),
            ({"kind": "freeze", "expected_ms": 10**15}, "$.expected_ms"),
            ({"kind": "freeze", "facts": []}, "$.facts"),
            ({"kind": "freeze", "facts": {"a": {"b": 1}}}, "$.facts"),
            ({"kind": "freeze", "member": 4}, "node 4 is not a member; the members are: 1, 2, 3"),
            ({"kind": "freeze", "source": ""}, "$.source"),
            ({"kind": "freeze", "dry_run": 1}, "$.dry_run"),
            ({"kind": "freeze", "expected": 1}, "unknown field `expected`"),
        ]
        for body, expected in cases:
            document = await self.refused(400, "bad-request", "POST", "/v1/inactive", body)
            self.assertIn(expected, document["detail"])
        await self.refused(400, "bad-request", "PATCH", "/v1/inactive/1", {"expected_ms": "5s"})
        document = await self.refused(400, "bad-request", "DELETE", "/v1/inactive/1?outcome=good")
        self.assertIn("done, cancelled, failed", document["detail"])
        self.assertEqual(self.node.absences.records, [])


class MasterTests(HttpCase):
    """``POST /v1/master``."""

    async def test_handover_succeeds_or_reports_why_it_cannot(self) -> None:
        self.assertEqual((await self.ask("POST", "/v1/master", {"to": 2}))[:2], (200, {"master": 2}))
        document = await self.refused(409, "aborted", "POST", "/v1/master", {"to": 3})
        self.assertIn("node 3 is inactive", document["detail"])
        self.node.failure = NoQuorum("alone")
        await self.refused(503, "no-quorum", "POST", "/v1/master", {"to": 1})

    async def test_invalid_target_is_rejected(self) -> None:
        for to in [0, 65536, -1, 9, "2", None, 2.0, True]:
            document = await self.refused(400, "bad-request", "POST", "/v1/master", {"to": to})
            self.assertIn("to", document["field"])


class MemberTests(HttpCase):
    """The routes under ``/v1/members``."""

    async def test_each_route_submits_its_change_and_returns_the_members(self) -> None:
        changes = {
            ("POST", "/v1/members"): ({"node_id": 4, "peer": "db4:1"}, ChangeMember(ADD, 4, "node4", "db4:1")),
            ("PATCH", "/v1/members/2"): ({"peer": "[::1]:1"}, ChangeMember(SET_ADDRESS, 2, peer="[::1]:1")),
            ("POST", "/v1/members/2/promote"): (None, ChangeMember(PROMOTE, 2)),
            ("DELETE", "/v1/members/2"): (None, ChangeMember(REMOVE, 2)),
        }
        listed = (await self.ask("GET", "/v1/members"))[1]
        self.assertEqual((listed["cluster_id"], listed["removed"], len(listed["members"])), ("c0ffee", [7], 3))
        for (method, path), (body, change) in changes.items():
            self.assertEqual((await self.ask(method, path, body))[:2], (200, listed))
            self.assertEqual(self.node.asked.pop(), ("change", change))
        body = {"node_id": 5, "peer": "db5:1", "name": "far", "role": "learner"}
        await self.ask("POST", "/v1/members", body)
        self.assertEqual(self.node.asked, [("change", ChangeMember(ADD, 5, "far", "db5:1", Role.LEARNER))])

    async def test_rejected_change_reports_the_reason(self) -> None:
        for failure, code, kind in ((Unsafe("no"), 409, "aborted"), (NoQuorum("no"), 503, "no-quorum")):
            self.node.failure = failure
            document = await self.refused(code, kind, "DELETE", "/v1/members/2")
            self.assertEqual(document["detail"], "no")

    async def test_invalid_change_is_not_submitted(self) -> None:
        peer = {"node_id": 4, "peer": "db4:1"}
        bodies = {
            "node_id": [{**peer, "node_id": wrong} for wrong in (0, 65536, "4", None)],
            "peer": [{**peer, "peer": wrong} for wrong in ("db4", "0.0.0.0:1", "http://db4:1", "", 4)],
            "name": [{**peer, "name": wrong} for wrong in ("a\nb", 4)],
            "role": [{**peer, "role": "master"}],
            "voter": [{**peer, "voter": True}],
        }
        for field, wrong in bodies.items():
            for body in wrong:
                document = await self.refused(400, "bad-request", "POST", "/v1/members", body)
                self.assertEqual(document["field"], field, body)
        await self.refused(400, "bad-request", "DELETE", "/v1/members/0")
        await self.refused(400, "bad-request", "PATCH", "/v1/members/2", {})
        self.assertEqual(self.node.asked, [])


class DiskReplacementTests(HttpCase):
    """``POST /v1/members/ID/replace``."""

    async def test_replacement_unblocks_the_cluster(self) -> None:
        for body in (None, b"{}"):
            self.node.wait_for("node 2 has a new disk")
            code, document, _ = await self.ask("POST", "/v1/members/2/replace", body)
            self.assertEqual((code, document), (200, {"member": 2, "master": 1, "hindrance": ""}))
        self.assertEqual(self.node.asked, [("replace", 2)] * 2)

    async def test_rejected_replacement_reports_the_reason(self) -> None:
        document = await self.refused(409, "aborted", "POST", "/v1/members/2/replace")
        self.assertIn("the cluster has a master", document["detail"])
        document = await self.refused(404, "not-found", "POST", "/v1/members/9/replace")
        self.assertEqual((document["detail"][:22], document["member"]), ("node 9 is not a member", 9))
        self.node.wait_for("node 2 has a new disk")
        self.node.failure = NoQuorum("this node has stopped")
        await self.refused(503, "no-quorum", "POST", "/v1/members/2/replace")

    async def test_invalid_request_replaces_nothing(self) -> None:
        """An unknown field such as ``dry_run`` may have been meant to prevent the replacement."""
        self.node.wait_for("node 2 has a new disk")
        document = await self.refused(400, "bad-request", "POST", "/v1/members/2/replace", {"dry_run": True})
        self.assertEqual(document["field"], "dry_run")
        self.assertIn("known fields: revision_jump", document["detail"])
        await self.refused(400, "bad-request", "POST", "/v1/members/2/replace", b"now")
        await self.refused(404, "not-found", "POST", "/v1/members/two/replace")
        await self.refused(405, "method-not-allowed", "GET", "/v1/members/2/replace")
        self.assertEqual(self.node.asked, [])


class EventRouteTests(HttpCase):
    """``GET /v1/events``."""

    limits = HttpLimits(event_streams_max=3, event_backlog_bytes_max=20_000)

    def setUp(self) -> None:
        super().setUp()
        for number in range(1, 4):
            self.node.events.add("node_inactive", number, "freeze announced")

    async def follow(self, query: str = "", header: str = "") -> Raw:
        request = f"GET /v1/events{query} HTTP/1.1\r\nHost: x\r\n{header}\r\n"
        before = len(self.node.events.callbacks)
        client = await self.raw(request.encode())
        await until(lambda: len(self.node.events.callbacks) > before)
        return client

    def ids(self, client: Raw) -> list[int]:
        return [int(line[4:]) for line in client.got.split(b"\n") if line.startswith(b"id: ")]

    async def test_stream_delivers_past_and_new_events(self) -> None:
        client = await self.follow("?from=2")
        self.node.events.add("master_changed", 2, "ünder way", epoch=7)
        await until(lambda: self.ids(client) == [2, 3, 4])
        self.assertIn(b"Content-Type: text/event-stream\r\n", client.got)
        last = client.got.split(b"\n\n")[-2].split(b"\n")
        self.assertEqual(last[-2], b"event: master_changed")
        self.assertEqual(json.loads(last[-1].removeprefix(b"data: ")), self.node.events.kept[-1])

    async def test_stream_starts_at_from_or_after_last_event_id(self) -> None:
        cases = [("", "", []), ("", "Last-Event-ID: 1\r\n", [2, 3]), ("?from=0", "", [1, 2, 3])]
        for query, header, expected in [*cases, ("?from=3", "Last-Event-ID: 1\r\n", [3]), ("?from=4", "", [])]:
            client = await self.follow(query, header)
            await until(lambda client=client: b": events" in client.got)
            self.assertEqual(self.ids(client), expected)
            self.assertNotIn(b"gap", client.got)
            client.transport.abortConnection()
            await until(lambda: not self.node.events.callbacks)

    async def test_stream_without_follow_ends_after_the_retained_events(self) -> None:
        code, content, _ = await self.ask("GET", "/v1/events?from=0&follow=0")
        self.assertEqual((code, content.count(b"event: node_inactive\n")), (200, 3))

    async def test_discarded_events_are_reported_as_a_gap(self) -> None:
        self.node.events.kept = self.node.events.kept[-1:]
        content = (await self.ask("GET", "/v1/events?from=1&follow=0"))[1]
        self.assertIn(b'event: gap\ndata: {"kind":"gap","asked":1,"oldest":3}\n\nid: 3\n', content)
        content = (await self.ask("GET", "/v1/events?from=0&follow=0"))[1]
        self.assertNotIn(b"gap", content)

    async def test_id_from_an_earlier_incarnation_gives_a_gap_and_all_events(self) -> None:
        content = (await self.ask("GET", "/v1/events?follow=0", last_event_id="9"))[1]
        self.assertIn(b'{"kind":"gap","asked":10,"oldest":1}', content)
        self.assertEqual(content.count(b"\nid: "), 3)

    async def test_invalid_parameter_or_event_id_is_rejected(self) -> None:
        await self.refused(400, "bad-request", "GET", "/v1/events?from=x")
        await self.refused(400, "bad-request", "GET", "/v1/events?follow=yes")
        document = await self.refused(400, "bad-request", "GET", "/v1/events", last_event_id="abc")
        self.assertEqual(document["field"], "Last-Event-ID")

    async def test_stream_over_the_limit_is_rejected(self) -> None:
        for _ in range(3):
            await self.follow()
        await self.refused(429, "overloaded", "GET", "/v1/events")

    async def test_disconnect_unsubscribes_the_stream(self) -> None:
        client = await self.follow()
        client.transport.abortConnection()
        await until(lambda: not self.node.events.callbacks)
        self.node.events.add("node_normal")
        self.assertEqual(self.api._events._streams, set())

    async def test_closing_the_api_ends_the_stream(self) -> None:
        client = await self.follow()
        self.api.close()
        await until(lambda: client.got.endswith(b"0\r\n\r\n"))
        self.assertEqual(self.node.events.callbacks, [])

    async def test_slow_reader_is_disconnected(self) -> None:
        slow = await self.follow()
        quick = await self.follow()
        slow.transport.pauseProducing()
        while len(self.node.events.callbacks) == 2:
            self.node.events.add("node_catching_up", 2, "x" * 10_000)
            await until(lambda: self.ids(quick))
            quick.got = b""
        slow.transport.resumeProducing()
        await slow.lost
        self.node.events.add("node_normal", 3)
        await until(lambda: b"node_normal" in quick.got)

    async def test_pause_within_the_backlog_limit_loses_no_events(self) -> None:
        """Events from before the pause do not count towards the limit."""
        self.node.events.keep = 100_000
        for _ in range(3000):
            self.node.events.add("node_catching_up", 2, "x" * 5000)
        client = await self.follow("?from=0")
        client.transport.pauseProducing()
        self.node.events.add("node_normal", 2)
        client.transport.resumeProducing()
        await until(lambda: client.got.endswith(b"\n\n\r\n") and self.ids(client)[-1] == 3004)
        self.assertEqual(self.ids(client), list(range(1, 3005)))


class EventStreamTests(unittest.TestCase):
    """A single event stream, with a fake clock and connection."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.log = FakeEvents()
        self.channel = DummyChannel()
        self.request = ApiRequest(self.channel, parsePOSTFormSubmission=False)
        self.request.clientproto = b"HTTP/1.1"

    def stream(self, last_id: int = 0) -> EventStream:
        return EventStream(
            self.request, self.log, last_id, HttpLimits(keep_alive_s=15.0), self.clock, Visibility(Open(), OPEN)
        )

    def written(self) -> bytes:
        text: bytes = self.channel.transport.written.getvalue()
        return text

    def test_keep_alive_is_sent_unless_paused(self) -> None:
        stream = self.stream()
        stream.start(follow=True)
        self.clock.advance(14)
        self.assertNotIn(b"still here", self.written())
        self.clock.pump([1, 15])
        self.assertEqual(self.written().count(b": still here\n\n"), 2)
        stream.pauseProducing()
        self.clock.advance(15)
        self.assertEqual(self.written().count(b": still here\n\n"), 2)
        stream.stopProducing()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_pause_after_every_write_repeats_no_event_or_gap(self) -> None:
        self.log.keep = 2
        for _ in range(5):
            self.log.add("node_normal")
        stream = self.stream(1)
        write = self.request.write

        def write_and_pause(data: bytes) -> None:
            write(data)
            stream.pauseProducing()

        self.patch(self.request, "write", write_and_pause)
        stream.start(follow=True)
        self.assertNotIn(b"event: ", self.written())
        self.log.keep = 100
        self.log.add("node_failed")
        while stream._paused:
            before = self.written()
            stream.resumeProducing()
            self.assertLess(self.written()[len(before) :].count(b"\n\n"), 2, "written while paused")
        stream.stopProducing()
        self.assertEqual(self.written().count(b"event: gap"), 1)
        ids = [line for line in self.written().split(b"\n") if line.startswith(b"id: ")]
        self.assertEqual(ids, [b"id: 4", b"id: 5", b"id: 6"])

"""Tests of the metadata service client over loopback, and of the other helpers of the cloud adapters."""

import contextlib
import os
import socket
import time
from typing import Any
from unittest import mock

import msgspec
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.error import CannotListenError
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial import unittest

from tests.adapters import metadata_server as broken
from tests.adapters.metadata_server import AzurePages, MetadataServer
from tests.nesting import TOO_DEEP
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.adapters import cloud_metadata
from txvbcast.adapters.cloud_metadata import BODY_BYTES_MAX, MetadataClient, MetadataResponse, NamedTimers, parse_time
from txvbcast.adapters.polling import PlatformUnreachable


class Form(msgspec.Struct):
    """The response schema that these tests decode."""

    events: list[str] = []


class Resetting(Protocol):
    """A server protocol that aborts the connection as soon as it receives data."""

    def dataReceived(self, data: bytes) -> None:
        self.transport.abortConnection()


class MetadataTests(unittest.TestCase):
    """Single requests, with and without faults."""

    timeout_s = WAIT_S

    def setUp(self) -> None:
        self.server = MetadataServer(AzurePages())
        self.addCleanup(self.server.close)
        self.metadata = MetadataClient(reactor, self.server.endpoint + "/", self.timeout_s, "Azure")

    async def request(self, **how: Any) -> MetadataResponse:
        """Request the instance metadata."""
        return await self.metadata.request(
            "GET", "/metadata/instance", {"Metadata": "true"}, {"api-version": "1"}, **how
        )

    async def problem(self, fault: broken.Fault, **how: Any) -> PlatformUnreachable:
        """Inject a fault and return the resulting error, checking that no connection is left open."""
        self.server.inject_fault(fault)
        try:
            response = await self.request(**how)
            response.decode_json(Form)
        except PlatformUnreachable as error:
            await self.no_connection()
            self.assertIn(f"GET {self.server.endpoint}/metadata/instance", str(error))
            return error
        raise AssertionError(f"expected an error, got {response}")

    async def no_connection(self) -> None:
        """Wait until the server has no open connections. Trial's timeout limits the wait."""
        while self.server.connections:
            turn: Deferred[None] = Deferred()
            reactor.callLater(0.001, turn.callback, None)
            await turn

    async def test_request_returns_response_and_closes_connection(self) -> None:
        response = await self.request()
        self.assertEqual(
            (response.status, response.header("content-type"), response.header("X")), (200, "text/html", "")
        )
        self.assertIn('"name": "vm1"', response.text())
        (asked,) = self.server.asked
        self.assertEqual((asked.method, asked.query, asked.body), ("GET", {"api-version": "1"}, b""))
        await self.no_connection()

    @extended
    async def test_ipv6_endpoint_is_supported(self) -> None:
        try:
            server = MetadataServer(AzurePages(), "::1")
        except CannotListenError as error:
            raise unittest.SkipTest(f"this machine has no IPv6: {error}") from error
        self.addCleanup(server.close)
        self.metadata = MetadataClient(reactor, server.endpoint, self.timeout_s, "Azure")
        self.assertEqual((await self.request()).status, 200)
        self.assertEqual(server.asked[0].header("Host"), server.endpoint.removeprefix("http://"))

    async def test_query_is_encoded(self) -> None:
        query = {"api-version": "a&b=c d/\u20ac"}
        await self.metadata.request("GET", "/metadata/instance", {"Metadata": "true"}, query)
        self.assertEqual(self.server.asked[0].query, query)

    async def test_request_body_is_sent_as_json(self) -> None:
        await self.metadata.request("POST", "/x", {"Metadata": "true"}, document={"a": [1]}, also=(400,))
        (asked,) = self.server.asked
        self.assertEqual((asked.method, asked.body), ("POST", b'{"a":[1]}'))

    async def test_body_without_content_length_is_read_until_close(self) -> None:
        self.server.inject_fault(broken.until_closed)
        self.assertEqual((await self.request()).decode_json(Form), Form(["a"]))

    async def test_connect_timeout_is_not_extended_by_request_timeout(self) -> None:
        with socket.create_server(("127.0.0.1", 0), backlog=0) as full, contextlib.ExitStack() as clients:
            port = full.getsockname()[1]
            for _ in range(4):
                client = clients.enter_context(socket.socket())
                client.setblocking(False)
                client.connect_ex(("127.0.0.1", port))
            self.metadata = MetadataClient(reactor, f"http://127.0.0.1:{port}", 0.05, "Azure")
            with self.assertRaises(PlatformUnreachable) as caught:
                await self.request(timeout_s=1e6)
        self.assertIn("timeout", str(caught.exception))

    async def test_connection_reset_while_sending_is_reported(self) -> None:
        reset = reactor.listenTCP(0, Factory.forProtocol(Resetting), interface="127.0.0.1")
        self.addCleanup(reset.stopListening)
        self.metadata = MetadataClient(reactor, f"http://127.0.0.1:{reset.getHost().port}", self.timeout_s, "Azure")
        with self.assertRaises(PlatformUnreachable) as caught:
            await self.metadata.request("POST", "/x", {}, document="x" * (4 << 20))
        self.assertIn("can it reach the metadata service?", str(caught.exception))

    async def test_expected_error_status_is_returned(self) -> None:
        self.server.inject_fault(broken.status(404))
        self.assertEqual((await self.request(also=(404, 410))).status, 404)

    async def test_unexpected_status_is_reported(self) -> None:
        for code in (301, 400, 404, 410, 429, 500, 503):
            error = await self.problem(broken.status(code, Location=self.server.endpoint))
            self.assertIn(f"returned status {code}: b'<html>error {code}</html>'", str(error))
            self.assertIsNone(error.retry_after_s)

    async def test_retry_after_is_used_only_if_it_is_an_integer(self) -> None:
        for text, expected in (("7", 7.0), ("Wed, 21 Oct 2015 07:28:00 GMT", None), ("-1", None), ("²", None)):
            error = await self.problem(broken.status(429, Retry_After=text))
            self.assertEqual(error.retry_after_s, expected)

    async def test_hung_response_times_out(self) -> None:
        for fault in (broken.hang, broken.hang_in_body):
            error = await self.problem(fault, timeout_s=0.05)
            self.assertIn("no response within 50ms; is this machine running on Azure", str(error))

    async def test_refused_connection_is_reported(self) -> None:
        await self.server.close()
        error = await self.problem(broken.hang)
        self.assertIn("refused", str(error))

    async def test_unknown_host_is_reported(self) -> None:
        self.metadata = MetadataClient(reactor, "http://no.such.host.invalid", self.timeout_s, "Azure")
        with self.assertRaises(PlatformUnreachable) as caught:
            await self.request()
        self.assertIn("http://no.such.host.invalid/metadata/instance: ", str(caught.exception))

    async def test_broken_response_is_reported(self) -> None:
        for fault in (broken.cut, broken.cut_in_body, broken.garbage):
            error = await self.problem(fault)
            self.assertIn("is this machine running on Azure", str(error))

    async def test_invalid_json_is_reported_briefly(self) -> None:
        for fault, why in (
            (broken.half_json, "truncated"),
            (broken.binary, "malformed"),
            (broken.deep, "Expected `object`"),
            (broken.deep_inside, TOO_DEEP),
            (broken.responds_with([]), "Expected `object`, got `array`"),
            (broken.responds_with({"events": [1, 2]}), "$.events[0]"),
            (broken.responds_with(""), "truncated"),
        ):
            error = await self.problem(fault)
            self.assertIn("returned an invalid response (status 200; ", str(error))
            self.assertIn(why, str(error))
            self.assertLess(len(str(error)), 400)

    async def test_binary_body_is_rejected_as_text(self) -> None:
        self.server.inject_fault(broken.binary)
        response = await self.request()
        self.assertRaises(PlatformUnreachable, response.text)

    async def test_oversized_body_is_rejected(self) -> None:
        error = await self.problem(broken.huge)
        self.assertIn("returned more than 1MiB", str(error))

    async def test_body_at_size_limit_is_accepted(self) -> None:
        self.server.inject_fault(broken.responds_with('"' + "x" * (BODY_BYTES_MAX - 2) + '"'))
        self.assertEqual(len((await self.request()).body), BODY_BYTES_MAX)

    async def test_oversized_header_is_rejected(self) -> None:
        await self.problem(broken.huge_header)

    async def test_cancelled_request_closes_connection(self) -> None:
        for fault in (broken.hang, broken.hang_in_body):
            self.server.inject_fault(fault)
            asked = self.server.until_requested()
            asking = Deferred.fromCoroutine(self.request())
            ended: list[object] = []
            asking.addErrback(ended.append)
            await asked
            asking.cancel()
            await self.no_connection()
            self.assertEqual(len(ended), 1)


class BodyTests(unittest.SynchronousTestCase):
    """The body collector, which may keep receiving data after it has disconnected."""

    def test_oversized_body_fails_once_and_disconnects(self) -> None:
        transport = StringTransport()
        body = cloud_metadata._Body("GET /x", transport.abortConnection)
        body.makeConnection(transport)
        for _ in range(3):
            body.dataReceived(b"x" * BODY_BYTES_MAX)
        body.connectionLost()
        self.assertIn(
            "GET /x returned more than 1MiB", str(self.failureResultOf(body.complete, PlatformUnreachable).value)
        )
        self.assertTrue(transport.disconnecting)


class TimeTests(unittest.TestCase):
    """Parsing of cloud timestamps."""

    def test_supported_formats_parse_as_utc_in_any_time_zone(self) -> None:
        self.addCleanup(time.tzset)
        with mock.patch.dict(os.environ, {"TZ": "Pacific/Auckland"}):
            time.tzset()
        for text in ("Mon, 19 Sep 2016 18:29:47 GMT", "19 Sep 2016 18:29:47 GMT", "2016-09-19T18:29:47Z"):
            self.assertEqual(parse_time(text), 1474309787.0)
        self.assertEqual(parse_time("2016-09-19T18:29:47"), 1474309787.0)

    def test_invalid_timestamp_returns_none(self) -> None:
        for text in ("", "soon", "99 Sep 2016 18:29:47 GMT", "1 Jan 99999999999999999999 00:00:00 GMT", "1" * 5000):
            self.assertIsNone(parse_time(text), text[:40])


class NamedTimersTests(unittest.TestCase):
    """Scheduling, replacing and cancelling named calls."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.timers = NamedTimers(self.clock)
        self.calls: list[str] = []

    def schedule(self, name: str, delay_s: float, what: str) -> None:
        """Schedule a call that records ``what``."""
        self.timers.schedule(name, delay_s, lambda: self.calls.append(what))

    def test_calls_run_in_time_order(self) -> None:
        self.schedule("a", 2.0, "first")
        self.schedule("b", 1.0, "second")
        self.clock.advance(2.0)
        self.assertEqual(self.calls, ["second", "first"])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_negative_delay_runs_immediately_and_replaces_pending_call(self) -> None:
        self.schedule("a", 2.0, "late")
        self.schedule("a", -1.0, "now")
        self.assertEqual(self.calls, ["now"])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_same_name_replaces_pending_call(self) -> None:
        self.schedule("a", 1.0, "old")
        self.schedule("a", 3.0, "new")
        self.clock.advance(2.0)
        self.assertEqual(self.calls, [])
        self.clock.advance(1.0)
        self.assertEqual(self.calls, ["new"])

    def test_cancel_and_close_remove_pending_calls(self) -> None:
        self.schedule("a", 1.0, "a")
        self.schedule("b", 1.0, "b")
        self.timers.cancel("a")
        self.timers.cancel("none")
        self.timers.close()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_calls_scheduled_after_close_are_ignored(self) -> None:
        self.timers.close()
        self.schedule("a", 1.0, "late")
        self.schedule("b", 0.0, "now")
        self.assertEqual((self.calls, self.clock.getDelayedCalls()), ([], []))

    def test_call_can_reschedule_its_own_name(self) -> None:
        self.timers.schedule("a", 1.0, lambda: self.schedule("a", 1.0, "again"))
        self.clock.advance(1.0)
        self.clock.advance(1.0)
        self.assertEqual(self.calls, ["again"])

"""Tests of HTTP connections when the client disconnects early or the node stops."""

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial import unittest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request

from txvbcast.api.http.site import ApiSite
from txvbcast.security.access import NOBODY, OPEN, AuthContext, Unauthenticated


class Slow(Resource):
    """A resource whose response is written by the test."""

    isLeaf = True
    request: Request

    def render_GET(self, request: Request) -> int:
        self.request = request
        return NOT_DONE_YET


class SlowAuthenticationTests(unittest.TestCase):
    """The client disconnects while its password is being checked."""

    def setUp(self) -> None:
        self.resource = Slow()
        self.checked: Deferred[AuthContext] = Deferred()
        site = ApiSite(self.resource, 1000, 10, Clock())
        site.by_authorization = lambda field, address: self.checked
        self.transport = StringTransport()
        channel = site.buildProtocol(None)
        channel.makeConnection(self.transport)
        channel.auth = NOBODY
        channel.dataReceived(b"GET / HTTP/1.1\r\nHost: node\r\nAuthorization: Basic YTpi\r\n\r\n")
        channel.connectionLost(Failure(ConnectionDone()))

    def test_accepted_request_is_not_routed(self) -> None:
        self.checked.callback(OPEN)
        self.assertFalse(hasattr(self.resource, "request"))

    def test_rejected_request_gets_no_response(self) -> None:
        self.checked.errback(Unauthenticated("wrong password"))
        self.assertEqual(self.transport.value(), b"")


class StoppedTests(unittest.TestCase):
    """A node restarts in the same process after a full disk, so clients must not reach the stopped instance."""

    def test_idle_and_late_connections_close_at_once_and_busy_ones_after_the_response(self) -> None:
        slow = Slow()
        site = ApiSite(slow, 1000, 10, Clock())
        site.doStart()
        idle, waits, late = transports = [StringTransport() for _ in range(3)]
        channels = [site.buildProtocol(None) for _ in transports]
        for channel in channels:
            self.addCleanup(channel.setTimeout, None)
        channels[0].makeConnection(idle)
        channels[1].makeConnection(waits)
        channels[1].dataReceived(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n")
        site.doStop()
        channels[2].makeConnection(late)
        self.assertEqual([transport.disconnecting for transport in transports], [True, False, True])
        slow.request.write(b"the answer")
        slow.request.finish()
        self.assertTrue(waits.disconnecting)
        self.assertIn(b"the answer", waits.value())

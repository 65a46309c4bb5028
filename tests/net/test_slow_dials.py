"""Tests that a link is opened although DNS hangs or fails, or the network is slow."""

import attrs
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone, ConnectionRefusedError
from twisted.internet.interfaces import IReactorPluggableNameResolver
from twisted.python.failure import Failure
from twisted.trial import unittest
from zope.interface import alsoProvides

from tests.net.samples import PAIR, FakeTransport, MemoryCase, RecordingReceiver, config, hello, identity
from tests.net.test_datagrams import FakeReactor
from txvbcast.config import Address, HeartbeatConfig, MemberConfig, ProtocolConfig
from txvbcast.net.link import HELLO_TIMEOUT_S
from txvbcast.net.link_manager import LinkManager
from txvbcast.net.self_probe import CONTACT_DELAY_S, SelfProbe
from txvbcast.node.link_monitor import LinkSample
from txvbcast.wire.codec import encode_frame

NAMED = (MemberConfig(1, "n1", Address("one.invalid", 1001)), PAIR[1])
OLD, NEW = "192.0.2.1", "192.0.2.2"


class DialCase(unittest.SynchronousTestCase):
    """Node 2 dials node 1 on a fake reactor."""

    def start(self, made):
        self.reactor = FakeReactor()
        alsoProvides(self.reactor, IReactorPluggableNameResolver)
        self.dns = self.reactor.resolver
        self.notes = RecordingReceiver(lambda: None, identity(2))
        self.links = LinkManager(made, self.reactor, lambda *_: None, chance=lambda: 0.0)
        self.links.start(self.notes)

    def connect(self):
        host, port, factory, *_ = self.reactor.tcpClients.pop()
        connection, transport = factory.buildProtocol(None), FakeTransport()
        transport.peerAddr = IPv4Address("TCP", host, port)
        connection.makeConnection(transport)
        return connection


class FallbackTests(DialCase):
    """The link to ``OLD`` has just been lost."""

    def setUp(self):
        self.start(config(2, NAMED))
        self.dns.answer(OLD)
        self.link_and_lose()

    def link_and_lose(self):
        connection = self.connect()
        connection.dataReceived(encode_frame(hello(1, NAMED)))
        self.assertTrue(self.links.is_linked(1))
        connection.connectionLost(Failure(ConnectionDone()))

    def refuse_all(self, seconds=3, fails=False):
        """Let time pass, in which all connections are refused. Return the dialled hosts in order."""
        hosts = []
        for _ in range(20 * seconds):
            self.reactor.advance(0.05)
            while fails and self.dns._receivers:
                self.dns.answer()
            while self.reactor.tcpClients:
                host, _, factory, *_ = self.reactor.tcpClients.pop(0)
                hosts.append(host)
                factory.clientConnectionFailed(None, Failure(ConnectionRefusedError()))
        return hosts

    def test_last_working_address_is_dialled_while_one_lookup_hangs(self):
        for _ in range(2):
            self.assertEqual(set(self.refuse_all()), {OLD})
        self.assertEqual(len(self.dns.asked), 2)

    def test_last_working_address_is_dialled_while_lookups_fail(self):
        for _ in range(2):
            self.assertEqual(set(self.refuse_all(fails=True)), {OLD})

    def test_crash_is_detected_while_a_lookup_hangs(self):
        self.refuse_all()
        self.assertEqual(self.notes.refused, [1])

    def test_prompt_answer_replaces_the_last_working_address(self):
        self.reactor.advance(0.05)
        self.dns.answer(NEW)
        self.assertEqual({each[0] for each in self.reactor.tcpClients}, {NEW})
        self.link_and_lose()
        self.assertEqual(set(self.refuse_all(fails=True)), {NEW})

    def test_late_answer_is_used_by_the_next_attempt(self):
        self.refuse_all()
        self.dns.answer(NEW)
        self.assertEqual(self.refuse_all()[:2], [NEW, OLD])

    def test_address_that_never_worked_is_dropped_when_lookups_fail(self):
        self.dns.answer(NEW)
        self.refuse_all(fails=True)
        self.assertEqual(set(self.refuse_all(fails=True)), {OLD})

    def test_stopping_during_a_lookup_leaves_no_timer_and_dials_nothing(self):
        self.reactor.advance(0.05)
        self.successResultOf(self.links.stop())
        self.assertEqual(self.reactor.getDelayedCalls(), [])
        self.dns.answer(OLD)
        self.assertEqual(self.refuse_all(), [])


class SlowNetworkTests(DialCase):
    def test_connect_timeout_is_at_least_the_heartbeat_timeout(self):
        heartbeat = attrs.evolve(HeartbeatConfig(), timeout_s=3.0)
        self.start(config(2, PAIR, protocol=ProtocolConfig(2, PAIR, heartbeat=heartbeat)))
        self.assertEqual(self.reactor.tcpClients[0][3], 3.0)

    def test_self_probe_outlasts_four_round_trips_of_a_heartbeat_timeout(self):
        made = config(2, PAIR)
        self.start(made)
        probe = SelfProbe(made, self.reactor, self.links)
        probe.start()
        connection = self.connect()
        self.addCleanup(probe.stop)
        self.addCleanup(connection.connectionLost, Failure(ConnectionDone()))
        self.reactor.advance(4 * made.protocol.heartbeat.timeout_s)
        self.assertFalse(connection.transport.disconnecting)

    def test_stop_during_a_lookup_contacts_no_further_member(self):
        made = config(1, tuple(MemberConfig(k, f"n{k}", Address(f"n{k}.invalid", 1000)) for k in (1, 2, 3)))
        self.start(made)
        probe = SelfProbe(made, self.reactor, self.links)
        probe.start()
        self.reactor.advance(CONTACT_DELAY_S)
        self.successResultOf(probe.stop())
        self.assertEqual(len(self.dns.asked), 2)

    def test_redial_aborts_a_handshake_only_if_it_has_stopped_moving(self):
        self.start(config(2, PAIR))
        connection = self.connect()
        self.reactor.advance(2.0)
        connection.dataReceived(encode_frame(hello(1, PAIR))[:1])
        self.links.dialling.redial(1)
        self.assertFalse(connection.transport.disconnecting)
        self.reactor.advance(2.0)
        self.links.dialling.redial(1)
        self.assertTrue(connection.transport.disconnecting)


class HelloTimeoutTests(MemoryCase):
    def test_long_round_trips_extend_the_timeout_once(self):
        link, _ = self.connect()
        link.sample = lambda: LinkSample(round_trip_s=2.0)
        self.clock.advance(HELLO_TIMEOUT_S)
        self.assertFalse(link.is_closing())
        self.clock.advance(HELLO_TIMEOUT_S)
        self.assertTrue(link.is_closing())

"""The last connection error of each member without a link."""

import errno

from twisted.internet import error
from twisted.python.failure import Failure

from tests.net.samples import LOOPBACK, PAIR, NetCase, config, hello, members
from tests.net.test_slow_dials import NAMED, DialCase
from txvbcast.net import self_probe
from txvbcast.net.link import HELLO_TIMEOUT_S


def reasons(network):
    return {each["node_id"]: each["reason"] for each in network.connection_errors()}


class RealNetworkTests(NetCase):
    async def test_error_lasts_until_the_link_is_up_and_returns_with_its_loss(self):
        listed = members(2)
        second, _ = await self.network(config(2, listed))
        await self.until(lambda: f"cannot connect to {listed[0].peer}: connection refused" in reasons(second)[1])
        first, _ = await self.network(config(1, listed))
        await self.until(lambda: first.links()[2] and second.links()[1])
        self.assertEqual((reasons(first), reasons(second)), ({}, {}))
        await second.stop()
        await self.until(lambda: reasons(first) == {2: "the link went down: the peer closed the connection"})
        first.set_members(first.members[:1])
        self.assertEqual((reasons(first), first._links.diagnostics._errors), ({}, {}))

    async def test_source_address_is_the_one_that_the_peer_sees_and_not_the_listening_one(self):
        listed = members(2, "127.0.0.2")
        accepted = self.accept(listed[0].peer)
        network, _ = await self.network(config(2, listed))
        await self.until(lambda: accepted)
        self.assertEqual(network.connection_errors()[0]["source_hosts"], [accepted[0].tcp.getPeer().host])

    async def test_source_address_is_known_for_a_host_name(self):
        network, _ = await self.network(config(2, members(2, "localhost")))
        await self.until(lambda: LOOPBACK in network.connection_errors()[0]["source_hosts"])

    async def test_node_that_is_not_dialled_reports_whether_it_can_reach_the_member(self):
        self.patch(self_probe, "CONTACT_DELAY_S", 0.01)
        self.patch(self_probe, "PAUSE_S", 0.01)
        network, _, _, listed = await self.node()
        await self.until(lambda: "connection refused" in reasons(network)[2])
        self.accept(listed[1].peer)
        await self.until(lambda: f"although {listed[1].peer} accepts connections" in reasons(network)[2])

    async def test_rejected_stranger_is_recorded_only_against_a_member_without_a_link(self):
        network, _, address, listed = await self.node(3)
        await self.linked(address, hello(2, listed))
        await self.until(lambda: network.links()[2])
        for claimed in (2, 3):
            stranger = await self.linked(address, hello(claimed, listed, cluster_id="decaf"))
            await self.until(lambda stranger=stranger: stranger.lost)
        self.assertEqual((list(network.link_problems()), list(reasons(network))), ([3], [3]))
        self.assertTrue(self.log_has(f"no link with a peer at {LOOPBACK}"))


class WordingTests(DialCase):
    def assert_reason(self, words):
        self.assertIn(words, self.links.diagnostics.connection_errors()[1])

    def test_each_failed_attempt_replaces_the_error(self):
        self.start(config(2, PAIR))
        for failure, words in (
            (error.ConnectError(string=Failure(error.ConnectionDone())), "unreachable, or a firewall rejects"),
            (error.TimeoutError(), "a firewall drops"),
            (error.ConnectError(errno.EHOSTUNREACH), "unreachable, or a firewall rejects"),
            (error.NoRouteError(errno.ENETUNREACH), "no route"),
            (error.ConnectBindError(errno.EMFILE), ":1001: Too many open files"),
        ):
            self.reactor.tcpClients.pop()[2].clientConnectionFailed(None, Failure(failure))
            self.assert_reason(words)
            self.reactor.advance(1)

    def test_unknown_host_name_is_reported(self):
        self.start(config(2, NAMED))
        self.dns.answer()
        self.assert_reason("one.invalid:1001: the host name does not resolve")

    def test_silent_connection_names_a_proxy(self):
        self.start(config(2, PAIR))
        connection = self.connect()
        self.reactor.advance(HELLO_TIMEOUT_S)
        connection.connectionLost(Failure(error.ConnectionAborted()))
        self.assert_reason("a proxy may be waiting")

    def test_reset_is_reported(self):
        self.start(config(2, PAIR))
        self.connect().connectionLost(Failure(error.ConnectionLost()))
        self.assert_reason("the connection was reset")

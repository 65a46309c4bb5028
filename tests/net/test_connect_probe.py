"""Whether anybody still listens at the address of a peer whose link was lost."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import succeed
from twisted.internet.error import ConnectError, ConnectionRefusedError
from twisted.internet.task import deferLater
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests.net.samples import ByHand, MemoryCase, NetCase, Notes, config, hello, members, reactor
from txvbcast.config import Address
from txvbcast.net import connect_probe
from txvbcast.net.connect_probe import ConnectProber
from txvbcast.net.network import Network
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import HelloRefused


async def rest(network: Network) -> None:
    """Wait until no knocking is under way any more."""
    while network._links._knocks._in_progress:
        await deferLater(reactor, 0)


class Processes(NetCase):
    """Nodes alone."""

    async def test_a_process_that_has_ended_is_known_on_both_sides(self) -> None:
        for ended in (1, 2):
            listed = members(2)
            nodes = {n: await self.network(config(n, listed)) for n in (1, 2)}
            await self.until(lambda nodes=nodes: all(notes.said for _, notes in nodes.values()))  # type: ignore[misc]
            await nodes[ended][0].stop()
            _, notes = nodes[3 - ended]
            await self.until(lambda notes=notes: bool(notes.refused))  # type: ignore[misc]
            self.assertEqual((notes.refused, nodes[ended][1].refused), ([ended], []))

    async def test_whoever_listens_hardly_notices(self) -> None:
        """Both nodes are there; only their link was reset."""
        listed = members(2)
        nodes = [await self.network(config(n, listed)) for n in (1, 2)]
        (first, first_notes), (second, second_notes) = nodes
        await self.until(lambda: all(notes.said for _, notes in nodes))
        first.reset_links("a test")
        await self.until(lambda: first_notes.ups(2) == second_notes.ups(1) == 2)
        await rest(second)
        self.assertEqual(first_notes.refused + second_notes.refused, [])
        self.assertEqual([line for line in self.logged if "is down: " not in line], [])


class OverSockets(NetCase):
    """Real connections to node 2, from node 1, which does not dial it."""

    async def lost(self) -> tuple[Network, Notes, list[ByHand]]:
        """The link with node 2 is lost; what comes to its address."""
        network, notes, address, listed = await self.node()
        accepted = self.accept(listed[1].peer)
        peer = await self.linked(address, hello(2, listed))
        await self.until(lambda: notes.ups(2) == 1)
        peer.tcp.loseConnection()
        await self.until(lambda: bool(accepted and notes.downs(2)))
        return network, notes, accepted

    async def test_a_word_is_enough(self) -> None:
        network, notes, accepted = await self.lost()
        accepted[0].say(HelloRefused("whatever"))
        await self.until(lambda: accepted[0].lost)
        await rest(network)
        self.assertEqual((len(accepted), notes.refused), (1, []))

    async def test_a_process_that_is_ending(self) -> None:
        """Its connections end without a word, one way or the other, and then nobody listens."""
        _, notes, accepted = await self.lost()
        accepted[0].tcp.abortConnection()
        await self.until(lambda: len(accepted) == 2)
        accepted[1].tcp.loseConnection()
        await self.until(lambda: len(accepted) == 3)
        self.assertEqual(notes.refused, [])
        await self.ports[0].stopListening()
        accepted[2].tcp.abortConnection()
        await self.until(lambda: notes.refused == [2])

    async def test_one_that_never_says_a_word_is_left_alone(self) -> None:
        network, notes, accepted = await self.lost()
        for number in range(connect_probe.KNOCKS_MAX):
            await self.until(lambda number=number: len(accepted) > number)  # type: ignore[misc]
            accepted[number].tcp.abortConnection()
        await rest(network)
        self.assertEqual((len(accepted), notes.refused), (connect_probe.KNOCKS_MAX, []))

    async def test_a_frozen_one_is_left_alone(self) -> None:
        self.patch(connect_probe, "KNOCKING_TIMEOUT_S", 0.02)
        network, notes, accepted = await self.lost()
        await self.until(lambda: accepted[0].lost)
        await rest(network)
        self.assertEqual((len(accepted), notes.refused), (1, []))

    async def test_stop(self) -> None:
        network, notes, accepted = await self.lost()
        await network.stop()
        self.assertEqual(network._links._knocks._in_progress, {})
        await self.until(lambda: accepted[0].lost)
        self.assertEqual((len(accepted), notes.refused), (1, []))


class WhenTheLinkEnds(MemoryCase):
    """Who is asked."""

    def test_only_one_whose_link_was_lost(self) -> None:
        """Not where this side has ended it, or the peer has refused it."""
        ended = [self.up(2)[0] for _ in range(5)]  # each takes the place of the one before
        ended[-1].dataReceived(encode_frame(HelloRefused("no")))
        ended.append(self.up(2)[0])
        self.links.reset("a pause")
        ended.append(self.connect()[0])
        for link in ended:
            self.lose(link)
        self.assertEqual(self.clock.tcpClients, [])
        self.lose(self.up(2)[0])
        self.assertEqual([client[:2] for client in self.clock.tcpClients], [("127.0.0.1", 1002)])

    def test_not_after_the_stop(self) -> None:
        link, _ = self.up(2)
        self.links.stop()
        self.lose(link)
        self.assertEqual(self.clock.tcpClients, [])

    def test_one_that_is_linked_again_is_not_gone(self) -> None:
        self.lose(self.up(2)[0])
        self.up(2)
        self.clock.tcpClients[0][2].clientConnectionFailed(None, Failure(ConnectionRefusedError()))
        self.assertEqual(self.notes.refused, [])


class Hosts(unittest.TestCase):
    """A name with two addresses, and connections that are answered by hand."""

    def setUp(self) -> None:
        self.clock: Any = MemoryReactorClock()
        self.refused: list[int] = []
        self.knocks = ConnectProber(self.clock, self.refused.append)
        self.patch(connect_probe, "resolve", lambda *_: succeed(("192.0.2.1", "192.0.2.2")))
        self.knocks.knock(2, Address("two.example", 8410))

    def lose(self, error: Exception) -> None:
        """The latest attempt fails."""
        self.clock.tcpClients[-1][2].clientConnectionFailed(None, Failure(error))

    def test_all_refuse(self) -> None:
        self.lose(ConnectionRefusedError())
        self.assertEqual(self.refused, [])
        self.lose(ConnectionRefusedError())
        self.assertEqual(self.refused, [2])
        self.assertEqual([client[0] for client in self.clock.tcpClients], ["192.0.2.1", "192.0.2.2"])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_one_cannot_be_reached(self) -> None:
        self.lose(ConnectionRefusedError())
        for _ in range(connect_probe.KNOCKS_MAX):
            self.lose(ConnectError())
            self.clock.advance(connect_probe.PAUSE_S)
        self.assertEqual(len(self.clock.tcpClients), 1 + connect_probe.KNOCKS_MAX)
        self.assertEqual((self.refused, self.clock.getDelayedCalls()), ([], []))

    def test_one_does_not_answer(self) -> None:
        self.lose(ConnectionRefusedError())
        self.clock.advance(connect_probe.KNOCKING_TIMEOUT_S)
        self.assertTrue(self.clock.connectors[-1].stoppedConnecting)
        self.assertEqual((self.refused, self.clock.getDelayedCalls()), ([], []))

    def test_none_is_known(self) -> None:
        self.patch(connect_probe, "resolve", lambda *_: succeed(()))
        self.knocks.knock(3, Address("three.example", 8410))
        self.assertEqual((len(self.clock.tcpClients), self.refused), (1, []))

    def test_a_peer_is_asked_once_at_a_time(self) -> None:
        self.knocks.knock(2, Address("two.example", 8410))
        self.assertEqual(len(self.clock.tcpClients), 1)

    def test_stop(self) -> None:
        for prepare in (lambda: None, lambda: self.lose(ConnectError())):
            prepare()
            self.successResultOf(self.knocks.stop())
            self.assertEqual(self.clock.getDelayedCalls(), [])
            self.knocks.knock(2, Address("two.example", 8410))
        self.successResultOf(self.knocks.stop())

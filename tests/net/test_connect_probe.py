"""The connect probe, which checks whether a lost peer's address refuses connections."""

from typing import Any

from twisted.internet.defer import succeed
from twisted.internet.error import ConnectError, ConnectionRefusedError
from twisted.internet.task import deferLater
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests.net.samples import MemoryCase, NetCase, RecordingReceiver, ScriptedPeer, config, hello, members, reactor
from txvbcast.config import Address
from txvbcast.net import connect_probe
from txvbcast.net.connect_probe import ConnectProber
from txvbcast.net.network import Network
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import HelloRefused


async def probes_finished(network: Network) -> None:
    """Wait until no connect probe is in progress."""
    while network._links.dialling._prober._in_progress:
        await deferLater(reactor, 0)


class RealNodeTests(NetCase):
    async def test_stopped_peer_is_detected_by_either_side(self) -> None:
        for ended in (1, 2):
            listed = members(2)
            nodes = {n: await self.network(config(n, listed)) for n in (1, 2)}
            await self.until(lambda nodes=nodes: all(notes.link_events for _, notes in nodes.values()))  # type: ignore[misc]
            await nodes[ended][0].stop()
            _, notes = nodes[3 - ended]
            await self.until(lambda notes=notes: bool(notes.refused))  # type: ignore[misc]
            self.assertEqual((notes.refused, nodes[ended][1].refused), ([ended], []))

    async def test_link_reset_reports_no_crash_and_logs_no_probe(self) -> None:
        listed = members(2)
        nodes = [await self.network(config(n, listed)) for n in (1, 2)]
        (first, first_notes), (second, second_notes) = nodes
        await self.until(lambda: all(notes.link_events for _, notes in nodes))
        first.reset_links("a test")
        await self.until(lambda: first_notes.ups(2) == second_notes.ups(1) == 2)
        await probes_finished(second)
        self.assertEqual(first_notes.refused + second_notes.refused, [])
        self.assertEqual([line for line in self.logged if "is down: " not in line], [])


class ScriptedPeerTests(NetCase):
    """Node 1 probes a scripted node 2, which it does not otherwise dial."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(connect_probe, "PROBE_TIMEOUT_S", 60.0)  # a stall of the machine must not end a probe

    async def lost(self) -> tuple[Network, RecordingReceiver, list[ScriptedPeer]]:
        """Drop the link to node 2. Return node 1's network and receiver, and the connections to node 2's address."""
        network, notes, address, listed = await self.node()
        accepted = self.accept(listed[1].peer)
        peer = await self.linked(address, hello(2, listed))
        await self.until(lambda: notes.ups(2) == 1)
        peer.tcp.loseConnection()
        await self.until(lambda: bool(accepted and notes.downs(2)))
        return network, notes, accepted

    async def test_any_data_ends_probe(self) -> None:
        network, notes, accepted = await self.lost()
        accepted[0].send(HelloRefused("whatever"))
        await self.until(lambda: accepted[0].lost)
        await probes_finished(network)
        self.assertEqual((len(accepted), notes.refused), (1, []))

    async def test_probe_retries_silent_connections_until_refused(self) -> None:
        _, notes, accepted = await self.lost()
        accepted[0].tcp.abortConnection()
        await self.until(lambda: len(accepted) == 2)
        accepted[1].tcp.loseConnection()
        await self.until(lambda: len(accepted) == 3)
        self.assertEqual(notes.refused, [])
        await self.ports[0].stopListening()
        accepted[2].tcp.abortConnection()
        await self.until(lambda: notes.refused == [2])

    async def test_probe_gives_up_after_too_many_silent_connections(self) -> None:
        network, notes, accepted = await self.lost()
        for number in range(connect_probe.ATTEMPTS_MAX):
            await self.until(lambda number=number: len(accepted) > number)  # type: ignore[misc]
            accepted[number].tcp.abortConnection()
        await probes_finished(network)
        self.assertEqual((len(accepted), notes.refused), (connect_probe.ATTEMPTS_MAX, []))

    async def test_probe_of_frozen_peer_times_out(self) -> None:
        self.patch(connect_probe, "PROBE_TIMEOUT_S", 0.02)
        network, notes, accepted = await self.lost()
        await self.until(lambda: accepted[0].lost)
        await probes_finished(network)
        self.assertEqual((len(accepted), notes.refused), (1, []))

    async def test_stop_cancels_probe(self) -> None:
        network, notes, accepted = await self.lost()
        await network.stop()
        self.assertEqual(network._links.dialling._prober._in_progress, {})
        await self.until(lambda: accepted[0].lost)
        self.assertEqual((len(accepted), notes.refused), (1, []))


class ProbeTriggerTests(MemoryCase):
    def test_only_lost_link_is_probed_not_closed_or_rejected_one(self) -> None:
        ended = [self.up(2)[0] for _ in range(5)]  # each replaces the previous one
        ended[-1].dataReceived(encode_frame(HelloRefused("no")))
        ended.append(self.up(2)[0])
        self.links.reset("a pause")
        ended.append(self.connect()[0])
        for link in ended:
            self.lose(link)
        self.assertEqual(self.clock.tcpClients, [])
        self.lose(self.up(2)[0])
        self.assertEqual([client[:2] for client in self.clock.tcpClients], [("127.0.0.1", 1002)])

    def test_no_probe_starts_after_stop(self) -> None:
        link, _ = self.up(2)
        self.links.stop()
        self.lose(link)
        self.assertEqual(self.clock.tcpClients, [])

    def test_relinked_peer_is_not_reported_as_refused(self) -> None:
        self.lose(self.up(2)[0])
        self.up(2)
        self.clock.tcpClients[0][2].clientConnectionFailed(None, Failure(ConnectionRefusedError()))
        self.assertEqual(self.notes.refused, [])


class HostNameTests(unittest.TestCase):
    """A host name with two addresses, and connection attempts that the test completes."""

    def setUp(self) -> None:
        self.clock: Any = MemoryReactorClock()
        self.refused: list[int] = []
        self.prober = ConnectProber(self.clock, self.refused.append)
        self.patch(connect_probe, "resolve", lambda *_: succeed(("192.0.2.1", "192.0.2.2")))
        self.prober.probe(2, Address("two.example", 8410))

    def lose(self, error: Exception) -> None:
        """Fail the latest connection attempt with ``error``."""
        self.clock.tcpClients[-1][2].clientConnectionFailed(None, Failure(error))

    def test_peer_is_reported_when_all_addresses_refuse(self) -> None:
        self.lose(ConnectionRefusedError())
        self.assertEqual(self.refused, [])
        self.lose(ConnectionRefusedError())
        self.assertEqual(self.refused, [2])
        self.assertEqual([client[0] for client in self.clock.tcpClients], ["192.0.2.1", "192.0.2.2"])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_peer_is_not_reported_when_one_address_is_unreachable(self) -> None:
        self.lose(ConnectionRefusedError())
        for _ in range(connect_probe.ATTEMPTS_MAX):
            self.lose(ConnectError())
            self.clock.advance(connect_probe.PAUSE_S)
        self.assertEqual(len(self.clock.tcpClients), 1 + connect_probe.ATTEMPTS_MAX)
        self.assertEqual((self.refused, self.clock.getDelayedCalls()), ([], []))

    def test_peer_is_not_reported_when_one_address_times_out(self) -> None:
        self.lose(ConnectionRefusedError())
        self.clock.advance(connect_probe.PROBE_TIMEOUT_S)
        self.assertTrue(self.clock.connectors[-1].stoppedConnecting)
        self.assertEqual((self.refused, self.clock.getDelayedCalls()), ([], []))

    def test_peer_is_not_reported_when_name_does_not_resolve(self) -> None:
        self.patch(connect_probe, "resolve", lambda *_: succeed(()))
        self.prober.probe(3, Address("three.example", 8410))
        self.assertEqual((len(self.clock.tcpClients), self.refused), (1, []))

    def test_peer_has_one_probe_at_a_time(self) -> None:
        self.prober.probe(2, Address("two.example", 8410))
        self.assertEqual(len(self.clock.tcpClients), 1)

    def test_stop_cancels_attempt_or_pause(self) -> None:
        for prepare in (lambda: None, lambda: self.lose(ConnectError())):
            prepare()
            self.successResultOf(self.prober.stop())
            self.assertEqual(self.clock.getDelayedCalls(), [])
            self.prober.probe(2, Address("two.example", 8410))
        self.successResultOf(self.prober.stop())

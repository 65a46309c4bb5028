"""Datagrams over loopback sockets, name resolution, and binding the peer address."""

import errno
import socket
from typing import Any
from unittest import mock

import attrs
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.error import CannotListenError
from twisted.internet.testing import MemoryReactorClock
from twisted.trial import unittest

from tests.net.samples import CLUSTER, LOOPBACK, NetCase, RecordingReceiver, config, identity, members, no_ipv6
from tests.tiers import extended
from txvbcast.config import Address, MemberConfig
from txvbcast.errors import ConfigError, LocalProtocolError
from txvbcast.net import datagrams, listening
from txvbcast.net.datagrams import Datagrams, ErrorCounter
from txvbcast.net.network import Network
from txvbcast.net.resolver import resolve
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, Inactive, Message, Read, Standing

Listed = tuple[MemberConfig, ...]


def announcement(change_id: int, kind: str = "freeze") -> Message:
    """Return a message that may be sent as a datagram."""
    return Inactive(
        member=2, incarnation=1, change_id=change_id, revision=0, kind=kind, expected_ms=4000, epoch=0, stored=0
    )


class SendingTests(NetCase):
    """Datagrams between real networks, and from unknown senders."""

    async def pair(
        self, host: str = LOOPBACK, free_at: str = LOOPBACK
    ) -> tuple[list[Network], list[RecordingReceiver], Listed]:
        """Start nodes 1 and 2. Return their networks, their receivers and the member list."""
        listed = tuple(attrs.evolve(m, peer=Address(host, m.peer.port)) for m in members(2, free_at))
        nodes = [await self.network(config(n, listed)) for n in (1, 2)]
        return [network for network, _ in nodes], [notes for _, notes in nodes], listed

    async def assert_exchange(self, host: str, free_at: str) -> None:
        (first, second), notes, _ = await self.pair(host, free_at)
        await self.until(lambda: all(note.link_events for note in notes))
        while not (first._datagrams._hosts and second._datagrams._hosts):
            await self.turn()
        first.send_datagram(2, announcement(1))
        second.send_datagram(1, announcement(2))
        await self.until(lambda: all(note.got for note in notes))
        self.assertEqual([note.got for note in notes], [[(2, announcement(2))], [(1, announcement(1))]])

    async def test_datagrams_are_exchanged_over_ipv4(self) -> None:
        await self.assert_exchange(LOOPBACK, LOOPBACK)

    @extended
    async def test_datagrams_are_exchanged_over_ipv6(self) -> None:
        missing = no_ipv6()
        if missing is not None:
            raise unittest.SkipTest(missing)
        await self.assert_exchange("::1", "::1")

    async def test_datagrams_are_exchanged_with_host_names(self) -> None:
        await self.assert_exchange("localhost", LOOPBACK)

    @extended
    async def test_ipv6_wildcard_socket_exchanges_with_ipv4_peer(self) -> None:
        missing = no_ipv6()
        if missing is not None:
            raise unittest.SkipTest(missing)
        listed = members(2)
        first, first_notes = await self.network(config(1, listed, Address("::", listed[0].peer.port)))
        second, second_notes = await self.network(config(2, listed))
        await self.until(lambda: bool(first_notes.link_events and second_notes.link_events))
        first.send_datagram(2, announcement(1))
        second.send_datagram(1, announcement(2))
        await self.until(lambda: bool(first_notes.got and second_notes.got))

    async def test_datagrams_need_no_link(self) -> None:
        listed = members(3)
        first, _ = await self.network(config(1, listed))
        _, notes = await self.network(config(2, listed, cluster_name="another, so that there is none"))
        first.send_datagram(2, announcement(1))
        await self.until(lambda: bool(notes.got))
        self.assertEqual(first.links(), {2: False, 3: False})

    async def test_round_trips_count_skipped_heartbeats_but_not_lost_ones(self) -> None:
        (first, second), notes, _ = await self.pair()
        await self.until(lambda: all(note.link_events for note in notes))
        lost, *arriving = (Heartbeat(1, beat, 0, 0, 0, Standing.NORMAL, 1, 0, "") for beat in range(1, 5))
        first.traffic.on_heartbeat(2, lost, is_linked=True)
        for heartbeat in arriving:
            first.send_datagram(2, heartbeat)
        await self.until(lambda: len(notes[1].got) == 3)
        second.send_datagram(1, HeartbeatReply(1, 4, 1, 0, 0, Standing.NORMAL, 1, "d2"))
        await self.until(lambda: bool(notes[0].got))
        counters = first.traffic.peers[2]
        self.assertEqual((counters.round_trips.count, list(counters.unanswered)), (3, [(1, 1)]))

    async def test_large_datagram_arrives_complete(self) -> None:
        (first, _), (_, notes), _ = await self.pair()
        long = announcement(1, "x" * 1200)
        first.send_datagram(2, long)
        await self.until(lambda: bool(notes.got))
        self.assertEqual(notes.got, [(1, long)])

    async def test_wrong_type_or_oversized_message_raises_local_error(self) -> None:
        (first, _), _, _ = await self.pair()
        self.assertRaises(LocalProtocolError, first.send_datagram, 2, Read(nonce=1))
        self.assertRaises(LocalProtocolError, first.send_datagram, 2, announcement(1, "x" * 2000))

    async def test_drop_discards_buffered_datagrams_but_no_later_one(self) -> None:
        (first, second), (_, notes), _ = await self.pair()
        # All in one turn of the reactor, which therefore reads nothing in between.
        for number in range(1, 101):
            first.send_datagram(2, announcement(number))
        second.drop_datagrams()
        first.send_datagram(2, announcement(101))
        await self.until(lambda: bool(notes.got))
        self.assertEqual(notes.got, [(1, announcement(101))])

    async def test_invalid_datagrams_are_dropped_and_counted(self) -> None:
        (first, second), (notes, _), listed = await self.pair()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            for data in (
                b"",
                b"hello",
                encode_datagram(2, CLUSTER, announcement(1))[:-1],
                encode_datagram(2, "decaf", announcement(1)),
                encode_datagram(3, CLUSTER, announcement(1)),
                encode_datagram(1, CLUSTER, announcement(1)),
                bytes(60_000),
            ):
                stranger.sendto(data, (listed[0].peer.host, listed[0].peer.port))
        second.send_datagram(1, announcement(9))
        await self.until(lambda: bool(notes.got))
        self.assertEqual(notes.got, [(2, announcement(9))])
        self.assertEqual(first._datagrams.malformed.count, 7)
        self.assertEqual(sum("a datagram was dropped" in line for line in self.logged), 3)  # the 1st, 2nd and 4th
        with mock.patch.object(first._datagrams.malformed, "note") as noted:
            first._datagrams._on_datagram(encode_datagram(3, CLUSTER, announcement(1)), "10.0.0.9")
            first._datagrams._on_datagram(encode_datagram(1, CLUSTER, announcement(1)), "10.0.0.9")
        self.assertEqual(
            [call.args[0] for call in noted.call_args_list],
            [
                "from 10.0.0.9: the sender claims to be node 3, which is not a member",
                "from 10.0.0.9: the sender claims to be this node itself",
            ],
        )

    async def test_send_errors_are_counted_and_not_raised(self) -> None:
        (first, second), _, _ = await self.pair()
        port = first._datagrams._sockets[0].port
        for number in (errno.ECONNREFUSED, errno.ENETUNREACH, errno.EAGAIN, errno.EMSGSIZE, errno.EPERM):
            with mock.patch.object(port, "socket", mock.Mock(sendto=mock.Mock(side_effect=OSError(number, "no")))):
                first.send_datagram(2, announcement(1))
        # ECONNREFUSED is ignored.
        self.assertEqual(first._datagrams.unsent.count, 4)
        self.assertTrue(self.log_has("a datagram could not be sent", f"node 2 at {LOOPBACK}"))
        await second.stop()
        for number in range(10):
            first.send_datagram(2, announcement(number + 1))
            await self.turn()

    async def test_stopped_network_sends_nothing(self) -> None:
        (first, _), _, _ = await self.pair()
        await first.stop()
        first.send_datagram(2, announcement(1))
        first.drop_datagrams()
        self.assertEqual(first._datagrams.unsent.count, 0)

    async def test_receiver_error_does_not_affect_later_datagrams(self) -> None:
        (first, second), (notes, _), _ = await self.pair()
        with mock.patch.object(first._datagrams, "_received", side_effect=ZeroDivisionError) as received:
            second.send_datagram(1, announcement(1))
            await self.until(lambda: bool(received.called))
        second.send_datagram(1, announcement(2))
        await self.until(lambda: bool(notes.got))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)


class LimitTests(unittest.TestCase):
    """Limits on repeated errors and on draining a socket."""

    def test_error_is_logged_at_each_doubling(self) -> None:
        counter = ErrorCounter("a trouble")
        with mock.patch.object(ErrorCounter, "log") as log:
            for _ in range(1000):
                counter.note("why")
        self.assertEqual([call.kwargs["count"] for call in log.warn.call_args_list], [2**n for n in range(10)])

    def test_draining_stops_when_empty_or_at_limit(self) -> None:
        handle = mock.Mock()
        handle.recv.side_effect = [b"x", ConnectionRefusedError(), b"x", BlockingIOError()]
        datagrams._drain(handle)
        self.assertEqual(handle.recv.call_count, 4)
        handle = mock.Mock()
        handle.recv.return_value = b"x"
        datagrams._drain(handle)
        self.assertEqual(handle.recv.call_count, datagrams.DROPPED_MAX)


class Resolver:
    """A fake resolver whose lookups the test completes."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self._receivers: list[Any] = []

    def resolveHostName(self, receiver: Any, host: str, portNumber: int = 0) -> None:
        self.asked.append(host)
        self._receivers.append(receiver)
        receiver.resolutionBegan(self)

    def answer(self, *hosts: str) -> None:
        """Complete the oldest lookup with ``hosts``."""
        receiver = self._receivers.pop(0)
        for host in hosts:
            kind = IPv6Address if ":" in host else IPv4Address
            receiver.addressResolved(kind("TCP", host, 0))
        receiver.resolutionComplete()


class FakeReactor(MemoryReactorClock):
    """A fake reactor that records bound TCP and UDP ports.

    :ivar bound: the protocol (``TCP`` or ``UDP``), interface and port of each.
    :ivar errors: the errno with which binding fails, by interface.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.resolver = Resolver()
        self.nameResolver: Any = self.resolver
        self.bound: list[tuple[str, str, int]] = []
        self.errors: dict[str, int] = {}

    def listenTCP(self, port: int, factory: Any, backlog: int = 50, interface: str = "") -> Any:
        return self._bind("TCP", interface, port)

    def listenUDP(self, port: int, protocol: Any, interface: str = "", maxPacketSize: int = 8192) -> Any:
        protocol.makeConnection(self._bind("UDP", interface, port))
        return protocol.transport

    def _bind(self, kind: str, interface: str, port: int) -> Any:
        if interface in self.errors:
            raise CannotListenError(interface, port, OSError(self.errors[interface], "the system's words"))
        self.bound.append((kind, interface, port))
        return mock.Mock(stopListening=lambda: self.bound.remove((kind, interface, port)))


class NameResolutionTests(unittest.TestCase):
    """Node 1 with fake sockets. Peer 2 has a host name, and peer 3 an IP address."""

    def setUp(self) -> None:
        self.reactor = FakeReactor()
        self.resolver = self.reactor.resolver
        peers = (Address("10.0.0.1", 1001), Address("two.example", 1002), Address("10.0.0.3", 1003))
        self.listed = tuple(MemberConfig(n, f"n{n}", peer) for n, peer in enumerate(peers, 1))
        self.datagrams = Datagrams(config(1, self.listed), self.reactor)
        self.written: list[tuple[str, str, int]] = []

    def start(self, *hosts: str) -> None:
        """Bind ``hosts``, and start the datagram service."""
        for host in hosts:
            self.datagrams.listen(host, 1001)
            self.datagrams._sockets[-1].port.write = lambda _, addr, host=host: self.written.append((host, *addr))
        self.datagrams.start(lambda peer, message: None)
        self.addCleanup(self.datagrams.stop)

    def send(self, to: int) -> list[tuple[str, str, int]]:
        """Send to a peer, and return the local address, target address and port of each write."""
        self.written.clear()
        self.datagrams.send(to, announcement(1))
        return self.written

    def test_addresses_are_known_at_once_and_names_when_resolved(self) -> None:
        self.start("10.0.0.1")
        self.assertEqual(self.send(3), [("10.0.0.1", "10.0.0.3", 1003)])
        self.assertEqual(self.send(2), [])
        self.assertEqual(self.datagrams.unsent.count, 0)
        self.resolver.answer("10.0.0.2")
        self.assertEqual(self.send(2), [("10.0.0.1", "10.0.0.2", 1002)])

    def test_names_are_resolved_again_periodically_and_on_new_link(self) -> None:
        self.start("10.0.0.1")
        self.reactor.advance(datagrams.RESOLVE_INTERVAL_S)
        self.assertEqual(len(self.resolver.asked), 1, "the first lookup is still in progress")
        self.resolver.answer("10.0.0.2")
        self.reactor.advance(datagrams.RESOLVE_INTERVAL_S)
        self.assertEqual(len(self.resolver.asked), 2)
        self.resolver.answer("10.0.0.22")
        self.assertEqual(self.send(2), [("10.0.0.1", "10.0.0.22", 1002)])
        self.datagrams.linked(2, "10.0.0.2")
        self.datagrams.linked(3, "10.0.0.3")
        self.assertEqual(self.resolver.asked, ["two.example"] * 3)
        self.resolver.answer()
        self.assertEqual(self.send(2), [("10.0.0.1", "10.0.0.22", 1002)], "an old answer is better than none")

    def test_address_of_the_link_is_preferred(self) -> None:
        self.start("10.0.0.1")
        self.resolver.answer("10.0.0.2", "10.0.0.22", "10.0.0.2")
        self.assertEqual(self.send(2)[0][1], "10.0.0.2")
        self.datagrams.linked(2, "::ffff:10.0.0.22")
        self.assertEqual(self.send(2)[0][1], "10.0.0.22")
        self.datagrams.linked(2, "10.9.9.9")
        self.assertEqual(self.send(2)[0][1], "10.0.0.2", "where it dialled from need not be where it listens")

    def test_socket_of_the_right_family_is_taken(self) -> None:
        self.start("fd00::1", "10.0.0.1")
        self.resolver.answer("fd00::2", "10.0.0.2")
        self.assertEqual(self.send(2), [("fd00::1", "fd00::2", 1002)])
        self.datagrams.linked(2, "10.0.0.2")
        self.assertEqual(self.send(2), [("10.0.0.1", "10.0.0.2", 1002)])

    def test_ipv6_wildcard_socket_reaches_both_families(self) -> None:
        self.start("::")
        self.assertEqual(self.send(3), [("::", "::ffff:10.0.0.3", 1003)])
        self.resolver.answer("fd00::2")
        self.assertEqual(self.send(2), [("::", "fd00::2", 1002)])

    def test_peer_without_socket_of_its_family_is_logged(self) -> None:
        self.start("10.0.0.1")
        self.resolver.answer("fd00::2")
        with mock.patch.object(ErrorCounter, "log") as log:
            self.assertEqual(self.send(2), [])
        self.assertEqual(
            log.warn.call_args.kwargs["reason"], "node 2 has no address that this node's sockets can reach"
        )

    def test_unresolvable_name_is_logged_once(self) -> None:
        with mock.patch.object(Datagrams, "log") as log:
            self.start("10.0.0.1")
            self.resolver.answer()
            self.reactor.advance(datagrams.RESOLVE_INTERVAL_S)
            self.resolver.answer()
        self.assertEqual(log.warn.call_count, 1)
        self.assertEqual(log.warn.call_args.kwargs["address"], "two.example:1002")

    def test_invalid_name_is_not_looked_up(self) -> None:
        for name in (f"{'a' * 64}.example", "a..example"):
            self.assertEqual(self.successResultOf(resolve(self.reactor, name, 1)), ())
        self.assertEqual(self.resolver.asked, [])

    def test_resolve_removes_duplicates_and_keeps_order(self) -> None:
        found = resolve(self.reactor, "two.example", 1)
        self.resolver.answer("10.0.0.9", "fd00::2", "10.0.0.9", "10.0.0.1")
        self.assertEqual(self.successResultOf(found), ("10.0.0.9", "fd00::2", "10.0.0.1"))


class ListeningTests(unittest.TestCase):
    """The addresses that a network binds, and its errors when it cannot."""

    def setUp(self) -> None:
        self.reactor = FakeReactor()
        self.resolver = self.reactor.resolver
        self.errors = self.reactor.errors

    def start(self, host: str) -> tuple[Network, Deferred[None]]:
        """Start a network that listens at ``host``."""
        listed = (MemberConfig(1, "n1", Address("10.0.0.1", 8410)),)
        network = Network(
            config(1, listed, Address(host, 8410)), self.reactor, RecordingReceiver(lambda: None, identity(1))
        )
        self.addCleanup(network.stop)
        return network, network.start()

    def refused(self, started: Deferred[None]) -> str:
        return str(self.failureResultOf(started, ConfigError).value)

    def test_first_address_of_each_family_is_bound(self) -> None:
        _, started = self.start("one.example")
        self.assertNoResult(started)
        self.resolver.answer("fd00::1", "10.0.0.1", "10.0.0.7")
        self.successResultOf(started)
        wanted = [(kind, host, 8410) for kind in ("TCP", "UDP") for host in ("10.0.0.1", "fd00::1")]
        self.assertEqual(sorted(self.reactor.bound), wanted)

    def test_unavailable_family_is_skipped(self) -> None:
        for number in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
            self.errors["fd00::1"] = number
            network, started = self.start("one.example")
            self.resolver.answer("fd00::1", "10.0.0.1")
            self.successResultOf(started)
            self.assertEqual(self.reactor.bound, [("TCP", "10.0.0.1", 8410), ("UDP", "10.0.0.1", 8410)])
            network.stop()

    def test_start_fails_when_all_addresses_stay_unavailable(self) -> None:
        self.errors |= {"fd00::1": errno.EADDRNOTAVAIL, "10.0.0.1": errno.EADDRNOTAVAIL}
        _, started = self.start("one.example")
        self.resolver.answer("fd00::1", "10.0.0.1")
        self.wait_until_timeout(started, "fd00::1", "10.0.0.1")
        self.assertIn("no interface of this machine has that address; correct it; gave up after", self.refused(started))

    def wait_until_timeout(self, started: Deferred[None], *answer: str) -> None:
        """Advance the clock past the wait for an address, completing each lookup with ``answer``."""
        with mock.patch.object(listening, "log") as log:
            while self.reactor.seconds() < listening.WAIT_S:
                self.assertNoResult(started)
                self.reactor.advance(listening.POLL_INTERVAL_S)
                self.resolver.answer(*answer)
        self.assertEqual(log.warn.call_count, 0)  # the warning was already logged

    def test_address_that_appears_late_is_bound(self) -> None:
        self.errors["10.0.0.1"] = errno.EADDRNOTAVAIL
        with mock.patch.object(listening, "log") as log:
            _, started = self.start("10.0.0.1")
            self.reactor.advance(listening.POLL_INTERVAL_S)
        ((template,), fields) = log.warn.call_args
        expected = "{error}; waiting up to {limit} for the address to become available"
        self.assertEqual((log.warn.call_count, template), (1, expected))
        self.assertEqual(fields["limit"], "1m")
        self.assertNoResult(started)
        self.errors.clear()
        self.reactor.advance(listening.POLL_INTERVAL_S)
        self.successResultOf(started)
        self.assertEqual(self.reactor.bound, [("TCP", "10.0.0.1", 8410), ("UDP", "10.0.0.1", 8410)])

    def test_name_that_resolves_late_is_bound(self) -> None:
        _, started = self.start("one.example")
        self.resolver.answer()
        self.reactor.advance(listening.POLL_INTERVAL_S)
        self.resolver.answer("10.0.0.1")
        self.successResultOf(started)

    def test_name_that_resolves_to_loopback_logs_warning(self) -> None:
        """Debian maps a machine's own name to 127.0.1.1 in /etc/hosts, where other machines cannot reach it."""
        for name, host, count in (("one.example", "127.0.1.1", 1), ("two.example", "10.0.0.1", 0)):
            with mock.patch.object(listening, "log") as log:
                _, started = self.start(name)
                self.resolver.answer(host)
            self.successResultOf(started)
            self.assertEqual(log.warn.call_count, count)

    def test_stop_while_waiting_for_address_binds_nothing(self) -> None:
        self.errors["10.0.0.1"] = errno.EADDRNOTAVAIL
        network, started = self.start("10.0.0.1")
        self.successResultOf(network.stop())
        self.errors.clear()
        self.reactor.advance(listening.POLL_INTERVAL_S)
        self.successResultOf(started)
        self.assertEqual(self.reactor.bound, [])

    def test_port_in_use_at_one_address_fails_and_unbinds_all(self) -> None:
        self.errors["fd00::1"] = errno.EADDRINUSE
        _, started = self.start("one.example")
        self.resolver.answer("fd00::1", "10.0.0.1")
        self.assertIn("cannot listen at [fd00::1]:8410 (TCP): the port is in use; stop", self.refused(started))
        self.assertEqual(self.reactor.bound, [])

    def test_other_bind_errors_are_reported(self) -> None:
        self.errors["10.0.0.1"] = errno.EACCES
        self.assertIn("this user may not use the port", self.refused(self.start("10.0.0.1")[1]))
        self.errors["10.0.0.1"] = errno.ENOBUFS
        self.assertIn("the system's words", self.refused(self.start("10.0.0.1")[1]))

    def test_unresolvable_name_fails_after_waiting(self) -> None:
        _, started = self.start("one.example")
        self.resolver.answer()
        self.wait_until_timeout(started)
        self.assertIn("listen.peer: the host name 'one.example' does not resolve", self.refused(started))

    def test_stop_during_lookup_binds_nothing(self) -> None:
        network, started = self.start("one.example")
        self.successResultOf(network.stop())
        self.resolver.answer("10.0.0.1")
        self.successResultOf(started)
        self.assertEqual(self.reactor.bound, [])

    def test_start_without_receiver_fails(self) -> None:
        network, _ = self.start("10.0.0.1")
        network.receiver = None
        self.failureResultOf(network.start(), LocalProtocolError)

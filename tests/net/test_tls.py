"""Links with TLS and sealed datagrams, over real sockets; and what nodes of different modes say to each other."""

from __future__ import annotations

import itertools
from typing import Any
from unittest import mock

import attrs
import msgspec

from tests.net import test_connect_probe, test_datagrams, test_self_probe
from tests.net import test_link_manager as test_links
from tests.net.samples import CLUSTER, LOOPBACK, Listed, NetCase, Notes, config, hello, members
from tests.net.test_datagrams import announcement
from tests.security.samples import DAY
from tests.security.test_contexts import NOW, OTHER, shown
from txvbcast.config import Config
from txvbcast.errors import RemoteProtocolError
from txvbcast.net import link, link_manager, tls
from txvbcast.net.network import Network
from txvbcast.net.tls import STARTING_BYTES_MAX
from txvbcast.security.credentials import Credentials
from txvbcast.security.identity import NodeIdentity
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.messages import HelloRefused, Message, Read, StartTls

#: Modes of a node: whether it has a certificate, and whether peers may come in plain.
PLAIN, BOTH, TLS = (False, True), (True, True), (True, False)

DEMAND = (
    "node {} has links with TLS alone: the other node needs a program that knows TLS, "
    "and 'security:' in its configuration"
)


def own(node_id: int, cluster_id: str = CLUSTER) -> Credentials:
    """What a node shows of itself."""
    return shown(NodeIdentity(cluster_id, node_id))


class TlsCase(NetCase):
    """Every node has a certificate, and heeds nothing in plain."""

    async def network(self, made: Config, incarnation: int = 1, start: int = 0, **more: Any) -> tuple[Network, Notes]:
        facts = {"credentials": own(made.node_id, made.cluster_id), **more}
        return await super().network(attrs.evolve(made, insecure=False), incarnation, start, **facts)


class Links(TlsCase, test_links.Together):
    """Whatever holds of links in plain holds with TLS."""

    async def test_another_cluster_is_refused_on_both_sides(self) -> None:
        listed = members(2)
        _, first = await self.network(config(1, listed))
        _, second = await self.network(config(2, listed, cluster_id="decaf"))
        wanted = "the other end is node 1 of cluster c0ffee, and this is cluster decaf"
        refused = "the other end refused this end's certificate, for a reason that stands in its log"
        await self.until(lambda: self.log_has("with node 1", wanted) and self.log_has("with a peer at", refused))
        self.assertEqual(first.said + second.said, [])

    async def test_a_peer_that_does_not_read_is_dropped_at_the_bound(self) -> None:
        """What waits behind TLS is counted like any other."""
        listed = members(2)
        first, notes = await self.network(config(1, listed), link_bytes_max=2_000_000)
        second, _ = await self.network(config(2, listed))
        await self.until(lambda: notes.ups(2) == 1 and second.links()[1])
        second._links._up[1].transport.pauseProducing()
        sent = 0
        while not notes.downs(2):
            first.send(2, test_links.propose(sent, 100_000))
            sent += 1
            self.assertLess(sent, 1000, "far more was taken than the bound and what the kernel buffers")
            await self.turn()
        self.assertIn("bytes wait to be read by it, more than the 2000000 that may", notes.downs(2)[0])

    async def test_who_has_stopped(self) -> None:
        """It is told from a process that died, until it is back."""
        listed = members(2)
        first, notes = await self.network(config(1, listed))
        for incarnation, ends, stopped in ((1, "stop", [2]), (2, "die", [])):
            second, _ = await self.network(config(2, listed), incarnation)
            await self.until(lambda now=incarnation, it=second: notes.ups(2) >= now and it.links()[1])
            self.assertEqual(first.stopped(), [])
            if ends == "die":
                second._links._up[1].transport.abortConnection()
            await second.stop()
            await self.until(lambda now=incarnation: len(notes.downs(2)) == now)
            self.assertEqual(first.stopped(), stopped)


class Mirrors(TlsCase, test_self_probe.Processes):
    """A node finds itself, and its clones, with TLS."""


class Knocks(TlsCase, test_connect_probe.Processes):
    """Whether a process has ended is known as soon with TLS."""


class Datagrams(TlsCase, test_datagrams.Sending):
    """Whatever holds of datagrams in plain holds of sealed ones, once there has been a link."""

    async def pair(self, host: str = LOOPBACK, free_at: str = LOOPBACK) -> tuple[list[Network], list[Notes], Listed]:
        networks, notes, listed = await super().pair(host, free_at)
        await self.until(lambda: all(note.said for note in notes))
        return networks, notes, listed

    async def test_they_need_no_link(self) -> None:
        """The keys of the last one stay."""
        (first, second), (_, notes), _ = await self.pair()
        with mock.patch.object(first._links, "is_running", False):  # it accepts nobody
            first.reset_links("a test")
            await self.until(lambda: bool(notes.downs(1)))
            first.send_datagram(2, announcement(1))
            await self.until(lambda: bool(notes.got))
        self.assertEqual(notes.ups(1), 1)

    async def test_a_member_that_is_none_for_a_moment(self) -> None:
        """As when a node hears of it before its own log says so: the keys stay while the link does."""
        (first, _), (_, notes), _ = await self.pair()
        everyone = first.members
        first.know(everyone[:1])
        first.know(everyone)
        first.send_datagram(2, announcement(1))
        await self.until(lambda: bool(notes.got))
        first.know(everyone[:1])
        first.reset_links("a test")
        await self.until(lambda: 2 not in first._links.encryption._had_tls)

    async def test_strangers_are_dropped(self) -> None:
        """In plain, altered, repeated, or sealed by one member in the name of another; unknown keys without a word."""
        (first, second), (notes, _), listed = await self.pair()
        plain = encode_datagram(2, CLUSTER, announcement(1))
        good, lying = (
            second._datagrams._encryption.seal(1, each) or b""
            for each in (plain, encode_datagram(3, CLUSTER, announcement(1)))
        )
        with mock.patch.object(first._datagrams.malformed, "note") as noted:
            for data in (plain, b"", good[:-1], lying, good, good, b"VS" + bytes(60)):
                first._datagrams._on_datagram(data, "10.0.0.9")
        reasons = (
            "it came in plain, and node 1 heeds sealed datagrams alone",
            "it came in plain, and node 1 heeds sealed datagrams alone",
            "a datagram was altered on its way, or only looks like node 2's",
            "it names node 3 as its sender, and node 2 has sealed it",
            "a datagram of node 2 came again, or too late to tell",
        )
        self.assertEqual([call.args[0] for call in noted.call_args_list], [f"from 10.0.0.9: {why}" for why in reasons])
        self.assertEqual(notes.got, [(2, announcement(1))])


class ModesCase(NetCase):
    """Nodes of different modes."""

    async def one(
        self, node_id: int, listed: Listed, mode: tuple[bool, bool], shows: Credentials | None = None, **more: Any
    ) -> tuple[Network, Notes]:
        """A node; what it shows is not checked before."""
        has_tls, has_plain = mode
        credentials = shows or own(node_id) if has_tls else None
        return await self.network(config(node_id, listed, insecure=has_plain), credentials=credentials, **more)

    async def pair(self, first: tuple[bool, bool], second: tuple[bool, bool]) -> tuple[list[Network], list[Notes]]:
        """Node 1, and node 2, which dials it."""
        listed = members(2)
        nodes = [await self.one(n, listed, mode) for n, mode in ((1, first), (2, second))]
        return [network for network, _ in nodes], [notes for _, notes in nodes]


class Modes(ModesCase):
    """Each mode with each other one."""

    async def test_links(self) -> None:
        """They have TLS if both nodes know it; datagrams go the same way."""
        for modes in itertools.product((PLAIN, BOTH, TLS), repeat=2):
            if set(modes) == {PLAIN, TLS}:
                continue
            networks, notes = await self.pair(*modes)
            await self.until(lambda notes=notes: all(note.said for note in notes))  # type: ignore[misc]
            is_plain = PLAIN in modes
            self.assertEqual([network.plain() for network in networks], [[2], [1]] if is_plain else [[], []], modes)
            self.assertEqual([network.unready() for network in networks], [[2], [1]] if is_plain else [[], []], modes)
            for network, other in zip(networks, (2, 1), strict=True):
                port = network._datagrams._sockets[0].port
                with mock.patch.object(port, "write", wraps=port.write) as written:
                    network.send_datagram(other, announcement(1))
                self.assertEqual(written.call_args.args[0][:2], b"VB" if is_plain else b"VS", modes)
            await self.until(lambda notes=notes: all(note.got for note in notes))  # type: ignore[misc]
        self.assertEqual(self.logged, [])

    async def test_no_certificate_where_there_must_be_one(self) -> None:
        (first, second), notes = await self.pair(TLS, PLAIN)
        await self.until(lambda: bool(first.objections() and second.objections()))
        self.assertEqual(second.objections(), {1: f"it refused the link: {DEMAND.format(1)}"})
        why = "node 2 has no certificate: write 'security:' into its configuration"
        self.assertEqual(first.objections(), {2: f"it refused the link: {why}"})
        self.assertEqual([note.said for note in notes], [[], []])

    async def test_conflict_reported_without_a_certificate_is_ignored(self) -> None:
        listed = members(2)
        _, notes = await self.one(1, listed, TLS)
        with mock.patch.object(tls, "STARTING_BYTES_MAX", tls.HELLO_BYTES_MAX):
            stranger = await self.dial(listed[0].peer)
            stranger.say(HelloRefused("the logs differ", diverged=hello(2, listed)))
            await self.until(lambda: self.log_has("the logs differ"))
        self.assertEqual(notes.diverged, [])

    async def test_no_certificate_at_the_node_that_is_dialled(self) -> None:
        (first, second), notes = await self.pair(PLAIN, TLS)
        await self.until(lambda: bool(first.objections() and second.objections()))
        self.assertEqual(second.objections(), {1: DEMAND.format(2)})
        self.assertEqual(first.objections(), {2: f"it refused the link: {DEMAND.format(2)}"})
        self.assertEqual([note.said for note in notes], [[], []])

    async def test_a_node_that_changes(self) -> None:
        """With each start it may know TLS or not: datagrams go as its last link does."""
        listed = members(2)
        first, first_notes = await self.one(1, listed, BOTH)
        for ups, mode in enumerate((BOTH, PLAIN, TLS, BOTH), 1):
            second, notes = await self.one(2, listed, mode)
            await self.until(lambda ups=ups, notes=notes: first_notes.ups(2) == ups and bool(notes.said))  # type: ignore[misc]
            first.send_datagram(2, announcement(ups))
            await self.until(lambda notes=notes: bool(notes.got))  # type: ignore[misc]
            second.send_datagram(1, announcement(ups))
            await self.until(lambda ups=ups: len(first_notes.got) == ups)  # type: ignore[misc]
            await second.stop()


class Certificates(ModesCase):
    """One of two nodes shows a certificate that the other refuses; both say why, once."""

    async def check(self, shows: Credentials, wrong: int, refusing: str, refused: str) -> None:
        """Node ``wrong`` shows that: what the other one says, and what this one does."""
        listed = members(2)
        nodes = {n: await self.one(n, listed, TLS, shows if n == wrong else None) for n in (1, 2)}
        other = 3 - wrong

        def has_said() -> bool:
            return [nodes[n][0].objections().get(3 - n) for n in (other, wrong)] == [refusing, refused]

        await self.until(has_said)
        dialler = nodes[2][0]._links._diallers[1]
        failures = dialler._failures
        await self.until(lambda: dialler._failures > failures + 2)
        self.assertTrue(has_said())
        whom = {1: "node 1", 2: f"a peer at {LOOPBACK}"}
        for said, about in ((refusing, wrong), (refused, other)):
            self.assertEqual(self.logged.count(f"no link with {whom[about]}: {said}"), 1, self.logged)
        self.assertEqual(nodes[other][1].said, [])
        for network, _ in nodes.values():
            await network.stop()
        self.logged.clear()

    async def test_another_authority(self) -> None:
        for wrong in (1, 2):
            await self.check(
                shown(NodeIdentity(CLUSTER, wrong), OTHER),
                wrong,
                "the other end's certificate is not of an authority that this end believes: "
                "compare the ca files of both ends",
                "the other end does not believe this end's authority: compare the ca files of both",
            )

    async def test_expired(self) -> None:
        for wrong in (1, 2):
            await self.check(
                shown(NodeIdentity(CLUSTER, wrong), now=NOW - 731 * DAY),
                wrong,
                "the other end's certificate has expired: renew it",
                "the other end found this end's certificate expired: renew it",
            )

    async def test_not_yet_valid(self) -> None:
        for wrong in (1, 2):
            await self.check(
                shown(NodeIdentity(CLUSTER, wrong), now=NOW + 3 * DAY),
                wrong,
                "the other end's certificate is not valid yet: compare the clocks of both ends",
                "the other end does not accept this end's certificate: compare their clocks, or renew it",
            )

    async def test_another_cluster(self) -> None:
        """The one that dials is the first to see it."""
        refused = "the other end refused this end's certificate, for a reason that stands in its log"
        why = f"the other end is node 1 of cluster feed, and this is cluster {CLUSTER}"
        await self.check(own(1, "feed"), 1, why, refused)
        why = f"the other end is node 1 of cluster {CLUSTER}, and this is cluster feed"
        await self.check(own(2, "feed"), 2, refused, why)

    async def test_another_node(self) -> None:
        for wrong in (1, 2):
            why = f"node {wrong} shows the certificate of node 3 of cluster {CLUSTER}: name its own in 'security:'"
            await self.check(own(3), wrong, why, f"it refused the link: {why}")

    async def test_a_removed_member(self) -> None:
        """Its certificate is good still."""
        listed = members(2)
        _, notes = await self.one(1, listed, TLS)
        notes.farewells[2] = "node 2 was removed from the cluster"
        second, removed = await self.one(2, listed, TLS)
        await self.until(lambda: removed.superseded_by == ["node 2 was removed from the cluster"])
        self.assertEqual((notes.said, second.links()), ([], {1: False}))


class Strangers(ModesCase):
    """Who has shown no certificate, and speaks by hand."""

    async def node_1(self, **more: Any) -> tuple[Notes, Listed]:
        """Node 1, which heeds nothing in plain."""
        listed = members(2)
        _, notes = await self.one(1, listed, TLS, **more)
        return notes, listed

    async def test_a_program_of_before(self) -> None:
        """It reads why, and leaves; who only knocks is not told of."""
        _, listed = await self.node_1()
        knocking = await self.linked(listed[0].peer)
        await self.end(knocking)
        peer = await self.linked(listed[0].peer)
        self.assertEqual(peer.got, [HelloRefused(DEMAND.format(1), node_id=1, tls=True)])
        self.assertEqual(self.logged, [])
        peer.tcp.loseWriteConnection()
        await self.until(lambda: peer.lost)
        self.assertEqual(self.logged, [f"no link with a peer at {LOOPBACK}: {link._TURNED_AWAY}"])

    async def test_a_hello_in_plain(self) -> None:
        notes, listed = await self.node_1()
        peer = await self.linked(listed[0].peer, hello(2, listed), Read(nonce=1))
        await self.until(lambda: len(peer.got) == 2)
        self.assertEqual(peer.got[1], HelloRefused(DEMAND.format(1), node_id=1))
        self.assertEqual((notes.said, notes.got), ([], []))

    async def test_what_is_too_long(self) -> None:
        """Nothing is kept of it."""
        _, listed = await self.node_1()
        peer = await self.linked(listed[0].peer)
        peer.tcp.write((STARTING_BYTES_MAX + 1).to_bytes(4))
        await self.until(lambda: len(peer.got) == 2)
        self.assertIn(f"where 1 to {STARTING_BYTES_MAX} are allowed", str(peer.got[1]))

    async def test_a_handshake_that_does_not_end(self) -> None:
        _, listed = await self.node_1(hello_timeout_s=0.02)
        peer = await self.linked(listed[0].peer, StartTls(2))
        await self.until(lambda: peer.lost)
        self.assertTrue(self.log_has("it did not say Hello within 0.02 s"))

    async def test_too_many_handshakes(self) -> None:
        self.patch(link_manager, "STRANGERS_MAX", 2)
        _, listed = await self.node_1()
        peers = [await self.linked(listed[0].peer, StartTls(2)) for _ in range(4)]
        await self.until(lambda: [peer.lost for peer in peers] == [True, True, False, False])

    async def test_plain_words_behind_the_beginning(self) -> None:
        """Anybody on the way can put them there: they are no messages, and spoil the handshake."""
        notes, listed = await self.node_1()
        peer = await self.linked(listed[0].peer, StartTls(2), hello(2, listed), Read(nonce=1))
        await self.until(lambda: peer.lost)
        self.assertTrue(self.log_has("the other end does not speak TLS"))
        self.assertEqual((notes.said, notes.got), ([], []))
        self.flushLoggedErrors(RemoteProtocolError)  # of the peer, which cannot read an alert

    async def test_plain_words_behind_an_offer(self) -> None:
        listed = members(2)
        accepted = self.accept(listed[0].peer)
        _, notes = await self.one(2, listed, BOTH)
        await self.until(lambda: bool(accepted))
        offer = msgspec.structs.replace(hello(1, listed), tls=True)
        accepted[0].say(offer, hello(1, listed), Read(nonce=1))
        await self.until(lambda: accepted[0].lost)
        self.assertTrue(self.log_has("node 1", "the other end does not speak TLS"))
        self.assertEqual((notes.said, notes.got, accepted[0].got), ([], [], [StartTls(2)]))
        self.flushLoggedErrors(RemoteProtocolError)

    async def test_tls_is_begun_at_the_beginning_alone(self) -> None:
        listed = members(2)
        _, notes = await self.one(1, listed, BOTH)
        late: tuple[Message, ...] = (hello(2, listed), StartTls(2))
        peer = await self.linked(listed[0].peer, *late)
        await self.until(lambda: len(peer.got) == 2)
        self.assertIn("a second StartTls", str(peer.got[1]))
        self.assertEqual(notes.ups(2), 1)

    async def test_tls_is_not_begun_where_it_was_not_offered(self) -> None:
        listed = members(2)
        await self.one(1, listed, PLAIN)
        peer = await self.linked(listed[0].peer)
        peer.tcp.write(encode_frame(StartTls(2)))
        await self.until(lambda: len(peer.got) == 2)
        self.assertIn("StartTls came before Hello", str(peer.got[1]))

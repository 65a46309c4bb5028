"""TLS links and sealed datagrams over loopback sockets, and links between nodes in different TLS modes."""

import itertools
from typing import Any
from unittest import mock

import attrs
import msgspec

from tests.net import test_connect_probe, test_datagrams, test_self_probe
from tests.net import test_link_manager as test_links
from tests.net.samples import CLUSTER, LOOPBACK, Listed, NetCase, RecordingReceiver, config, hello, members
from tests.net.test_datagrams import announcement
from tests.security.samples import DAY
from tests.security.test_contexts import NOW, OTHER, shown
from txvbcast.config import Config
from txvbcast.errors import RemoteProtocolError
from txvbcast.net import link, link_diagnostics, link_manager, tls
from txvbcast.net.network import Network
from txvbcast.net.tls import STARTING_BYTES_MAX
from txvbcast.security.credentials import Credentials
from txvbcast.security.identity import NodeIdentity
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.messages import HelloRefused, Message, Read, StartTls

#: The modes of a node: whether it has a certificate, and whether it accepts plaintext peers.
PLAIN, BOTH, TLS = (False, True), (True, True), (True, False)

DEMAND = "node {} is TLS-only: the other node needs a version that supports TLS, and 'security:' in its configuration"


def own(node_id: int, cluster_id: str = CLUSTER) -> Credentials:
    """Return valid credentials for a node."""
    return shown(NodeIdentity(cluster_id, node_id))


class TlsCase(NetCase):
    """A base class in which every node is TLS-only."""

    async def network(
        self, made: Config, incarnation: int = 1, start: int = 0, **more: Any
    ) -> tuple[Network, RecordingReceiver]:
        options = {"credentials": own(made.node_id, made.cluster_id), **more}
        return await super().network(attrs.evolve(made, insecure=False), incarnation, start, **options)


class LinkTests(TlsCase, test_links.RealNetworkTests):
    """The link tests, repeated with TLS."""

    async def test_certificates_of_the_original_cluster_link_only_nodes_of_one_generation(self) -> None:
        listed = members(3)
        nodes = [await self.network(config(k, listed, generation=7 * (k < 3))) for k in (1, 2, 3)]
        await self.until(lambda: nodes[0][0].links()[2] and self.log_has("the cluster generation differs"))
        self.assertEqual(nodes[2][1].link_events, [])

    async def test_unlisted_node_of_another_generation_is_reported_on_both_sides(self) -> None:
        listed = members(2)
        restored, _ = await self.network(config(1, listed[:1], generation=7))
        old, _ = await self.network(config(2, listed))
        await self.until(lambda: restored.other_generations() and old.other_generations())
        self.assertEqual(restored.other_generations(), [{"node_id": 2, "host": "127.0.0.1", "generation": 0}])
        self.assertEqual(old.other_generations(), [{"node_id": 1, "host": "127.0.0.1", "generation": 7}])

    async def test_generation_that_a_stranger_claims_is_not_reported(self) -> None:
        listed = members(2)
        network, _ = await self.network(config(1, listed))
        await self.linked(listed[0].peer, HelloRefused("claimed", node_id=2, generation=9))
        await self.until(lambda: self.log_has("claimed"))
        self.assertEqual(network.other_generations(), [])

    async def test_another_cluster_is_rejected_on_both_sides(self) -> None:
        listed = members(2)
        _, first = await self.network(config(1, listed))
        _, second = await self.network(config(2, listed, cluster_id="decaf"))
        wanted = "the other end is node 1 of cluster c0ffee, but this is cluster decaf"
        refused = "the other end rejected this end's certificate; see its log for the reason"
        await self.until(lambda: self.log_has("with node 1", wanted) and self.log_has("with a peer at", refused))
        self.assertEqual(first.link_events + second.link_events, [])

    async def test_peer_that_does_not_read_is_dropped_at_limit(self) -> None:
        listed = members(2)
        first, notes = await self.network(config(1, listed), link_bytes_max=2_000_000)
        second, _ = await self.network(config(2, listed))
        await self.until(lambda: notes.ups(2) == 1 and second.links()[1])
        second._links._up[1].transport.pauseProducing()
        sent = 0
        while not notes.downs(2):
            first.send(2, test_links.propose(sent, 100_000))
            sent += 1
            self.assertLess(sent, 1000, "far more was queued than the limit and the kernel's buffers")
            await self.turn()
        self.assertIn("bytes are queued for the peer, above the limit of 2000000", notes.downs(2)[0])

    async def test_clean_shutdown_is_distinguished_from_crash(self) -> None:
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


class SelfProbeTests(TlsCase, test_self_probe.RealNodeTests):
    """The self-probe tests, repeated with TLS."""


class ConnectProbeTests(TlsCase, test_connect_probe.RealNodeTests):
    """The connect probe tests, repeated with TLS."""


class DatagramTests(TlsCase, test_datagrams.SendingTests):
    """The datagram tests, repeated with sealed datagrams after a link has provided the keys."""

    async def pair(
        self, host: str = LOOPBACK, free_at: str = LOOPBACK
    ) -> tuple[list[Network], list[RecordingReceiver], Listed]:
        networks, notes, listed = await super().pair(host, free_at)
        await self.until(lambda: all(note.link_events for note in notes))
        return networks, notes, listed

    async def test_datagrams_need_no_link(self) -> None:
        """The keys of the last link remain valid."""
        (first, second), (_, notes), _ = await self.pair()
        with mock.patch.object(first._links, "is_running", False):  # it accepts no connections
            first.reset_links("a test")
            await self.until(lambda: bool(notes.downs(1)))
            first.send_datagram(2, announcement(1))
            await self.until(lambda: bool(notes.got))
        self.assertEqual(notes.ups(1), 1)

    async def test_keys_survive_brief_removal_while_link_is_up(self) -> None:
        """A node can learn of a member from a peer before its own log lists that member."""
        (first, _), (_, notes), _ = await self.pair()
        everyone = first.members
        first.set_members(everyone[:1])
        first.set_members(everyone)
        first.send_datagram(2, announcement(1))
        await self.until(lambda: bool(notes.got))
        first.set_members(everyone[:1])
        first.reset_links("a test")
        await self.until(lambda: 2 not in first._links.encryption._had_tls)

    async def test_invalid_datagrams_are_dropped_and_counted(self) -> None:
        """Plaintext, altered, replayed and impersonating datagrams are logged; unknown keys are dropped silently."""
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
            "the datagram is plaintext, but node 1 is TLS-only",
            "the datagram is plaintext, but node 1 is TLS-only",
            "datagram from node 2 failed authentication: it was altered or forged",
            "the sender claims to be node 3, but node 2 sealed it",
            "datagram from node 2 is a replay or is older than the replay window",
        )
        self.assertEqual([call.args[0] for call in noted.call_args_list], [f"from 10.0.0.9: {why}" for why in reasons])
        self.assertEqual(notes.got, [(2, announcement(1))])


class ModesCase(NetCase):
    """A base class for nodes in different TLS modes."""

    async def one(
        self, node_id: int, listed: Listed, mode: tuple[bool, bool], presents: Credentials | None = None, **more: Any
    ) -> tuple[Network, RecordingReceiver]:
        """Start a node in ``mode``. The credentials ``presents`` are used without validation."""
        has_tls, has_plain = mode
        credentials = presents or own(node_id) if has_tls else None
        return await self.network(config(node_id, listed, insecure=has_plain), credentials=credentials, **more)

    async def pair(
        self, first: tuple[bool, bool], second: tuple[bool, bool]
    ) -> tuple[list[Network], list[RecordingReceiver]]:
        """Start node 1, and node 2, which dials it."""
        listed = members(2)
        nodes = [await self.one(n, listed, mode) for n, mode in ((1, first), (2, second))]
        return [network for network, _ in nodes], [notes for _, notes in nodes]


class ModeTests(ModesCase):
    """Every combination of TLS modes."""

    async def test_link_and_datagrams_use_tls_when_both_nodes_support_it(self) -> None:
        for modes in itertools.product((PLAIN, BOTH, TLS), repeat=2):
            if set(modes) == {PLAIN, TLS}:
                continue
            networks, notes = await self.pair(*modes)
            await self.until(lambda notes=notes: all(note.link_events for note in notes))  # type: ignore[misc]
            is_plain = PLAIN in modes
            self.assertEqual([network.plain() for network in networks], [[2], [1]] if is_plain else [[], []], modes)
            self.assertEqual([network.unready() for network in networks], [[2], [1]] if is_plain else [[], []], modes)
            for network, other in zip(networks, (2, 1), strict=True):
                bound = network._datagrams._sockets[0]
                with mock.patch.object(bound, "send_to", wraps=bound.send_to) as written:
                    network.send_datagram(other, announcement(1))
                self.assertEqual(written.call_args.args[0][:2], b"VB" if is_plain else b"VS", modes)
            await self.until(lambda notes=notes: all(note.got for note in notes))  # type: ignore[misc]
        self.assertEqual(self.logged, [])

    async def test_tls_only_listener_rejects_dialler_without_certificate(self) -> None:
        (first, second), notes = await self.pair(TLS, PLAIN)
        await self.until(lambda: bool(first.link_problems() and second.link_problems()))
        self.assertEqual(second.link_problems(), {1: f"the peer rejected the link: {DEMAND.format(1)}"})
        why = "node 2 has no certificate: add 'security:' to its configuration"
        self.assertEqual(first.link_problems(), {2: f"the peer rejected the link: {why}"})
        self.assertEqual([note.link_events for note in notes], [[], []])

    async def test_conflict_reported_without_a_certificate_is_ignored(self) -> None:
        listed = members(2)
        _, notes = await self.one(1, listed, TLS)
        with mock.patch.object(tls, "STARTING_BYTES_MAX", tls.HELLO_BYTES_MAX):
            stranger = await self.dial(listed[0].peer)
            stranger.send(HelloRefused("the logs differ", diverged=hello(2, listed)))
            await self.until(lambda: self.log_has("the logs differ"))
        self.assertEqual(notes.diverged, [])

    async def test_tls_only_dialler_rejects_listener_without_certificate(self) -> None:
        (first, second), notes = await self.pair(PLAIN, TLS)
        await self.until(lambda: bool(first.link_problems() and second.link_problems()))
        self.assertEqual(second.link_problems(), {1: DEMAND.format(2)})
        self.assertEqual(first.link_problems(), {2: f"the peer rejected the link: {DEMAND.format(2)}"})
        self.assertEqual([note.link_events for note in notes], [[], []])

    async def test_datagrams_follow_mode_of_latest_link(self) -> None:
        listed = members(2)
        first, first_notes = await self.one(1, listed, BOTH)
        for ups, mode in enumerate((BOTH, PLAIN, TLS, BOTH), 1):
            second, notes = await self.one(2, listed, mode)
            await self.until(lambda ups=ups, notes=notes: first_notes.ups(2) == ups and bool(notes.link_events))  # type: ignore[misc]
            first.send_datagram(2, announcement(ups))
            await self.until(lambda notes=notes: bool(notes.got))  # type: ignore[misc]
            second.send_datagram(1, announcement(ups))
            await self.until(lambda ups=ups: len(first_notes.got) == ups)  # type: ignore[misc]
            await second.stop()


class CertificateTests(ModesCase):
    """One node presents a certificate that the other rejects. Both log the reason once."""

    async def check(self, presents: Credentials, wrong: int, refusing: str, refused: str) -> None:
        """Start node ``wrong`` with ``presents``. Assert that the other logs ``refusing``, and it logs ``refused``."""
        listed = members(2)
        nodes = {n: await self.one(n, listed, TLS, presents if n == wrong else None) for n in (1, 2)}
        other = 3 - wrong

        def both_reported() -> bool:
            return [nodes[n][0].link_problems().get(3 - n) for n in (other, wrong)] == [refusing, refused]

        await self.until(both_reported)
        dialler = nodes[2][0]._links.dialling._diallers[1]
        failures = dialler._failures
        await self.until(lambda: dialler._failures > failures + 2)
        self.assertTrue(both_reported())
        whom = {1: "node 1", 2: f"a peer at {LOOPBACK}"}
        for reason, about in ((refusing, wrong), (refused, other)):
            self.assertEqual(self.logged.count(f"no link with {whom[about]}: {reason}"), 1, self.logged)
        self.assertEqual(nodes[other][1].link_events, [])
        for network, _ in nodes.values():
            await network.stop()
        self.logged.clear()

    async def test_certificate_from_another_ca_is_rejected(self) -> None:
        for wrong in (1, 2):
            await self.check(
                shown(NodeIdentity(CLUSTER, wrong), OTHER),
                wrong,
                "the other end's certificate was not issued by a trusted CA; compare the CA files on both ends",
                "the other end does not trust this end's CA; compare the CA files on both ends",
            )

    async def test_expired_certificate_is_rejected(self) -> None:
        for wrong in (1, 2):
            await self.check(
                shown(NodeIdentity(CLUSTER, wrong), now=NOW - 731 * DAY),
                wrong,
                "the other end's certificate has expired; renew it",
                "the other end rejected this end's certificate as expired; renew it",
            )

    async def test_certificate_not_yet_valid_is_rejected(self) -> None:
        for wrong in (1, 2):
            await self.check(
                shown(NodeIdentity(CLUSTER, wrong), now=NOW + 3 * DAY),
                wrong,
                "the other end's certificate is not valid yet; compare the clocks on both ends",
                "the other end rejected this end's certificate; compare the clocks, or renew it",
            )

    async def test_certificate_of_another_cluster_is_rejected_by_dialler(self) -> None:
        refused = "the other end rejected this end's certificate; see its log for the reason"
        why = f"the other end is node 1 of cluster feed, but this is cluster {CLUSTER}"
        await self.check(own(1, "feed"), 1, why, refused)
        why = f"the other end is node 1 of cluster {CLUSTER}, but this is cluster feed"
        await self.check(own(2, "feed"), 2, refused, why)

    async def test_certificate_of_another_node_is_rejected(self) -> None:
        for wrong in (1, 2):
            why = f"node {wrong} presented the certificate of node 3 of cluster {CLUSTER}; set its own in 'security:'"
            await self.check(own(3), wrong, why, f"the peer rejected the link: {why}")

    async def test_removed_member_with_valid_certificate_is_rejected(self) -> None:
        listed = members(2)
        _, notes = await self.one(1, listed, TLS)
        notes.removal_notices[2] = "node 2 was removed from the cluster"
        second, removed = await self.one(2, listed, TLS)
        await self.until(lambda: removed.removed_by == ["node 2 was removed from the cluster"])
        self.assertEqual((notes.link_events, second.links()), ([], {1: False}))


class UnauthenticatedPeerTests(ModesCase):
    """Scripted peers that present no certificate."""

    async def node_1(self, **more: Any) -> tuple[RecordingReceiver, Listed]:
        """Start node 1 as TLS-only."""
        listed = members(2)
        _, notes = await self.one(1, listed, TLS, **more)
        return notes, listed

    async def test_version_without_tls_is_logged_but_connect_probe_or_abandoned_attempt_is_not(self) -> None:
        _, listed = await self.node_1()
        probe = await self.linked(listed[0].peer)
        await self.end(probe)
        for patience_s in (60.0, 60.0, 0.0):
            self.patch(link_diagnostics, "WITHOUT_TLS_S", patience_s)
            peer = await self.linked(listed[0].peer)
            self.assertEqual(peer.got, [HelloRefused(DEMAND.format(1), node_id=1, tls=True)])
            self.assertEqual(self.logged, [])
            peer.tcp.loseWriteConnection()
            await self.until(lambda peer=peer: peer.lost)
        self.assertEqual(self.logged, [f"no link with a peer at {LOOPBACK}: {link._LEFT_WITHOUT_TLS}"])

    async def test_plaintext_hello_is_rejected(self) -> None:
        notes, listed = await self.node_1()
        peer = await self.linked(listed[0].peer, hello(2, listed), Read(nonce=1))
        await self.until(lambda: len(peer.got) == 2)
        self.assertEqual(peer.got[1], HelloRefused(DEMAND.format(1), node_id=1))
        self.assertEqual((notes.link_events, notes.got), ([], []))

    async def test_oversized_plaintext_frame_is_rejected(self) -> None:
        _, listed = await self.node_1()
        peer = await self.linked(listed[0].peer)
        peer.tcp.write((STARTING_BYTES_MAX + 1).to_bytes(4))
        await self.until(lambda: len(peer.got) == 2)
        self.assertIn(f"but must be 1 to {STARTING_BYTES_MAX}", str(peer.got[1]))

    async def test_unfinished_handshake_times_out(self) -> None:
        _, listed = await self.node_1(hello_timeout_s=0.02)
        peer = await self.dial(listed[0].peer)
        peer.send(StartTls(2))
        await self.until(lambda: peer.lost)
        self.assertTrue(self.log_has("no Hello received within 0.02 s"))

    async def test_oldest_handshakes_are_aborted_at_limit(self) -> None:
        self.patch(link_manager, "STRANGERS_MAX", 2)
        _, listed = await self.node_1()
        peers = [await self.linked(listed[0].peer, StartTls(2)) for _ in range(4)]
        await self.until(lambda: [peer.lost for peer in peers] == [True, True, False, False])

    async def test_plaintext_after_start_tls_fails_handshake(self) -> None:
        """An attacker on the path could inject such messages, so they must never be decoded."""
        notes, listed = await self.node_1()
        peer = await self.linked(listed[0].peer, StartTls(2), hello(2, listed), Read(nonce=1))
        await self.until(lambda: peer.lost)
        self.assertTrue(self.log_has("the other end does not speak TLS"))
        self.assertEqual((notes.link_events, notes.got), ([], []))
        self.flushLoggedErrors(RemoteProtocolError)  # from the scripted peer, which cannot decode a TLS alert

    async def test_plaintext_after_tls_offer_fails_handshake(self) -> None:
        listed = members(2)
        accepted = self.accept(listed[0].peer)
        _, notes = await self.one(2, listed, BOTH)
        await self.until(lambda: bool(accepted))
        offer = msgspec.structs.replace(hello(1, listed), tls=True)
        accepted[0].send(offer, hello(1, listed), Read(nonce=1))
        await self.until(lambda: accepted[0].lost)
        self.assertTrue(self.log_has("node 1", "the other end does not speak TLS"))
        self.assertEqual((notes.link_events, notes.got, accepted[0].got), ([], [], [StartTls(2)]))
        self.flushLoggedErrors(RemoteProtocolError)

    async def test_start_tls_after_hello_is_rejected(self) -> None:
        listed = members(2)
        _, notes = await self.one(1, listed, BOTH)
        late: tuple[Message, ...] = (hello(2, listed), StartTls(2))
        peer = await self.linked(listed[0].peer, *late)
        await self.until(lambda: len(peer.got) == 2)
        self.assertIn("a second StartTls", str(peer.got[1]))
        self.assertEqual(notes.ups(2), 1)

    async def test_start_tls_without_offer_is_rejected(self) -> None:
        listed = members(2)
        await self.one(1, listed, PLAIN)
        peer = await self.linked(listed[0].peer)
        peer.tcp.write(encode_frame(StartTls(2)))
        await self.until(lambda: len(peer.got) == 2)
        self.assertIn("received StartTls before Hello", str(peer.got[1]))

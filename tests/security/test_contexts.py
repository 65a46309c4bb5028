"""Tests of the TLS contexts over real connections."""

import datetime
import socket
import ssl
from pathlib import Path
from typing import Any

import grpc
from cryptography.hazmat.primitives.serialization import Encoding
from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.protocol import ClientFactory, Factory, Protocol
from twisted.internet.threads import deferToThread
from twisted.trial import unittest
from zope.interface import implementer

from tests.security.samples import CLUSTER, DAY, KEY
from txvbcast.config.etcd import AddressPolicy
from txvbcast.security.ca import CertificateAuthority, new_authority
from txvbcast.security.contexts import HTTP_PROTOCOLS, ClientTLS, NodeTLS, PortTLS, keying_material, peer_of
from txvbcast.security.credentials import CredentialFiles, Credentials
from txvbcast.security.identity import NodeIdentity, Principal, UserIdentity
from txvbcast.security.tls_errors import explain

NOW = datetime.datetime.now(datetime.UTC)
RACK = new_authority("rack", CLUSTER, NOW)
OTHER = new_authority("rack", CLUSTER, NOW)
NOWHERE = CredentialFiles(*[Path("nowhere")] * 3)


def shown(
    principal: Principal,
    authority: CertificateAuthority = RACK,
    trusted_cas: tuple[CertificateAuthority, ...] = (RACK,),
    now: Any = NOW,
) -> Credentials:
    """Build credentials in memory, without the checks that loading them from files would run."""
    certify: Any = authority.certify_node if isinstance(principal, NodeIdentity) else authority.certify_user
    certificate = certify(principal, KEY.public_key(), now)
    return Credentials(NOWHERE, principal, (certificate,), KEY, tuple(each.certificate for each in trusted_cas))


ONE, TWO, EVE = (
    shown(principal) for principal in (NodeIdentity(CLUSTER, 1), NodeIdentity(CLUSTER, 2), UserIdentity(CLUSTER, "eve"))
)


@implementer(IHandshakeListener)
class End(Protocol):
    """One end of a connection, which sends a greeting when the handshake completes."""

    greeting = b"hello"

    def __init__(self) -> None:
        self.greeted: Deferred[End] = Deferred()
        self.lost: Deferred[str] = Deferred()

    def handshakeCompleted(self) -> None:
        self.transport.write(self.greeting)

    def dataReceived(self, data: bytes) -> None:
        if not self.greeted.called:
            self.greeted.callback(self)

    def connectionLost(self, reason: Any) -> None:
        self.lost.callback(explain(reason.value))


class TlsCase(unittest.TestCase):
    """Base class that listens on a TLS port and connects to it."""

    def listen(self, tls: Any) -> int:
        self.accepted: Deferred[Any] = Deferred()

        def accept() -> End:
            made = End()
            if not self.accepted.called:
                self.accepted.callback(made)
            return made

        port: Any = reactor.listenSSL(0, Factory.forProtocol(accept), tls, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        return port.getHost().port

    def connect(self, server: Any, client: Any) -> tuple[End, Deferred[End]]:
        """Connect, and return the client's end and a Deferred for the server's end."""
        end = End()
        reactor.connectSSL("127.0.0.1", self.listen(server), ClientFactory.forProtocol(lambda: end), client)
        return end, self.accepted

    async def established(self, server: Any, client: Any) -> tuple[End, End]:
        """Connect, and return the client's and the server's end once each has received the other's greeting."""
        one, accepted = self.connect(server, client)
        other = await accepted
        await gatherResults([one.greeted, other.greeted])
        self.addCleanup(lambda: gatherResults([one.lost, other.lost]))
        self.addCleanup(one.transport.loseConnection)
        return one, other

    async def refused(self, server: Any, client: Any) -> tuple[str, str]:
        """Make a connection that must fail, and return the client's and the server's explanation."""
        one, accepted = self.connect(server, client)
        other = await accepted
        return await one.lost, await other.lost


class NodeTests(TlsCase):
    """TLS between nodes."""

    async def test_both_nodes_learn_each_others_identity_over_tls13(self) -> None:
        one, two = await self.established(NodeTLS(TWO), NodeTLS(ONE))
        self.assertEqual((peer_of(one.transport), peer_of(two.transport)), (TWO.principal, ONE.principal))
        self.assertEqual(one.transport.getHandle().get_protocol_version_name(), "TLSv1.3")

    async def test_keying_material_is_shared_and_unique_per_connection(self) -> None:
        one, two = await self.established(NodeTLS(TWO), NodeTLS(ONE))
        material = keying_material(one.transport)
        self.assertEqual((len(material), material), (32, keying_material(two.transport)))
        again, _ = await self.established(NodeTLS(TWO), NodeTLS(ONE))
        self.assertNotEqual(material, keying_material(again.transport))

    async def test_new_credentials_apply_only_to_new_connections(self) -> None:
        server = NodeTLS(TWO)
        old, _ = await self.established(server, NodeTLS(ONE))
        server.use(shown(NodeIdentity(CLUSTER, 4)))
        new, _ = await self.established(server, NodeTLS(ONE))
        self.assertEqual((peer_of(old.transport), peer_of(new.transport)), (TWO.principal, NodeIdentity(CLUSTER, 4)))

    async def test_certificates_of_either_ca_work_during_a_rotation(self) -> None:
        both = (RACK, OTHER)
        for authority in both:
            await self.established(
                NodeTLS(shown(TWO.principal, authority, both)), NodeTLS(shown(ONE.principal, RACK, both))
            )

    async def test_certificate_from_an_untrusted_ca_is_rejected(self) -> None:
        stranger = shown(ONE.principal, OTHER)
        theirs, ours = await self.refused(NodeTLS(TWO), NodeTLS(stranger))
        self.assertEqual(theirs, "the other end does not trust this end's CA; compare the CA files on both ends")
        expected = "the other end's certificate was not issued by a trusted CA; compare the CA files on both ends"
        self.assertEqual(ours, expected)
        ours, theirs = await self.refused(NodeTLS(stranger), NodeTLS(TWO))
        self.assertEqual(ours, expected)

    async def test_expired_certificate_is_rejected(self) -> None:
        old = shown(ONE.principal, now=NOW - 731 * DAY)
        theirs, ours = await self.refused(NodeTLS(TWO), NodeTLS(old))
        self.assertEqual(theirs, "the other end rejected this end's certificate as expired; renew it")
        self.assertEqual(ours, "the other end's certificate has expired; renew it")

    async def test_certificate_that_is_not_yet_valid_is_rejected(self) -> None:
        early = shown(ONE.principal, now=NOW + 3 * DAY)
        theirs, ours = await self.refused(NodeTLS(TWO), NodeTLS(early))
        self.assertIn("rejected this end's certificate; compare the clocks", theirs)
        self.assertEqual(ours, "the other end's certificate is not valid yet; compare the clocks on both ends")

    async def test_node_of_another_cluster_is_rejected(self) -> None:
        """Two clusters may share one company CA."""
        stranger = shown(NodeIdentity("feed", 1))
        ours, theirs = await self.refused(NodeTLS(stranger), NodeTLS(TWO))
        self.assertEqual(ours, f"the other end is node 1 of cluster feed, but this is cluster {CLUSTER}")
        self.assertEqual(theirs, "the other end rejected this end's certificate; see its log for the reason")
        theirs, ours = await self.refused(NodeTLS(TWO), ClientTLS([RACK.certificate], credentials=stranger))
        self.assertEqual(ours, f"the other end is node 1 of cluster feed, but this is cluster {CLUSTER}")
        self.assertEqual(theirs, "the other end rejected this end's certificate; see its log for the reason")

    async def test_user_certificate_is_rejected_on_a_node_link(self) -> None:
        _, ours = await self.refused(NodeTLS(TWO), NodeTLS(EVE))
        self.assertEqual(ours, f"the other end is user eve of cluster {CLUSTER}, not a node")
        ours, _ = await self.refused(NodeTLS(EVE), NodeTLS(TWO))
        self.assertIn("the other end's certificate has the wrong extended key usage", ours)

    async def test_peer_without_a_certificate_is_rejected(self) -> None:
        theirs, ours = await self.refused(NodeTLS(TWO), ClientTLS(TWO.authorities))
        self.assertEqual(theirs, "the other end requires a certificate, but this end has none")
        self.assertEqual(ours, "the other end presented no certificate")


class PortTests(TlsCase):
    """TLS between a client and a node's client-facing port."""

    async def test_client_certificate_identifies_the_user(self) -> None:
        client, port = await self.established(PortTLS(ONE), ClientTLS(EVE.authorities, CLUSTER, EVE))
        self.assertEqual((peer_of(client.transport), peer_of(port.transport)), (ONE.principal, EVE.principal))

    async def test_client_without_a_certificate_is_accepted_anonymously(self) -> None:
        _, port = await self.established(PortTLS(ONE), ClientTLS(ONE.authorities))
        self.assertIsNone(peer_of(port.transport))

    async def test_handshake_fails_without_a_certificate_if_the_policy_requires_one(self) -> None:
        tls = PortTLS(ONE)
        tls.use(ONE, policy=AddressPolicy(anonymous="refused", certified="named"))
        client, accepted = self.connect(tls, ClientTLS(ONE.authorities))
        client.greeted.addCallback(lambda end: end.transport.loseConnection())
        _, reason = await gatherResults([client.lost, (await accepted).lost])
        self.assertEqual(reason, "the other end presented no certificate")

    async def test_client_of_another_ca_or_cluster_is_rejected(self) -> None:
        _, ours = await self.refused(PortTLS(ONE), ClientTLS(ONE.authorities, None, shown(EVE.principal, OTHER)))
        self.assertIn("was not issued by a trusted CA", ours)
        _, ours = await self.refused(PortTLS(ONE), ClientTLS(ONE.authorities, None, shown(UserIdentity("feed", "eve"))))
        self.assertIn("the other end is user eve of cluster feed", ours)

    async def test_client_rejects_a_node_of_another_ca_or_cluster(self) -> None:
        ours, _ = await self.refused(PortTLS(ONE), ClientTLS([OTHER.certificate]))
        self.assertIn("was not issued by a trusted CA", ours)
        ours, _ = await self.refused(PortTLS(ONE), ClientTLS(ONE.authorities, "feed"))
        self.assertEqual(ours, f"the other end is node 1 of cluster {CLUSTER}, but this is cluster feed")

    async def test_alpn_selects_the_servers_preferred_protocol(self) -> None:
        for offered, chosen in {
            (b"http/1.1", b"h2"): b"h2",
            (b"http/1.1",): b"http/1.1",
            (b"smtp",): None,
            (): None,
        }.items():
            client, port = await self.established(
                PortTLS(ONE, HTTP_PROTOCOLS), ClientTLS(ONE.authorities, protocols=offered)
            )
            self.assertEqual((client.transport.negotiatedProtocol, port.transport.negotiatedProtocol), (chosen, chosen))

    async def test_plaintext_http_is_rejected_with_an_explanation(self) -> None:
        end = End()
        end.connectionMade = lambda: end.transport.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        reactor.connectTCP("127.0.0.1", self.listen(PortTLS(ONE)), ClientFactory.forProtocol(lambda: end))
        other = await self.accepted
        self.assertIn("the other end sent plaintext HTTP to a TLS-only port", await other.lost)
        await end.lost


class ThirdPartyClientTests(TlsCase):
    """Standard TLS clients, such as HTTP libraries, which check the host name with strict X.509 rules."""

    def setUp(self) -> None:
        self.context = ssl.create_default_context(cadata=RACK.certificate.public_bytes(Encoding.PEM).decode())
        self.context.verify_flags |= ssl.VERIFY_X509_STRICT

    def talk(
        self, port: int, session: ssl.SSLSession | None = None
    ) -> tuple[str | None, ssl.SSLSession | None, bool | None]:
        """Connect and block for the greeting. Return the TLS version, the session, and whether it was resumed."""
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            self.context.wrap_socket(plain, server_hostname="localhost", session=session) as connection,
        ):
            self.assertEqual(connection.recv(5), b"hello")
            return connection.version(), connection.session, connection.session_reused

    async def test_tls13_is_negotiated_by_default(self) -> None:
        version, _, _ = await deferToThread(self.talk, self.listen(PortTLS(ONE)))
        self.assertEqual(version, "TLSv1.3")

    async def test_tls12_is_accepted_only_when_enabled(self) -> None:
        self.context.maximum_version = ssl.TLSVersion.TLSv1_2
        version, _, _ = await deferToThread(self.talk, self.listen(PortTLS(ONE, tls12=True)))
        self.assertEqual(version, "TLSv1.2")
        refused = deferToThread(self.talk, self.listen(PortTLS(ONE)))
        self.assertIn("PROTOCOL_VERSION", str(await self.assertFailure(refused, ssl.SSLError)))

    async def test_session_resumption_falls_back_to_a_full_handshake(self) -> None:
        for newest in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
            self.context.maximum_version = newest
            port = self.listen(PortTLS(ONE, tls12=True))
            _, session, _ = await deferToThread(self.talk, port)
            _, _, is_resumed = await deferToThread(self.talk, port, session)
            self.assertFalse(is_resumed)

    async def test_grpcio_channel_becomes_ready(self) -> None:
        """grpcio needs ALPN to select HTTP/2, and then a SETTINGS frame."""
        port = self.listen(PortTLS(ONE, HTTP_PROTOCOLS))
        trusted = grpc.ssl_channel_credentials(RACK.certificate.public_bytes(Encoding.PEM))
        channel = grpc.secure_channel(f"127.0.0.1:{port}", trusted)
        ready = deferToThread(grpc.channel_ready_future(channel).result)
        end = await self.accepted
        self.addCleanup(lambda: end.lost)
        self.addCleanup(deferToThread, channel.close)
        end.greeting = b"\0\0\0\4\0\0\0\0\0"
        await ready

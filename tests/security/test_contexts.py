"""TLS on real connections."""

from __future__ import annotations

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
    believed: tuple[CertificateAuthority, ...] = (RACK,),
    now: Any = NOW,
) -> Credentials:
    """Credentials as if they had been read, and never checked."""
    certify: Any = authority.certify_node if isinstance(principal, NodeIdentity) else authority.certify_user
    certificate = certify(principal, KEY.public_key(), now)
    return Credentials(NOWHERE, principal, (certificate,), KEY, tuple(each.certificate for each in believed))


ONE, TWO, EVE = (
    shown(principal) for principal in (NodeIdentity(CLUSTER, 1), NodeIdentity(CLUSTER, 2), UserIdentity(CLUSTER, "eve"))
)


@implementer(IHandshakeListener)
class End(Protocol):
    """One end of a connection; it says hello when the handshake is done."""

    greeting = b"hello"

    def __init__(self) -> None:
        self.heard: Deferred[End] = Deferred()
        self.lost: Deferred[str] = Deferred()

    def handshakeCompleted(self) -> None:
        self.transport.write(self.greeting)

    def dataReceived(self, data: bytes) -> None:
        if not self.heard.called:
            self.heard.callback(self)

    def connectionLost(self, reason: Any) -> None:
        self.lost.callback(explain(reason.value))


class Tests(unittest.TestCase):
    """A port, and who dials it."""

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
        """The client's end and, later, the server's."""
        end = End()
        reactor.connectSSL("127.0.0.1", self.listen(server), ClientFactory.forProtocol(lambda: end), client)
        return end, self.accepted

    async def met(self, server: Any, client: Any) -> tuple[End, End]:
        """Both ends, after each has heard the other: the client's, and the server's."""
        one, accepted = self.connect(server, client)
        other = await accepted
        await gatherResults([one.heard, other.heard])
        self.addCleanup(lambda: gatherResults([one.lost, other.lost]))
        self.addCleanup(one.transport.loseConnection)
        return one, other

    async def refused(self, server: Any, client: Any) -> tuple[str, str]:
        """What the client's and the server's end say."""
        one, accepted = self.connect(server, client)
        other = await accepted
        return await one.lost, await other.lost


class NodeTests(Tests):
    """Between nodes."""

    async def test_each_knows_the_other(self) -> None:
        one, two = await self.met(NodeTLS(TWO), NodeTLS(ONE))
        self.assertEqual((peer_of(one.transport), peer_of(two.transport)), (TWO.principal, ONE.principal))
        self.assertEqual(one.transport.getHandle().get_protocol_version_name(), "TLSv1.3")

    async def test_keying_material(self) -> None:
        """The same at both ends, and another one for each connection."""
        one, two = await self.met(NodeTLS(TWO), NodeTLS(ONE))
        material = keying_material(one.transport)
        self.assertEqual((len(material), material), (32, keying_material(two.transport)))
        again, _ = await self.met(NodeTLS(TWO), NodeTLS(ONE))
        self.assertNotEqual(material, keying_material(again.transport))

    async def test_new_files(self) -> None:
        """They hold from the next connection on; the present ones go on."""
        server = NodeTLS(TWO)
        old, _ = await self.met(server, NodeTLS(ONE))
        server.use(shown(NodeIdentity(CLUSTER, 4)))
        new, _ = await self.met(server, NodeTLS(ONE))
        self.assertEqual((peer_of(old.transport), peer_of(new.transport)), (TWO.principal, NodeIdentity(CLUSTER, 4)))

    async def test_old_and_new_authority(self) -> None:
        """While both are believed, each node may change over when it likes."""
        both = (RACK, OTHER)
        for authority in both:
            await self.met(NodeTLS(shown(TWO.principal, authority, both)), NodeTLS(shown(ONE.principal, RACK, both)))

    async def test_another_authority(self) -> None:
        stranger = shown(ONE.principal, OTHER)
        theirs, ours = await self.refused(NodeTLS(TWO), NodeTLS(stranger))
        self.assertEqual(theirs, "the other end does not believe this end's authority: compare the ca files of both")
        wanted = (
            "the other end's certificate is not of an authority that this end believes: compare the ca files of both"
        )
        self.assertEqual(ours, f"{wanted} ends")
        ours, theirs = await self.refused(NodeTLS(stranger), NodeTLS(TWO))
        self.assertEqual(ours, f"{wanted} ends")

    async def test_expired(self) -> None:
        old = shown(ONE.principal, now=NOW - 731 * DAY)
        theirs, ours = await self.refused(NodeTLS(TWO), NodeTLS(old))
        self.assertEqual(theirs, "the other end found this end's certificate expired: renew it")
        self.assertEqual(ours, "the other end's certificate has expired: renew it")

    async def test_not_yet_valid(self) -> None:
        early = shown(ONE.principal, now=NOW + 3 * DAY)
        theirs, ours = await self.refused(NodeTLS(TWO), NodeTLS(early))
        self.assertIn("does not accept this end's certificate: compare their clocks", theirs)
        self.assertEqual(ours, "the other end's certificate is not valid yet: compare the clocks of both ends")

    async def test_another_cluster(self) -> None:
        """Both may be of one company's authority."""
        stranger = shown(NodeIdentity("feed", 1))
        ours, theirs = await self.refused(NodeTLS(stranger), NodeTLS(TWO))
        self.assertEqual(ours, f"the other end is node 1 of cluster feed, and this is cluster {CLUSTER}")
        self.assertEqual(theirs, "the other end refused this end's certificate, for a reason that stands in its log")
        theirs, ours = await self.refused(NodeTLS(TWO), ClientTLS([RACK.certificate], credentials=stranger))
        self.assertEqual(ours, f"the other end is node 1 of cluster feed, and this is cluster {CLUSTER}")
        self.assertEqual(theirs, "the other end refused this end's certificate, for a reason that stands in its log")

    async def test_a_user_is_no_node(self) -> None:
        _, ours = await self.refused(NodeTLS(TWO), NodeTLS(EVE))
        self.assertEqual(ours, f"the other end is user eve of cluster {CLUSTER}, and not a node")
        ours, _ = await self.refused(NodeTLS(EVE), NodeTLS(TWO))
        self.assertIn("the other end's certificate is not for this use", ours)

    async def test_no_certificate(self) -> None:
        theirs, ours = await self.refused(NodeTLS(TWO), ClientTLS(TWO.authorities))
        self.assertEqual(theirs, "the other end wants a certificate, and this end has none")
        self.assertEqual(ours, "the other end showed no certificate")


class PortTests(Tests):
    """Programs at a node's port."""

    async def test_with_a_certificate(self) -> None:
        program, port = await self.met(PortTLS(ONE), ClientTLS(EVE.authorities, CLUSTER, EVE))
        self.assertEqual((peer_of(program.transport), peer_of(port.transport)), (ONE.principal, EVE.principal))

    async def test_without(self) -> None:
        _, port = await self.met(PortTLS(ONE), ClientTLS(ONE.authorities))
        self.assertIsNone(peer_of(port.transport))

    async def test_refused(self) -> None:
        _, ours = await self.refused(PortTLS(ONE), ClientTLS(ONE.authorities, None, shown(EVE.principal, OTHER)))
        self.assertIn("is not of an authority that this end believes", ours)
        _, ours = await self.refused(PortTLS(ONE), ClientTLS(ONE.authorities, None, shown(UserIdentity("feed", "eve"))))
        self.assertIn("the other end is user eve of cluster feed", ours)

    async def test_a_program_looks_at_the_node(self) -> None:
        ours, _ = await self.refused(PortTLS(ONE), ClientTLS([OTHER.certificate]))
        self.assertIn("is not of an authority that this end believes", ours)
        ours, _ = await self.refused(PortTLS(ONE), ClientTLS(ONE.authorities, "feed"))
        self.assertEqual(ours, f"the other end is node 1 of cluster {CLUSTER}, and this is cluster feed")

    async def test_alpn(self) -> None:
        for spoken, chosen in {
            (b"http/1.1", b"h2"): b"h2",
            (b"http/1.1",): b"http/1.1",
            (b"smtp",): None,
            (): None,
        }.items():
            program, port = await self.met(PortTLS(ONE, HTTP_PROTOCOLS), ClientTLS(ONE.authorities, protocols=spoken))
            self.assertEqual(
                (program.transport.negotiatedProtocol, port.transport.negotiatedProtocol), (chosen, chosen)
            )

    async def test_plain_http(self) -> None:
        end = End()
        end.connectionMade = lambda: end.transport.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        reactor.connectTCP("127.0.0.1", self.listen(PortTLS(ONE)), ClientFactory.forProtocol(lambda: end))
        other = await self.accepted
        self.assertIn("the other end speaks HTTP without TLS", await other.lost)
        await end.lost


class OtherProgramsTests(Tests):
    """Python's own TLS, as programs for HTTP use it: it checks the host name, by the strictest rules."""

    def setUp(self) -> None:
        self.context = ssl.create_default_context(cadata=RACK.certificate.public_bytes(Encoding.PEM).decode())
        self.context.verify_flags |= ssl.VERIFY_X509_STRICT

    def talk(
        self, port: int, session: ssl.SSLSession | None = None
    ) -> tuple[str | None, ssl.SSLSession | None, bool | None]:
        """Hear one hello: the version, the session, and whether it was an earlier one; blocks."""
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            self.context.wrap_socket(plain, server_hostname="localhost", session=session) as connection,
        ):
            self.assertEqual(connection.recv(5), b"hello")
            return connection.version(), connection.session, connection.session_reused

    async def test_tls13(self) -> None:
        version, _, _ = await deferToThread(self.talk, self.listen(PortTLS(ONE)))
        self.assertEqual(version, "TLSv1.3")

    async def test_tls12(self) -> None:
        """Only where it is allowed."""
        self.context.maximum_version = ssl.TLSVersion.TLSv1_2
        version, _, _ = await deferToThread(self.talk, self.listen(PortTLS(ONE, tls12=True)))
        self.assertEqual(version, "TLSv1.2")
        refused = deferToThread(self.talk, self.listen(PortTLS(ONE)))
        self.assertIn("PROTOCOL_VERSION", str(await self.assertFailure(refused, ssl.SSLError)))

    async def test_no_session_is_resumed(self) -> None:
        """Who tries is let in as if he had not."""
        for newest in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
            self.context.maximum_version = newest
            port = self.listen(PortTLS(ONE, tls12=True))
            _, session, _ = await deferToThread(self.talk, port)
            _, _, is_resumed = await deferToThread(self.talk, port, session)
            self.assertFalse(is_resumed)

    async def test_grpc(self) -> None:
        """It wants HTTP/2 to be agreed on, and the first frame of it."""
        port = self.listen(PortTLS(ONE, HTTP_PROTOCOLS))
        trusted = grpc.ssl_channel_credentials(RACK.certificate.public_bytes(Encoding.PEM))
        channel = grpc.secure_channel(f"127.0.0.1:{port}", trusted)
        ready = deferToThread(grpc.channel_ready_future(channel).result)
        end = await self.accepted
        self.addCleanup(lambda: end.lost)
        self.addCleanup(deferToThread, channel.close)
        end.greeting = b"\0\0\0\4\0\0\0\0\0"
        await ready

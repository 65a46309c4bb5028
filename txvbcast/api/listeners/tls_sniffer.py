"""The beginning of a connection to a port for programs: does it speak TLS, and who is at the other end?

The client speaks first there.  A handshake begins with a byte with which nothing else begins that a port of ours
understands, so one port takes both.  Behind its first bytes a connection without TLS is the port's own alone, as if
nothing had been in front.

The port's own protocol is there from the start: its bounds and timeouts hold for whoever says nothing, and for
handshakes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from OpenSSL import crypto
from twisted.internet.interfaces import IAddress, IDelayedCall, IHandshakeListener
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.security.access import LOCAL, NOBODY, OPEN, AuthContext, Trust
from txvbcast.security.contexts import PortTLS, peer_of
from txvbcast.security.credentials import WARNED, told
from txvbcast.security.expiry import now
from txvbcast.security.identity import Principal, UserIdentity
from txvbcast.security.log_once import LogOnce
from txvbcast.security.tls_errors import TLS_ERRORS, explain
from txvbcast.security.transport import start_tls

log = Logger()

#: The type of a record of TLS that belongs to a handshake: its first byte.
HANDSHAKE: Final = 0x16

#: How long a handshake may take.
HANDSHAKE_S: Final = 10.0

#: How long whoever began one that has failed may take to read why, and to leave.
LAST_WORDS_S: Final = 1.0

#: Handshakes that one address may have under way at a port.
HANDSHAKES_MAX: Final = 512


class TlsSniffer(Factory):
    """Listen with this in front of a port's own factory.

    :param inside: makes the port's own protocols.  Each has a method ``meet``, which is told the :class:`AuthContext`
        before anything that he says.  Where TLS begins, ``makeConnection`` is called again, with the transport that
        counts from then on.
    :param reactor: provides IReactorTime.
    :param plain: who it is that comes without TLS, by the transport.
    :param tls: None: there is none here.
    :param no_tls: what whoever begins a handshake is told then, in plain; empty: ``inside`` tells him.
    :param is_member: whether the node of that id is a member now.
    """

    noisy = False

    def __init__(
        self,
        inside: Any,
        reactor: Any,
        plain: Callable[[Any], AuthContext] = lambda transport: OPEN,
        tls: PortTLS | None = None,
        no_tls: bytes = b"",
        is_member: Callable[[int], bool] = lambda node_id: False,
    ) -> None:
        self.plain = plain
        self.tls = tls
        self.no_tls = no_tls
        self._inside = inside
        self._reactor = reactor
        self._is_member = is_member
        self._handshakes: Counter[str] = Counter()  # by address
        self._is_new = LogOnce(reactor.seconds)

    def logPrefix(self) -> str:
        """Twisted's: what the log calls the port."""
        name: str = self._inside.logPrefix()
        return name

    def startFactory(self) -> None:
        """Twisted's: a port begins to listen."""
        self._inside.doStart()

    def stopFactory(self) -> None:
        """Twisted's: no port listens any more."""
        self._inside.doStop()

    def buildProtocol(self, addr: IAddress | None) -> Protocol | None:
        """Twisted's: someone has connected."""
        own = self._inside.buildProtocol(addr)
        return None if own is None else _SniffingProtocol(self, own)

    # --- what the connections tell ---

    def begin_handshake(self, host: str, late: Callable[[], None]) -> IDelayedCall | None:
        """Somebody begins one; the call that ends it when it takes too long.  None: he has too many under way."""
        if self._handshakes[host] >= HANDSHAKES_MAX:
            return None
        self._handshakes[host] += 1
        call: IDelayedCall = self._reactor.callLater(HANDSHAKE_S, late)
        return call

    def end_handshake(self, host: str) -> None:
        """It is done, or has failed."""
        self._handshakes[host] -= 1
        if not self._handshakes[host]:
            del self._handshakes[host]

    def tell(self, host: str, reason: str) -> None:
        """A handshake has failed: an operator may look for the reason."""
        if self._is_new((host, reason)):
            log.warn("a program at {host} could not begin TLS: {reason}", host=host, reason=reason)

    def look_at_end(self, certificate: crypto.X509 | None, peer: Principal | None) -> None:
        """Whoever issues certificates hears of one that a user should have renewed soon."""
        if certificate is None or not isinstance(peer, UserIdentity):
            return
        end = certificate.to_cryptography().not_valid_after_utc
        if end <= now() + WARNED and self._is_new((peer, end)):
            words = "the certificate of user {name} expires on {end}: renew it with vbcast cert renew"
            log.warn(words, name=peer.name, end=told(end))

    def known(self, peer: Principal | None, host: str) -> AuthContext:
        """Who has shown that certificate, from there."""
        if isinstance(peer, UserIdentity):
            return AuthContext(Trust.NAMED, peer.name)
        if peer is None:
            return NOBODY
        if self._is_member(peer.node_id):
            return LOCAL
        if self._is_new((host, peer)):
            words = "a program at {host} has the certificate of node {node_id}, which is not a member: it opens nothing"
            log.warn(words, host=host, node_id=peer.node_id)
        return NOBODY


@implementer(IHandshakeListener)
class _SniffingProtocol(Protocol):
    """A connection of which nothing has come yet, or whose handshake is under way.

    :param own: the port's own protocol.
    """

    transport: Any

    def __init__(self, entrance: TlsSniffer, own: Any) -> None:
        self._entrance = entrance
        self._own = own
        self._host = ""
        self._late: IDelayedCall | None = None  # while a handshake is under way
        self._below: Any = None  # the connection that TLS uses

    def connectionMade(self) -> None:
        """Twisted's: the connection stands."""
        self._own.makeConnection(self.transport)

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: the first bytes of the connection."""
        entrance = self._entrance
        if data[0] != HANDSHAKE or not (entrance.tls or entrance.no_tls):
            self.transport.protocol = self._own
            self._own.meet(entrance.plain(self.transport))
            self._own.dataReceived(data)
        elif entrance.tls is None:
            self.transport.write(entrance.no_tls)
            self.transport.loseConnection()
        else:
            self._begin_handshake(entrance.tls, data)

    def _begin_handshake(self, tls: PortTLS, data: bytes) -> None:
        tcp, host = self.transport, str(self.transport.getPeer().host)
        self._late = self._entrance.begin_handshake(host, tcp.abortConnection)
        if self._late is None:
            tcp.abortConnection()
            return
        self._host = host
        tcp.unregisterProducer()
        start_tls(self, tls, is_client=False)
        self._below = self.transport.transport
        self.transport.transport = _RejectProtocol(tcp, self._below, self.transport, self._late)
        self._own.makeConnection(self.transport)
        self.transport.dataReceived(data)

    def handshakeCompleted(self) -> None:
        """Twisted's: from here on the connection is the port's own."""
        self._end_handshake()
        self.transport.transport = self._below
        self.transport.wrappedProtocol = self._own
        peer = peer_of(self.transport)
        self._entrance.look_at_end(self.transport.getPeerCertificate(), peer)
        self._own.meet(self._entrance.known(peer, self._host))

    def _end_handshake(self) -> bool:
        """Whether there was one under way."""
        late, self._late = self._late, None
        if late is None:
            return False
        if late.active():
            late.cancel()
        self._entrance.end_handshake(self._host)
        return True

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        if self._end_handshake() and isinstance(reason.value, TLS_ERRORS):
            self._entrance.tell(self._host, explain(reason.value))
        self._own.connectionLost(reason)


class _RejectProtocol:
    """A connection with a handshake under way, as TLS sees it: when that has failed, the other end may hear why.

    A program thinks that the handshake is done before its certificate has been looked at, and speaks on.  An outright
    close would meet that with a reset, and the reason might be lost.

    :param connection: what TLS uses otherwise.
    :param tls: hears of the end.
    :param late: ends the connection.
    """

    def __init__(self, tcp: Any, connection: Any, tls: Any, late: IDelayedCall) -> None:
        self._tcp = tcp
        self._connection = connection
        self._tls = tls
        self._late = late

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def loseConnection(self) -> None:
        """Twisted's: TLS has said its last word."""
        if self._tcp.connected:  # else the other end has left first
            self._tcp.protocol = self
            self._tcp.loseWriteConnection()
            self._late.reset(LAST_WORDS_S)

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: nobody hears it any more."""

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the other end has left, or its time is over."""
        self._tls.connectionLost(reason)

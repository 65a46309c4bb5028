"""TLS between this node and its peers: who offers it, who begins it, and who may go on without it.

The node that accepts a connection speaks first, in plain.  One that knows TLS offers it in its Hello.  One that has
links with TLS alone says HelloRefused, which offers it too: so a program of before reads why it is refused.  A dialler
that has a certificate answers StartTls, and both begin anew with Hello, which nobody else can read or write now.

A link with TLS gives the keys of datagrams.  They stay when it ends: absences are announced without a new handshake.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.protocol import Protocol
from zope.interface import implementer

from txvbcast.errors import RemoteProtocolError
from txvbcast.security import sealing
from txvbcast.security.contexts import NodeTLS, keying_material, peer_of
from txvbcast.security.credentials import Credentials
from txvbcast.security.identity import NodeIdentity, Principal
from txvbcast.security.sealing import Seals
from txvbcast.security.transport import start_tls
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import Hello, HelloRefused, Message, StartTls

#: The longest frame before a Hello is accepted; that of a thousand members has 50 to 500 KiB.
HELLO_BYTES_MAX: Final = 4 * 1024 * 1024

#: The same in plain, where nobody who dials has more to say than that he begins TLS, or why he does not.
STARTING_BYTES_MAX: Final = 4096


class Encryption:
    """How this node speaks with its peers.

    :ivar node_id: this node.
    :ivar tls: None: it knows no TLS; has_plain: whether links and datagrams in plain count.
    """

    def __init__(self, node_id: int, credentials: Credentials | None = None, has_plain: bool = True) -> None:
        self.node_id = node_id
        self.tls = None if credentials is None else NodeTLS(credentials)
        self.has_plain = has_plain
        self._seals = Seals()
        self._had_tls: dict[int, bool] = {}  # the last link with each peer

    def use(self, credentials: Credentials) -> None:
        """Show and believe these on new links."""
        if self.tls is not None:
            self.tls.use(credentials)

    # --- links -------------------------------------------------------------------------

    @property
    def _demand(self) -> str:
        """What a peer reads that comes in plain, and must not."""
        return (
            f"node {self.node_id} has links with TLS alone: the other node needs a program that knows TLS, "
            "and 'security:' in its configuration"
        )

    def opening(self, hello: Hello) -> Hello | HelloRefused:
        """What this node says first, in plain, to whoever dials it."""
        if self.has_plain:
            return msgspec.structs.replace(hello, tls=self.tls is not None)
        return HelloRefused(self._demand, node_id=self.node_id, tls=True)

    def begins_with(self, said: Message, is_dialled: bool) -> bool:
        """Whether TLS begins when the other end has said that in plain.

        :param is_dialled: whether this node has dialled it.
        """
        if self.tls is None:
            return False
        return isinstance(said, Hello | HelloRefused) and said.tls if is_dialled else isinstance(said, StartTls)

    def excuse(self, refusal: HelloRefused) -> bytes:
        """The frame that tells a peer who cannot do as it demands; empty: it demands nothing of the kind."""
        if not refusal.tls:
            return b""
        why = f"node {self.node_id} has no certificate: write 'security:' into its configuration"
        return encode_frame(HelloRefused(why, node_id=self.node_id))

    def objection(self, theirs: Hello, shown: Principal | None) -> str | None:
        """Why that Hello does not count; None: it does.

        :param shown: for whom the other end has shown a certificate; None: it has come in plain.
        """
        if shown is None:
            return None if self.has_plain else self._demand
        if shown != NodeIdentity(theirs.cluster_id, theirs.node_id):
            return f"node {theirs.node_id} shows the certificate of {shown}: name its own in 'security:'"
        return None

    # --- datagrams ---------------------------------------------------------------------

    def linked(self, peer: int, connection: Securable) -> None:
        """There is a new link: datagrams go the same way from now on."""
        self._had_tls[peer] = connection.shown is not None
        if connection.shown is not None:
            self._seals.renew(peer, keying_material(connection.transport), connection.is_dialled)

    def had_tls(self, peer: int) -> bool:
        """Whether the last link with it had TLS; it may be gone, or there was none yet."""
        return self._had_tls.get(peer, False)

    def forget(self, peer: int) -> None:
        """It is no longer a member."""
        self._had_tls.pop(peer, None)
        self._seals.forget(peer)

    def seal(self, peer: int, datagram: bytes) -> bytes | None:
        """The datagram as it travels; None: how is not known before there is a link."""
        if self.tls is None or self._had_tls.get(peer) is False:
            return datagram
        return self._seals.seal(peer, datagram) if peer in self._had_tls else None

    def open(self, datagram: bytes) -> tuple[int, bytes]:
        """Who has sealed a datagram, and what it was before; the peer is 0 if it came in plain.

        :raises RemoteProtocolError: why it does not count.
        """
        if datagram.startswith(sealing.MAGIC):
            return self._seals.open(datagram)
        if not self.has_plain:
            raise RemoteProtocolError(f"it came in plain, and node {self.node_id} heeds sealed datagrams alone")
        return 0, datagram


@implementer(IHandshakeListener)
class Securable(Protocol):
    """A connection between peer ports, which may go on with TLS.

    :ivar is_dialled: whether this node has made it.
    :ivar shown: for whom the other end has shown a certificate, once the handshake is done.
    """

    transport: Any  # provides ITCPTransport, IConsumer and IHalfCloseableDescriptor

    def __init__(self, encryption: Encryption, is_dialled: bool) -> None:
        self.is_dialled = is_dialled
        self.shown: Principal | None = None
        self._encryption = encryption
        self._has_heard = False
        self._has_begun_tls = False
        has_more_to_say = is_dialled or encryption.has_plain
        self._decoder = FrameDecoder(HELLO_BYTES_MAX if has_more_to_say else STARTING_BYTES_MAX)

    def _begins_tls(self, said: Message) -> bool:
        """Whether the connection goes on with TLS now that the other end has said that; to be asked of each message.

        Only the first one can lead to it.  What came behind it in plain is no message any more: anybody may have put it
        there.
        """
        is_first, self._has_heard = not self._has_heard, True
        if not (is_first and self._encryption.begins_with(said, self.is_dialled)):
            return False
        self._has_begun_tls = True
        if self.is_dialled:
            self.transport.write(encode_frame(StartTls(self._encryption.node_id)))
        rest = self._decoder.take_rest()
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)
        assert self._encryption.tls is not None
        start_tls(self, self._encryption.tls, self.is_dialled, rest)
        return True

    def handshakeCompleted(self) -> None:
        """Twisted's: both ends have shown their certificates."""
        self.shown = peer_of(self.transport)

"""Negotiate TLS on links between peers, and seal (encrypt and authenticate) their UDP datagrams.

The accepting node sends first, in plaintext. If it supports TLS, its Hello offers it. A TLS-only node instead sends a
HelloRefused that also offers TLS, so that a version without TLS support can log why it was rejected. A dialler that has
a certificate responds with StartTls, and both sides exchange Hello again over the encrypted connection.

The datagram keys are derived from a TLS link. They outlive the link, so that an absence can be announced without a new
handshake.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.protocol import Protocol
from zope.interface import implementer

from txvbcast.errors import RemoteProtocolError
from txvbcast.security import sealing
from txvbcast.security.contexts import NodeTLS, keying_material, peer_key_of, peer_of
from txvbcast.security.credentials import Credentials
from txvbcast.security.expiry import new_key_advice
from txvbcast.security.identity import NodeIdentity, Principal
from txvbcast.security.sealing import Seals
from txvbcast.security.transport import start_tls
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.hello import certified_cluster_id
from txvbcast.wire.messages import Hello, HelloRefused, Message, StartTls

#: The maximum frame size before a Hello is accepted. The Hello of a cluster with a thousand members is 50 to 500 KiB.
HELLO_BYTES_MAX: Final = 4 * 1024 * 1024

#: The maximum size of a plaintext frame at a TLS-only node, where a dialler only sends StartTls or a rejection.
STARTING_BYTES_MAX: Final = 4096


class Encryption:
    """A node's TLS settings for its peers, and the datagram keys of each peer.

    :ivar node_id: the ID of this node.
    :ivar tls: the TLS context, or None if this node has no credentials.
    :ivar has_plain: whether plaintext links and datagrams are accepted.
    :ivar is_revoked: returns whether the public key with a given SHA-256 is revoked.
    """

    def __init__(self, node_id: int, credentials: Credentials | None = None, has_plain: bool = True) -> None:
        self.node_id = node_id
        self.tls = None if credentials is None else NodeTLS(credentials)
        self.has_plain = has_plain
        self.is_revoked: Callable[[bytes], bool] = lambda key: False
        self._seals = Seals()
        self._keys: dict[int, list[bytes]] = {}  # the digests of each peer's keys on its last links, oldest first
        self._had_tls: dict[int, bool] = {}  # whether the last link with each peer used TLS

    def use(self, credentials: Credentials) -> None:
        """Use ``credentials`` for new links."""
        if self.tls is not None:
            self.tls.use(credentials)

    # --- links -------------------------------------------------------------------------

    @property
    def _tls_only_reason(self) -> str:
        """The reason with which a TLS-only node rejects a plaintext peer."""
        return (
            f"node {self.node_id} is TLS-only: the other node needs a version that supports TLS, "
            "and 'security:' in its configuration"
        )

    def opening(self, hello: Hello) -> Hello | HelloRefused:
        """Return the plaintext message that this node sends first on an accepted connection."""
        if self.has_plain:
            return msgspec.structs.replace(hello, tls=self.tls is not None)
        return HelloRefused(self._tls_only_reason, node_id=self.node_id, tls=True)

    def begins_with(self, message: Message, is_dialled: bool) -> bool:
        """Return whether the peer's first plaintext message starts TLS.

        :param is_dialled: whether this node dialled the connection.
        """
        if self.tls is None:
            return False
        return (
            isinstance(message, Hello | HelloRefused) and message.tls if is_dialled else isinstance(message, StartTls)
        )

    def no_certificate_frame(self, refusal: HelloRefused) -> bytes:
        """Return a frame that tells a TLS-only peer that this node has no certificate.

        The result is empty if the peer's ``refusal`` is not about TLS.
        """
        if not refusal.tls:
            return b""
        why = f"node {self.node_id} has no certificate: add 'security:' to its configuration"
        return encode_frame(HelloRefused(why, node_id=self.node_id))

    def rejection_reason(self, theirs: Hello, connection: Securable) -> str | None:
        """Check a peer's certificate and use of TLS. Return the reason to reject the peer, or None to accept it."""
        shown = connection.shown
        if shown is None:
            return None if self.has_plain else self._tls_only_reason
        if shown != NodeIdentity(certified_cluster_id(theirs), theirs.node_id):
            return f"node {theirs.node_id} presented the certificate of {shown}; set its own in 'security:'"
        return revoked_reason(theirs.node_id) if self.is_revoked(connection.key) else None

    # --- datagrams ---------------------------------------------------------------------

    def linked(self, peer: int, connection: Securable) -> None:
        """Record a new link to ``peer``.

        From now on, datagrams to it are encrypted if and only if that link uses TLS.
        """
        self._keys[peer] = [*self._keys.get(peer, ()), connection.key][-sealing.KEYS_MAX :]
        self._had_tls[peer] = connection.shown is not None
        if connection.shown is not None:
            self._seals.renew(peer, keying_material(connection.transport), connection.is_dialled)

    def had_tls(self, peer: int) -> bool:
        """Return whether the current or last link to ``peer`` used TLS; False if there has been none."""
        return self._had_tls.get(peer, False)

    def revoked_peers(self) -> list[int]:
        """Return the peers whose current or last link was authenticated with a key that is revoked."""
        return [peer for peer, keys in self._keys.items() if self.is_revoked(keys[-1])]

    def forget_revoked_links(self) -> None:
        """Discard the datagram keys of a peer's earlier links if one of them used a key that is revoked."""
        for peer, keys in self._keys.items():
            if any(map(self.is_revoked, keys[:-1])):
                self._seals.forget_earlier(peer)

    def forget(self, peer: int) -> None:
        """Discard the datagram keys of a peer that is no longer a member, or whose key is revoked."""
        self._keys.pop(peer, None)
        self._had_tls.pop(peer, None)
        self._seals.forget(peer)

    def seal(self, peer: int, datagram: bytes) -> bytes | None:
        """Encrypt and authenticate ``datagram`` if the link to ``peer`` uses TLS, or else return it unchanged.

        Return None if this node supports TLS but has had no link to the peer yet, and so cannot know which form to use.
        """
        if self.tls is None or self._had_tls.get(peer) is False:
            return datagram
        return self._seals.seal(peer, datagram) if peer in self._had_tls else None

    def open(self, datagram: bytes) -> tuple[int, bytes]:
        """Decrypt and verify a datagram.

        :returns: the ID of the node that encrypted it (0 if it is plaintext), and its contents.
        :raises RemoteProtocolError: the datagram is not authentic, is a replay, or is plaintext at a TLS-only node.
        """
        if datagram.startswith(sealing.MAGIC):
            return self._seals.open(datagram)
        if not self.has_plain:
            raise RemoteProtocolError(f"the datagram is plaintext, but node {self.node_id} is TLS-only")
        return 0, datagram


def revoked_reason(node_id: int) -> str:
    """Return the reason for rejecting a member whose key is revoked."""
    return f"the key of node {node_id} is revoked; {new_key_advice(node_id)}"


@implementer(IHandshakeListener)
class Securable(Protocol):
    """A connection between peer ports that can be upgraded to TLS.

    :ivar is_dialled: whether this node dialled the connection.
    :ivar shown: the identity in the peer's certificate; None until the handshake has completed.
    :ivar key: the SHA-256 of the public key in that certificate; empty until then.
    """

    transport: Any  # provides ITCPTransport, IConsumer and IHalfCloseableDescriptor

    def __init__(self, encryption: Encryption, is_dialled: bool) -> None:
        self.is_dialled = is_dialled
        self.shown: Principal | None = None
        self.key = b""
        self._encryption = encryption
        self._has_received = False
        self._has_begun_tls = False
        expects_hello = is_dialled or encryption.has_plain
        self._decoder = FrameDecoder(HELLO_BYTES_MAX if expects_hello else STARTING_BYTES_MAX)

    def _begins_tls(self, message: Message) -> bool:
        """Start TLS if ``message`` calls for it, and return whether it did. Call this for every received message.

        Only the first message can start TLS. Any plaintext after it is not decoded, because an attacker may have
        injected it.
        """
        is_first, self._has_received = not self._has_received, True
        if not (is_first and self._encryption.begins_with(message, self.is_dialled)):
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
        """Record the identity in the peer's certificate."""
        self.shown, self.key = peer_of(self.transport), peer_key_of(self.transport)

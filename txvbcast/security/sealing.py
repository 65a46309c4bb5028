"""Sealed datagrams: authenticated encryption of the UDP traffic between two nodes.

The keys are derived from the nodes' TLS link (:func:`~txvbcast.security.contexts.keying_material`). There is one key
for each direction, and every new link has new keys. A sealed datagram has this layout:

====== ==== =============================================================
offset size content
====== ==== =============================================================
0      2    ``VS``; a plaintext datagram starts with ``VB``
2      6    key ID
8      8    datagram number under this key, starting at 0, big-endian
16     n    the encrypted message
16 + n 16   the authentication tag, which covers the header and message
====== ==== =============================================================

The cipher is AES-256-GCM-SIV (RFC 8452), and the nonce is the last 12 bytes of the header. A VM that is rolled back to
a VM snapshot reuses datagram numbers, and therefore nonces. With plain GCM, that would leak the authentication key.
With GCM-SIV, it reveals only whether two messages with the same number are identical. Until a new link is established,
the receiver drops these datagrams as replays, and the rolled-back VM would accept replays of the datagrams that it
received after the VM snapshot.

This module uses no clocks, sockets or random numbers.
"""

import struct
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from txvbcast.errors import LocalProtocolError, RemoteProtocolError
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX

MAGIC: Final = b"VS"
HEADER_BYTES: Final = 16
TAG_BYTES: Final = 16

#: The number of bytes that sealing adds to a message.
OVERHEAD_BYTES: Final = HEADER_BYTES + TAG_BYTES

#: The size of the replay window. A datagram that is older than this many datagrams is treated as a replay.
WINDOW: Final = 2048

#: The maximum number of receive keys kept per peer. Several links may be opened and closed while a datagram is in
#: transit.
KEYS_MAX: Final = 4

#: The maximum size of a sealed datagram.
SEALED_BYTES_MAX: Final = DATAGRAM_BYTES_MAX + OVERHEAD_BYTES

_KEY_BYTES: Final = 32
_KEY_ID_BYTES: Final = 6
_KEY_ID_START: Final = len(MAGIC)
_NUMBER_START: Final = _KEY_ID_START + _KEY_ID_BYTES
_NONCE_START: Final = 4
_NUMBER: Final = struct.Struct("!Q")
_SEEN_MASK: Final = (1 << WINDOW) - 1
_INFO: Final = b"txvbcast datagrams 1"


class UnknownKey(RemoteProtocolError):
    """A datagram was encrypted with an unknown key, because its TLS link is not yet established or has closed.

    This is normal during startup.
    """


class _Sealer:
    """Encrypts outgoing datagrams with one key, and numbers them so that each has a unique nonce."""

    def __init__(self, key_id: bytes, key: bytes) -> None:
        self._prefix = MAGIC + key_id
        self._cipher = AESGCMSIV(key)
        self._number = 0

    def seal(self, message: bytes) -> bytes:
        """Encrypt ``message`` and return the sealed datagram."""
        header = self._prefix + _NUMBER.pack(self._number)
        self._number += 1
        return header + self._cipher.encrypt(header[_NONCE_START:], message, header)


class _Opener:
    """Decrypts incoming datagrams with one key, and rejects replays."""

    def __init__(self, peer: int, key: bytes) -> None:
        self.peer = peer
        self._cipher = AESGCMSIV(key)
        self._highest = -1
        self._seen = 0  # bit n is set if datagram number (highest - n) has been received

    def open(self, datagram: bytes) -> bytes:
        """Authenticate and decrypt a datagram, and return its message.

        :raises RemoteProtocolError: if the datagram is a replay or fails authentication.
        """
        (number,) = _NUMBER.unpack_from(datagram, _NUMBER_START)
        age = self._highest - number
        if age >= WINDOW or (age >= 0 and self._seen >> age & 1):
            raise RemoteProtocolError(f"datagram from node {self.peer} is a replay or is older than the replay window")
        header = datagram[:HEADER_BYTES]
        try:
            message = self._cipher.decrypt(header[_NONCE_START:], datagram[HEADER_BYTES:], header)
        except InvalidTag:
            raise RemoteProtocolError(
                f"datagram from node {self.peer} failed authentication: it was altered or forged"
            ) from None
        self._note(number, age)
        return message

    def _note(self, number: int, age: int) -> None:
        if age >= 0:
            self._seen |= 1 << age
            return
        kept = self._seen << -age & _SEEN_MASK if -age < WINDOW else 0
        self._seen = kept | 1
        self._highest = number


class Seals:
    """A node's per-peer keys for encrypting and authenticating ("sealing") UDP datagrams."""

    def __init__(self) -> None:
        self._sealers: dict[int, _Sealer] = {}
        self._openers: dict[bytes, _Opener] = {}  # by key ID
        self._key_ids: dict[int, list[bytes]] = {}  # by peer, oldest first

    def renew(self, peer: int, material: bytes, dialled: bool) -> None:
        """Start encrypting datagrams to ``peer`` with keys derived from a new TLS link.

        The peer's previous keys remain valid for receiving until the first datagram under the new key arrives. Call
        this after the peer's first message has arrived on the link, because both ends have the keys by then.

        :param material: at least 32 secret bytes that only the two ends share.
        :param dialled: whether this node is the TLS client of the link.
        :raises LocalProtocolError: if the keys derived from ``material`` are already installed.
        """
        client_key, server_key = _derive(material)
        sending, receiving = (client_key, server_key) if dialled else (server_key, client_key)
        key_id, key = receiving
        if key_id in self._openers:
            raise LocalProtocolError(
                f"keys for this link to node {peer} are already installed; datagram numbers would be reused"
            )
        self._sealers[peer] = _Sealer(*sending)
        self._openers[key_id] = _Opener(peer, key)
        key_ids = self._key_ids.setdefault(peer, [])
        key_ids.append(key_id)
        self._drop(key_ids, len(key_ids) - KEYS_MAX)

    def forget(self, peer: int) -> None:
        """Discard all keys of a peer that is no longer a member."""
        self._sealers.pop(peer, None)
        key_ids = self._key_ids.pop(peer, [])
        self._drop(key_ids, len(key_ids))

    def forget_earlier(self, peer: int) -> None:
        """Discard the keys of all links to a peer but the latest."""
        key_ids = self._key_ids.get(peer, [])
        self._drop(key_ids, len(key_ids) - 1)

    def seal(self, peer: int, message: bytes) -> bytes:
        """Encrypt and authenticate ``message`` for ``peer``, and return the datagram.

        The datagram is :data:`OVERHEAD_BYTES` longer than the message.

        :raises LocalProtocolError: if no link to the peer has been established yet.
        """
        sealer = self._sealers.get(peer)
        if sealer is None:
            raise LocalProtocolError(f"cannot seal a datagram to node {peer}: no link has been established yet")
        return sealer.seal(message)

    def open(self, datagram: bytes) -> tuple[int, bytes]:
        """Authenticate and decrypt a datagram, and return the sender's node ID and the message.

        Datagrams from non-peers are rejected by their header alone, without decryption.

        :raises UnknownKey: if the key ID is unknown. The datagram may still be from a legitimate peer.
        :raises RemoteProtocolError: if the datagram is rejected for any other reason.
        """
        if not OVERHEAD_BYTES < len(datagram) <= SEALED_BYTES_MAX:
            allowed = f"{OVERHEAD_BYTES + 1} to {SEALED_BYTES_MAX}"
            raise RemoteProtocolError(f"sealed datagram is {len(datagram)} bytes; expected {allowed}")
        if not datagram.startswith(MAGIC):
            raise RemoteProtocolError("datagram is not sealed: it lacks the magic bytes 'VS'")
        key_id = datagram[_KEY_ID_START:_NUMBER_START]
        opener = self._openers.get(key_id)
        if opener is None:
            raise UnknownKey("datagram is sealed with a key that belongs to no current link")
        message = opener.open(datagram)
        key_ids = self._key_ids[opener.peer]
        if key_ids[0] != key_id:
            self._drop(key_ids, key_ids.index(key_id))
        return opener.peer, message

    def _drop(self, key_ids: list[bytes], count: int) -> None:
        """Discard the ``count`` oldest keys of one peer."""
        for key_id in key_ids[: max(count, 0)]:
            del self._openers[key_id]
        del key_ids[: max(count, 0)]


def _derive(material: bytes) -> tuple[tuple[bytes, bytes], tuple[bytes, bytes]]:
    """Derive a (key ID, key) pair for each direction of a link.

    The first pair is for datagrams that the TLS client sends, and the second for those that the TLS server sends.
    """
    one = _KEY_ID_BYTES + _KEY_BYTES
    derived = HKDF(SHA256(), 2 * one, salt=None, info=_INFO).derive(material)
    return (
        (derived[:_KEY_ID_BYTES], derived[_KEY_ID_BYTES:one]),
        (derived[one : one + _KEY_ID_BYTES], derived[one + _KEY_ID_BYTES :]),
    )

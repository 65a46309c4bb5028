"""Sealed datagrams, implemented from the specification and independently of the node's own code."""

from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from OpenSSL import SSL

from txvbcast.conformance.loop import Violation

MAGIC: Final = b"VS"
_LABEL: Final = b"EXPERIMENTAL txvbcast datagrams"
_INFO: Final = b"txvbcast datagrams 1"


class DatagramKeys:
    """The keys that a simulated member derives from one TLS link, whose handshake must be complete.

    :ivar number: the number of the next datagram to seal.
    """

    def __init__(self, tls: SSL.Connection, dialled: bool) -> None:
        derived = HKDF(SHA256(), 76, salt=None, info=_INFO).derive(tls.export_keying_material(_LABEL, 32))
        own, other = (derived[:38], derived[38:]) if dialled else (derived[38:], derived[:38])
        self._own_id, self._own_cipher = own[:6], AESGCMSIV(own[6:])
        self._node_id, self._node_cipher = other[:6], AESGCMSIV(other[6:])
        self.number = 0

    def seal(self, datagram: bytes) -> bytes:
        """Seal a plaintext datagram under the next number."""
        header = MAGIC + self._own_id + self.number.to_bytes(8, "big")
        self.number += 1
        return header + self._own_cipher.encrypt(header[4:], datagram, header)

    def open(self, sealed: bytes) -> bytes | None:
        """Return the plaintext of a datagram from the node, or None if it has another key ID.

        :raises Violation: if the datagram fails authentication.
        """
        header = sealed[:16]
        if header[2:8] != self._node_id:
            return None
        try:
            return self._node_cipher.decrypt(header[4:], sealed[16:], header)
        except InvalidTag, ValueError:
            raise Violation("the node sent a sealed datagram that fails authentication") from None

"""The client side of a TLS connection, over memory buffers instead of a socket."""

import ssl
from contextlib import suppress
from typing import Final

from txvbcast.security.client_credentials import ClientCredentials

#: The most plaintext that one TLS record holds, and therefore one read returns.
_READ_BYTES: Final = 16 * 1024


class TlsChannel:
    """The client end of one TLS connection, without I/O.

    After creating it, and after each :meth:`receive` or :meth:`write`, send the bytes that :meth:`take` returns.

    :ivar is_open: whether the handshake is complete and the other end is verified to be a node.
    """

    def __init__(self, credentials: ClientCredentials) -> None:
        self.is_open = False
        self._credentials = credentials
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = credentials.context.wrap_bio(self._incoming, self._outgoing)
        self.receive(b"")

    def receive(self, data: bytes) -> bytes:
        """Process received bytes, and return the plaintext that has become available.

        :raises ssl.SSLError: TLS failed, or the other end is not a node.
        """
        self._incoming.write(data)
        plaintext = []
        with suppress(ssl.SSLWantReadError):
            if not self.is_open:
                self._tls.do_handshake()
                self._credentials.check(self._tls)
                self.is_open = True
            while self._incoming.pending and (chunk := self._tls.read(_READ_BYTES)):
                plaintext.append(chunk)
        return b"".join(plaintext)

    def write(self, data: bytes) -> None:
        """Encrypt ``data`` for sending. The channel must be open."""
        view = memoryview(data)
        while view:
            view = view[self._tls.write(view) :]

    def take(self) -> bytes:
        """Remove and return the encrypted bytes that are ready to be sent."""
        return self._outgoing.read()

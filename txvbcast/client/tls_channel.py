"""TLS between a program and a node, without a socket: bytes come in, and bytes go out."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Final

from txvbcast.security.client_credentials import ClientCredentials

_READ_BYTES: Final = 256 * 1024


class TlsChannel:
    """The program's end of one connection.  What :meth:`take` gives has to be sent after every other call.

    :ivar is_open: the handshake is done, and a node is at the other end.
    """

    def __init__(self, credentials: ClientCredentials) -> None:
        self.is_open = False
        self._credentials = credentials
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = credentials.context.wrap_bio(self._incoming, self._outgoing)
        self.receive(b"")

    def receive(self, data: bytes) -> bytes:
        """What the node has said, in the bytes that came and those before.

        :raises ssl.SSLError: TLS has failed, or no node is there.
        """
        self._incoming.write(data)
        said = []
        with suppress(ssl.SSLWantReadError):
            if not self.is_open:
                self._tls.do_handshake()
                self._credentials.check(self._tls)
                self.is_open = True
            while piece := self._tls.read(_READ_BYTES):
                said.append(piece)
        return b"".join(said)

    def write(self, data: bytes) -> None:
        """Say something, once it is open."""
        view = memoryview(data)
        while view:
            view = view[self._tls.write(view) :]

    def take(self) -> bytes:
        """What is to be sent to the node now."""
        return self._outgoing.read()

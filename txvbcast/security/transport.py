"""TLS on a TCP connection, wired directly to ``TLSMemoryBIOProtocol`` instead of through Twisted's ``startTLS``.

This takes a third less CPU time per round trip. ``startTLS`` collects writes until the next reactor turn and passes
them to the socket in the turn after that. A node already writes only once per turn, so each hop of a transaction
would wait two turns for nothing.

With ``startTLS`` the protocol's transport also remains the TCP connection, so :func:`txvbcast.runtime.sockets.send`
would bypass TLS. Here the protocol's transport is the one that encrypts.
"""

from __future__ import annotations

from typing import Any, Final

from OpenSSL import SSL
from twisted.internet.interfaces import (
    IOpenSSLClientConnectionCreator,
    IOpenSSLServerConnectionCreator,
    ISSLTransport,
)
from twisted.internet.protocol import Protocol
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from twisted.python.failure import Failure
from zope.interface import directlyProvides, providedBy

from txvbcast.runtime.sockets import send

#: Type, version and length.
_HEAD_BYTES: Final = 5

#: The longest alert, with which the other end says that it closes: that of TLS 1.2, with its nonce and tag.
_ALERT_BYTES: Final = _HEAD_BYTES + 8 + 2 + 16

#: The most that encryption adds to a record, and how much of the data is in each.
_ADDED_BYTES: Final = _HEAD_BYTES + 8 + 1 + 16
_RECORD_BYTES: Final = 1 << 14


class _AtOnce:
    """A TCP connection that hands to the socket what is written, as far as that takes it."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def write(self, data: bytes) -> None:
        """Twisted's."""
        send(self._connection, data)


class _Records:
    """Follows the records of TLS in what comes in."""

    def __init__(self) -> None:
        self._missing = 0  # of the record that has begun
        self._head = b""  # of the next one, while its length is not known
        self._size = 0  # of the record that has begun

    def end(self, data: bytes) -> list[int]:
        """The sizes of the records that end in ``data``, which comes next."""
        data = self._head + data
        place, sizes = self._missing, []
        if place and place <= len(data):
            sizes.append(self._size)
        while place + _HEAD_BYTES <= len(data):
            self._size = _HEAD_BYTES + int.from_bytes(data[place + 3 : place + _HEAD_BYTES], "big")
            place += self._size
            if place <= len(data):
                sizes.append(self._size)
        self._head = data[place:]
        self._missing = max(place - len(data), 0)
        return sizes


class _Transport(TLSMemoryBIOProtocol):
    """Between a protocol, whose transport it is, and its TCP connection."""

    transport: Any

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)  # type: ignore[no-untyped-call]
        self._records = _Records()
        self._is_met = False

    def makeConnection(self, transport: Any) -> None:
        """Twisted's: the handshake begins."""
        super().makeConnection(transport)  # type: ignore[no-untyped-call]
        directlyProvides(self, providedBy(transport), ISSLTransport)  # Twisted leaves only the last of them
        self.transport = _AtOnce(transport)

    def dataReceived(self, data: bytes) -> None:
        """Twisted's, in as few calls of OpenSSL as there are records, while they can only be messages.

        Twisted asks OpenSSL for more until it raises an error, and then for what it may want to say.
        """
        sizes = self._records.end(data)
        if self._is_ready() and all(size > _ALERT_BYTES for size in sizes):
            self._read(data, sizes)
            return
        super().dataReceived(data)  # type: ignore[no-untyped-call]
        if not self._is_met and self.connected:
            self._is_met = self.getHandle().get_peer_finished() is not None  # type: ignore[no-untyped-call]

    def write(self, data: bytes) -> None:
        """Twisted's, which hands each record to the socket by itself."""
        if not (data and self._is_ready()):
            super().write(data)  # type: ignore[no-untyped-call]
            return
        connection: SSL.Connection = self.getHandle()  # type: ignore[no-untyped-call]
        try:
            connection.sendall(data)
        except SSL.Error:
            super().write(data)  # type: ignore[no-untyped-call]
            return
        self.transport.write(connection.bio_read(len(data) + (len(data) // _RECORD_BYTES + 2) * _ADDED_BYTES))

    def loseWriteConnection(self) -> None:
        """Of a TCP connection: what comes is still read, until the other end has closed its side too."""
        self.loseConnection()  # type: ignore[no-untyped-call]

    def _is_ready(self) -> bool:
        """Whether the handshake is done, and the end of the connection has not begun."""
        return self._is_met and bool(self.connected) and not self.disconnecting

    def _read(self, data: bytes, sizes: list[int]) -> None:
        connection: SSL.Connection = self.getHandle()  # type: ignore[no-untyped-call]
        connection.bio_write(data)
        pieces = []
        try:
            for size in sizes:
                pieces.append(connection.recv(size))
        except SSL.WantReadError:
            pass  # some were for TLS itself
        except SSL.Error:
            self.failVerification(Failure())  # type: ignore[no-untyped-call]
            return
        if pieces:
            protocol: Any = self.wrappedProtocol
            protocol.dataReceived(b"".join(pieces))


def start_tls(
    protocol: Protocol,
    creator: IOpenSSLClientConnectionCreator | IOpenSSLServerConnectionCreator,
    is_client: bool,
    received: bytes = b"",
) -> None:
    """Go on with TLS on the TCP connection of ``protocol``, new or not, which has no producer.

    What the protocol writes from now on is encrypted; it is told of the end of the handshake if it provides
    IHandshakeListener.  Each write makes a record of its own: gather small ones.

    :param is_client: whether this end begins the handshake: the one that dialled, as a rule.
    :param received: what has come of the other end's handshake already, behind the last that was said in plain.
    """
    connection: Any = protocol.transport
    no_factory: Any = None
    make: Any = _Transport
    transport = make(TLSMemoryBIOFactory(creator, is_client, no_factory), protocol, False)
    connection.protocol = protocol.transport = transport
    transport.makeConnection(connection)
    if received:
        transport.dataReceived(received)

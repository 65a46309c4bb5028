"""TLS on a TCP connection, wired directly to ``TLSMemoryBIOProtocol`` instead of through Twisted's ``startTLS``.

This takes a third less CPU time per round trip. ``startTLS`` collects writes until the next reactor turn and passes
them to the socket in the turn after that. A node already writes only once per turn, so each hop of a transaction
would wait two turns for nothing.

With ``startTLS`` the protocol's transport also remains the TCP connection, so :func:`txvbcast.runtime.sockets.send`
would bypass TLS. Here the protocol's transport is the one that encrypts.
"""

from collections.abc import Callable
from typing import Any, Final, override

from OpenSSL import SSL
from twisted.internet.interfaces import (
    IOpenSSLClientConnectionCreator,
    IOpenSSLServerConnectionCreator,
    ISSLTransport,
)
from twisted.internet.protocol import Protocol, connectionDone
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from twisted.python.failure import Failure
from zope.interface import directlyProvides, providedBy

from txvbcast.runtime.sockets import ImmediateWriter

#: The size of a TLS record header: type, version and length.
_HEADER_BYTES: Final = 5

#: The size of the largest TLS alert record, such as close_notify. It occurs in TLS 1.2, which adds an explicit nonce
#: and a tag.
_ALERT_BYTES: Final = _HEADER_BYTES + 8 + 2 + 16

#: The maximum overhead of one record, and the maximum amount of plaintext in one record.
_ADDED_BYTES: Final = _HEADER_BYTES + 8 + 1 + 16
_RECORD_BYTES: Final = 1 << 14


class _RecordTracker:
    """Tracks TLS record boundaries in the incoming byte stream."""

    def __init__(self) -> None:
        self._missing = 0  # bytes still missing from the current record
        self._header = b""  # the partial header of the next record
        self._size = 0  # the total size of the current record

    def end(self, data: bytes) -> list[int]:
        """Process received data, and return the size of each TLS record that ends in it."""
        data = self._header + data
        offset, length = self._missing, len(data)
        sizes = [self._size] if 0 < offset <= length else []
        while offset + _HEADER_BYTES <= length:
            self._size = _HEADER_BYTES + (data[offset + 3] << 8 | data[offset + 4])
            offset += self._size
            if offset <= length:
                sizes.append(self._size)
        self._header = data[offset:]
        self._missing = offset - length if offset > length else 0
        return sizes


class _Transport(TLSMemoryBIOProtocol):
    """The TLS layer between an application protocol and its TCP connection.

    :ivar on_lost: called when the connection has closed.
    """

    transport: Any
    wrappedProtocol: Any

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)  # type: ignore[no-untyped-call]
        self._records = _RecordTracker()
        self._established: SSL.Connection | None = None  # set between the handshake and the loss of the connection
        self.on_lost: Callable[[], None] = lambda: None

    @override
    def makeConnection(self, transport: Any) -> None:
        """Attach to the TCP transport and start the handshake."""
        super().makeConnection(transport)  # type: ignore[no-untyped-call]
        directlyProvides(self, providedBy(transport), ISSLTransport)  # Twisted would provide only ISSLTransport
        self.transport = ImmediateWriter(transport)

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.on_lost()
        self._established = None
        super().connectionLost(reason)  # type: ignore[no-untyped-call]

    @override
    def dataReceived(self, data: bytes) -> None:
        """Decrypt received data with one OpenSSL call per TLS record.

        This is faster than Twisted's implementation, which reads until OpenSSL raises an error and then polls it for
        pending output. Twisted's implementation is still used during the handshake, and whenever a record is small
        enough to be a TLS alert.
        """
        connection, sizes = self._established, self._records.end(data)
        if connection is None or self.disconnecting or (sizes and min(sizes) <= _ALERT_BYTES):
            super().dataReceived(data)  # type: ignore[no-untyped-call]
            if connection is None and self.connected:
                handle = self.getHandle()  # type: ignore[no-untyped-call]
                self._established = None if handle.get_peer_finished() is None else handle
            return
        connection.bio_write(data)
        chunks = []
        try:
            for size in sizes:
                chunks.append(connection.recv(size))
        except SSL.WantReadError:
            pass  # some records carried TLS messages instead of application data
        except SSL.Error:
            self.failVerification(Failure())  # type: ignore[no-untyped-call]
            return
        if chunks:
            self.wrappedProtocol.dataReceived(b"".join(chunks))

    @override
    def write(self, data: bytes) -> None:
        """Encrypt ``data`` and send all its records in one write. Twisted's implementation writes them one by one."""
        connection = self._established
        if connection is None or self.disconnecting or not data:
            super().write(data)  # type: ignore[no-untyped-call]
            return
        try:
            sent = connection.send(data)  # one record, which is usually enough
            if sent < len(data):
                connection.sendall(memoryview(data)[sent:])
        except SSL.Error:
            super().write(data)  # type: ignore[no-untyped-call]
            return
        self.transport.write(connection.bio_read(len(data) + (len(data) // _RECORD_BYTES + 2) * _ADDED_BYTES))

    def loseWriteConnection(self) -> None:
        """Emulate a TCP half-close: send close_notify, and keep reading until the other end also closes."""
        self.loseConnection()  # type: ignore[no-untyped-call]


def start_tls(
    protocol: Protocol,
    creator: IOpenSSLClientConnectionCreator | IOpenSSLServerConnectionCreator,
    is_client: bool,
    received: bytes = b"",
) -> None:
    """Start TLS on the TCP connection of ``protocol``.

    The connection may already have carried plaintext, but must not have a registered producer.

    Everything that the protocol writes from now on is encrypted. If it provides IHandshakeListener, it is notified when
    the handshake completes. Each write produces its own record, so combine small writes.

    :param is_client: whether this end starts the handshake. This is usually the end that dialled.
    :param received: handshake bytes that have already been read, following the last plaintext message.
    """
    connection: Any = protocol.transport
    no_factory: Any = None
    make: Any = _Transport
    transport = make(TLSMemoryBIOFactory(creator, is_client, no_factory), protocol, False)
    connection.protocol = protocol.transport = transport
    transport.makeConnection(connection)
    if received:
        transport.dataReceived(received)

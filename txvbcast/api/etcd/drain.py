"""Track the etcd API port's connections, so that :mod:`txvbcast.node.absence.drain` can drain and hold them off."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any

from cryptography.hazmat.primitives.hashes import SHA256
from twisted.internet.interfaces import ISSLTransport

from txvbcast.api.http2.connection import Http2Connection


def fingerprint(transport: Any) -> int:
    """Return a number that identifies a client by its IP address and its certificate, equally on every node."""
    host = transport.getPeer().host.removeprefix("::ffff:")  # an IPv4 address on an IPv6 socket
    certificate: Any = transport.getPeerCertificate() if ISSLTransport.providedBy(transport) else None
    digest = b"" if certificate is None else certificate.to_cryptography().fingerprint(SHA256())
    return int.from_bytes(sha256(host.encode() + digest).digest()[:8]) >> 1


class Connections:
    """The port's HTTP/2 connections. Implements :class:`txvbcast.node.absence.drain.DrainablePort`.

    HTTP/1.1 connections are never drained or held off, because their clients use one endpoint at a time.
    """

    def __init__(self) -> None:
        self.on_closed: Callable[[], None] = lambda: None
        self._fingerprints: dict[Http2Connection, int] = {}
        self._must_leave: Callable[[int], bool] | None = None

    @property
    def is_leaving(self) -> bool:
        """Whether the node wants its clients to use other nodes."""
        return self._must_leave is not None

    @property
    def is_draining(self) -> bool:
        """Whether a client that was asked to leave is still connected."""
        return any(connection.is_draining for connection in self._fingerprints)

    def add(self, connection: Http2Connection, client: int) -> None:
        """Register a connection that has not sent anything yet, and hold it off if its client has to stay away."""
        self._fingerprints[connection] = client
        if self._must_leave is not None and self._must_leave(client):
            connection.hold()

    def remove(self, connection: Http2Connection) -> None:
        """Unregister a connection that has closed."""
        del self._fingerprints[connection]
        self.on_closed()

    def clients(self) -> set[int]:
        """Return the fingerprints of the clients that are served or held off."""
        return {client for connection, client in self._fingerprints.items() if not connection.is_draining}

    def drain(self, must_leave: Callable[[int], bool]) -> None:
        """Drain and hold off the clients whose fingerprint satisfies ``must_leave``, and serve all others."""
        self._must_leave = must_leave
        for connection, client in tuple(self._fingerprints.items()):
            if must_leave(client):
                connection.drain()
            else:
                connection.release()

    def resume(self) -> None:
        """Serve all clients again."""
        self._must_leave = None
        for connection in tuple(self._fingerprints):
            connection.release()

"""Blocking HTTP connections to a node, with the small segments of :mod:`txvbcast.runtime.segments`."""

import http.client
import socket
import ssl
from contextlib import ExitStack
from typing import Any

from txvbcast.runtime.segments import limit_segments


def connect_socket(family: int, address: Any, timeout_s: float | None) -> socket.socket:
    """Open a TCP connection to a resolved address.

    :raises OSError: if that fails.
    """
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(socket.socket(family))
        connection.settimeout(timeout_s)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        limit_segments(connection)
        connection.connect(address)
        on_failure.pop_all()
    return connection


class NodeHttpConnection(http.client.HTTPConnection):
    """A plaintext connection. It needs an explicit ``timeout``."""

    def connect(self) -> None:
        """Connect to the first of the host's addresses that accepts, or raise the error of the last one."""
        failure = OSError(f"{self.host} has no address")
        for family, *_, address in socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM):
            try:
                self.sock = connect_socket(family, address, self.timeout)
                return
            except OSError as error:
                failure = error
        raise failure


class NodeHttpsConnection(http.client.HTTPSConnection, NodeHttpConnection):
    """A TLS connection, which wraps the socket that :class:`NodeHttpConnection` opens."""

    def putrequest(self, method: str, url: str, skip_host: bool = False, skip_accept_encoding: bool = False) -> None:
        if isinstance(self.sock, ssl.SSLSocket):
            # Python leaves a failed socket's error in the thread's OpenSSL queue, and would raise it for this
            # connection. It has no function that clears the queue, but does so for each new connection.
            self.sock.context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO())
        super().putrequest(method, url, skip_host, skip_accept_encoding)

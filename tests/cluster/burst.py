"""A burst of TLS clients that connect at the same moment and send one request each."""

import selectors
import socket
import ssl
from contextlib import ExitStack, suppress

TIMEOUT_S = 60


class _Client:
    """A TLS client whose first handshake message is prepared in advance, so that the burst is short."""

    def __init__(self, context: ssl.SSLContext, request: bytes) -> None:
        self._incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self.outgoing)
        self._request = request
        self.receive(b"")

    def receive(self, data: bytes) -> bytes:
        """Continue the handshake, send the request after it, and return the response so far."""
        self._incoming.write(data)
        with suppress(ssl.SSLWantReadError):
            if self._request:
                self._tls.write(self._request)
                self._request = b""
            return self._tls.read()
        return b""


def burst(address: tuple[str, int], context: ssl.SSLContext, request: bytes, clients: int) -> list[bytes]:
    """Return the first bytes of each response that arrives. All clients stay connected until the end."""
    responses = []
    with ExitStack() as held, selectors.DefaultSelector() as selector:
        for client in [_Client(context, request) for _ in range(clients)]:
            connection = held.enter_context(socket.create_connection(address, TIMEOUT_S))
            connection.sendall(client.outgoing.read())
            selector.register(connection, selectors.EVENT_READ, (connection, client))
        while selector.get_map() and (ready := selector.select(TIMEOUT_S)):
            for connection, client in [key.data for key, _ in ready]:
                with suppress(ConnectionError):
                    data = connection.recv(65536)
                    if response := client.receive(data):
                        responses.append(response)
                    elif data:
                        connection.sendall(client.outgoing.read())
                        continue
                selector.unregister(connection)
    return responses

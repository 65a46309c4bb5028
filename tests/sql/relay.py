"""A relay between a manager and its server's Unix socket, which loses connections at chosen moments."""

import contextlib
import select
import socket
import tempfile
import threading
from pathlib import Path

from tests.sql.servers import Database


class Relay:
    """Forwards connections to a database, whose address through the relay is ``url``.

    :ivar lose_commit: ``request`` or ``response``, to close the connection when that part of the next COMMIT arrives.
    :ivar requests: the number of writes that it has forwarded to the server.
    """

    def __init__(self, database: Database, *, over_tcp: bool = False) -> None:
        self.lose_commit = ""
        self.requests = 0
        self._target = database.server.socket_path
        self._directory = tempfile.TemporaryDirectory(dir="/tmp")
        self.url = database.url.replace(str(self._target.parent), self._directory.name)
        self._listener = socket.socket(socket.AF_INET if over_tcp else socket.AF_UNIX)
        self._listener.bind(("127.0.0.1", 0) if over_tcp else str(Path(self._directory.name, self._target.name)))
        if over_tcp:
            self.url = database.url.partition("?")[0].replace("@", f"@127.0.0.1:{self._listener.getsockname()[1]}")
        self._listener.listen()
        self._sockets = [self._listener]
        self._silenced: set[socket.socket] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def vanish(self) -> None:
        """Stop forwarding on the existing connections without closing them, as if the client's machine was reset."""
        self._silenced.update(self._sockets)

    def close(self) -> None:
        for each in self._sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()
        self._directory.cleanup()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, server = self._listener.accept()[0], socket.socket(socket.AF_UNIX)
                self._sockets += client, server
                server.connect(str(self._target))
                threading.Thread(target=self._forward, args=(client, server), daemon=True).start()

    def _forward(self, client: socket.socket, server: socket.socket) -> None:
        with contextlib.suppress(OSError, ValueError):
            while True:
                source = select.select([client, server], [], [])[0][0]
                data = source.recv(1 << 16)
                if client in self._silenced:
                    return
                if not data:
                    break
                if (
                    source is client
                    and self.lose_commit
                    and data.rstrip(b"\0").endswith(b"COMMIT")
                    and b"lock" not in data
                ):
                    lost, self.lose_commit = self.lose_commit, ""
                    if lost == "response":
                        server.sendall(data)
                        server.recv(1 << 16)
                    break
                self.requests += source is client
                (server if source is client else client).sendall(data)
        client.close()
        server.close()

"""The node's side of the proof that a client of the local socket can read the node's files.

The node draws a secret for each socket that it opens, and keeps it in two places:

- An open file in memory. Linux lets a process open it through ``/proc`` only if it can open the node's other files in
  the same way. This touches no disk, so it works while the data disk is full, frozen or hung.
- A file in the data directory, for a client that may not look into the node's process.
"""

import ctypes
import hmac
import io
import os
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, override

from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.api.listeners.local_socket import PROOF_END, PROOF_START, SECRET_BYTES, SECRET_NAME, secret_label
from txvbcast.api.listeners.tls_sniffer import HANDSHAKE, NO_TLS
from txvbcast.security.access import AuthContext

log = Logger()

_MFD_CLOEXEC: Final = 1
_LINE_BYTES_MAX: Final = len(PROOF_START) + SECRET_BYTES + len(PROOF_END)


class LocalSecret:
    """The secret of one local socket. It is valid only while the node holds the socket's name.

    :param name: the socket's name.
    :raises OSError: if the file in memory cannot be created.
    :ivar directory: the directory that has a copy, or None.
    """

    def __init__(self, name: str) -> None:
        self.directory: Path | None = None
        self._secret = secrets.token_hex(SECRET_BYTES // 2).encode()
        self._content = secret_label(name) + self._secret
        # Portable builds of Python lack os.memfd_create.
        descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(SECRET_NAME.encode(), _MFD_CLOEXEC)
        if descriptor < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        self._file = io.FileIO(descriptor, "w")
        os.fchmod(descriptor, 0o600)
        self._file.write(self._content)

    def copy_to(self, directory: Path) -> None:
        """Write the secret to a private file in ``directory``. A failure is only logged."""
        path = directory / SECRET_NAME
        try:
            path.unlink(missing_ok=True)
            with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                file.write(self._content)
        except OSError as error:
            message = "cannot write {path} ({reason}); local commands that cannot inspect this process need credentials"
            log.warn(message, path=str(path), reason=error.strerror)
        else:
            self.directory = directory.absolute()

    def matches(self, presented: bytes) -> bool:
        """Return whether ``presented`` is the secret, and the secret is still valid."""
        return not self._file.closed and hmac.compare_digest(presented, self._secret)

    def revoke(self) -> None:
        """Invalidate the secret, because another process can now take the socket's name and be sent it."""
        self._file.close()


class LocalListener(Factory):
    """Serves HTTP on the local socket, after the optional first line with the secret.

    :param site: the HTTP API.  Each of its protocols has a method ``set_auth``.
    :param auth: returns the identity of a client, given its transport and whether it has presented the secret.
    :ivar secret: the socket's secret, which must be set before listening.
    """

    noisy = False
    secret: LocalSecret

    def __init__(self, site: Any, auth: Callable[[Any, bool], AuthContext]) -> None:
        self.auth = auth
        self._site = site

    @override
    def logPrefix(self) -> str:
        """Return the site's log prefix."""
        name: str = self._site.logPrefix()
        return name

    @override
    def startFactory(self) -> None:
        self._site.doStart()

    @override
    def stopFactory(self) -> None:
        self.secret.revoke()
        self._site.doStop()

    @override
    def buildProtocol(self, addr: IAddress | None) -> Protocol | None:
        http = self._site.buildProtocol(addr)
        return None if http is None else _ProofReader(self, http)


class _ProofReader(Protocol):
    """A connection before its first request. HTTP is already connected, so that its limits and timeouts apply."""

    transport: Any

    def __init__(self, listener: LocalListener, http: Any) -> None:
        self._listener = listener
        self._http = http
        self._received = b""

    @override
    def connectionMade(self) -> None:
        self._http.makeConnection(self.transport)

    @override
    def dataReceived(self, data: bytes) -> None:
        self._received = data = self._received + data
        if data[0] == HANDSHAKE:
            self._respond(NO_TLS)
        elif not data.startswith(PROOF_START):
            self._serve(data, is_proven=False)
        elif PROOF_END in data or len(data) >= _LINE_BYTES_MAX:
            secret = self._listener.secret
            presented, _, rest = data.removeprefix(PROOF_START).partition(PROOF_END)
            if presented:
                self._serve(rest, secret.matches(presented))
            else:
                self._respond(PROOF_START + os.fsencode(secret.directory or ""))

    def _respond(self, response: bytes) -> None:
        self.transport.write(response)
        self.transport.loseConnection()

    def _serve(self, data: bytes, is_proven: bool) -> None:
        self.transport.protocol = self._http
        self._http.set_auth(self._listener.auth(self.transport, is_proven))
        if data:
            self._http.dataReceived(data)

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._http.connectionLost(reason)

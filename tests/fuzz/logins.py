"""Fuzz target for HTTP authentication: arbitrarily split requests from a client without a certificate.

An input is the plaintext inside the TLS connection. No input has a valid token or password, so every request that
reaches a route must be anonymous.
"""

import base64
import re
import zlib
from hashlib import sha256
from random import Random
from typing import Any, Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from twisted.internet.address import IPv4Address
from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.logger import LogEvent, formatEvent, globalLogPublisher
from twisted.web.resource import Resource

from tests import fuzz
from tests.fuzz import frames
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import check_loggable, cut
from txvbcast.api.http.site import ApiSite
from txvbcast.api.listeners.authentication import PAUSE_S, Authenticator
from txvbcast.security.access import NOBODY, AuthContext, Credential, CredentialKind
from txvbcast.security.passwords import Passwords
from txvbcast.security.signed_sessions import Claims
from txvbcast.security.users import User, Users
from txvbcast.wire.users import KEY_ID_BYTES, SESSION_ID_BYTES, AddSessionKey

#: The node's host name. Requests for other hosts are rejected.
HOST: Final = "node.example"

_STATUS: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3}) ")
_FIELD: Final = re.compile(rb"(?i)(authorization: *(?:basic|bearer) +)([^\r\n]*)")
_PASSWORD_HASH: Final = b"the hash of a password"
_SESSION_KEY: Final = AddSessionKey(
    2, Ed25519PrivateKey.from_private_bytes(bytes(32)).public_key().public_bytes_raw(), bytes(KEY_ID_BYTES)
)


def forged_session(user: str, until_s: int) -> str:
    """Return a session token of which only the signature is wrong."""
    password = sha256(_PASSWORD_HASH).digest()[:16]
    credential = Credential(CredentialKind.SESSION, bytes(SESSION_ID_BYTES), 0, password, 1)
    claims = Claims(user, credential, False, until_s, _SESSION_KEY.node_id, _SESSION_KEY.public_key[:KEY_ID_BYTES])
    return base64.urlsafe_b64encode(bytes(64) + msgspec.msgpack.encode(claims)).decode()


class _Transport(frames.Transport):
    """An in-memory TCP transport with the methods that an HTTP server uses."""

    def unregisterProducer(self) -> None:
        self.producer = None


class _RecordingResource(Resource):
    """A resource that records the caller of each request."""

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.callers: list[AuthContext] = []

    def render(self, request: Any) -> bytes:
        self.callers.append(request.auth)
        return b"{}"


class Port:
    """The HTTP API of a TLS-only node, without the TLS layer."""

    def __init__(self) -> None:
        self.clock: Any = Clock()
        self.resource = _RecordingResource()
        self.logged: list[str] = []
        users = Users(Passwords(lambda work, *args: succeed(False), self.clock.seconds), self.clock.seconds)
        users.put("eve", User(("admin",), _PASSWORD_HASH))
        users.withdrawals.session_keys[_SESSION_KEY.node_id] = (_SESSION_KEY,)
        self.site: Any = ApiSite(self.resource, 4096, 10, self.clock)
        self.site.by_authorization = Authenticator(users, self.clock).by_header
        self.site.is_own_name = lambda host: host == HOST

    def respond(self, chunks: list[bytes]) -> bytes:
        """Send ``chunks`` on a new connection, check that closing it leaves no timer, and return the response."""
        transport = _Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        channel = self.site.buildProtocol(None)
        channel.makeConnection(transport)
        channel.set_auth(NOBODY)
        observer: Any = self._on_log
        globalLogPublisher.addObserver(observer)
        for chunk in chunks:
            if not transport.disconnecting:
                channel.dataReceived(chunk)
                self.clock.advance(0)
        channel.connectionLost(frames.GONE)
        globalLogPublisher.removeObserver(observer)
        self.clock.advance(PAUSE_S)
        assert not self.clock.getDelayedCalls()
        value: bytes = transport.value()
        return value

    def _on_log(self, event: LogEvent) -> None:
        self.logged.append(formatEvent(event))


_port: Final = Port()


def check(data: bytes) -> None:
    """Check that no caller is authenticated, and that all responses are HTTP without a server error."""
    response = _port.respond([chunk for chunk in cut(data, zlib.crc32(data)) if chunk])
    callers, _port.resource.callers = _port.resource.callers, []
    assert all(auth == NOBODY for auth in callers), callers
    logged, _port.logged = _port.logged, []
    for line in logged:
        check_loggable(line)
    statuses = _STATUS.findall(response)
    assert bool(statuses) == bool(response), response[:100]
    assert not any(status.startswith(b"5") for status in statuses), response[:1000]
    fuzz.reached((len(callers), *statuses))


def request(login: str, *fields: str) -> bytes:
    """Return a request with ``login`` as its Authorization header."""
    lines = ("GET /v1/status HTTP/1.1", f"Host: {HOST}", f"Authorization: {login}", *fields)
    return "".join(f"{line}\r\n" for line in (*lines, "")).encode()


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate a request, usually by changing its credentials while keeping their encoding valid."""
    rng, found = Random(seed), _FIELD.search(data)
    if found is None or rng.random() < 0.2:
        return blind(data, bytes_max)
    begin, credentials = found.groups()
    try:
        other = base64.urlsafe_b64encode(blind(base64.urlsafe_b64decode(credentials), bytes_max // 2))
    except ValueError:
        other = blind(credentials, bytes_max // 2)
    return (data[: found.start()] + begin + other + data[found.end() :])[:bytes_max]

"""What somebody says over HTTP, behind the handshake, who has shown no certificate: requests, cut anyhow.

An input is what he writes inside TLS.  None has a token or a password that is right, so whoever gets to a route is
nobody there.
"""

from __future__ import annotations

import base64
import re
import zlib
from random import Random
from typing import Any, Final

from twisted.internet.address import IPv4Address
from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.logger import LogEvent, formatEvent, globalLogPublisher
from twisted.web.resource import Resource

from tests import fuzz
from tests.fuzz import frames
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import check_words, cut
from txvbcast.api.http.site import ApiSite
from txvbcast.api.listeners.authentication import PAUSE_S, Authenticator
from txvbcast.security.access import NOBODY, AuthContext
from txvbcast.security.passwords import Passwords
from txvbcast.security.users import User, Users

#: By which name the node is known; the others it refuses.
HOST: Final = "node.example"

_STATUS: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3}) ")
_FIELD: Final = re.compile(rb"(?i)(authorization: *(?:basic|bearer) +)([^\r\n]*)")


class _Transport(frames.Transport):
    """TCP's, as far as a server uses it."""

    def unregisterProducer(self) -> None:
        self.producer = None


class _Hall(Resource):
    """Notes who gets so far."""

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.visitors: list[AuthContext] = []

    def render(self, request: Any) -> bytes:
        self.visitors.append(request.auth)
        return b"{}"


class _Port:
    """The HTTP interface of a closed node, as it is inside TLS."""

    def __init__(self) -> None:
        self.clock: Any = Clock()
        self.hall = _Hall()
        self.logged: list[str] = []
        users = Users(Passwords(lambda work, *args: succeed(False), self.clock.seconds), self.clock.seconds)
        users.put("eve", User(("admin",), b"the hash of a password"))
        self.site: Any = ApiSite(self.hall, 4096, 10, self.clock)
        self.site.by_authorization = Authenticator(users, self.clock).by_header
        self.site.is_own_name = lambda host: host == HOST

    def said(self, pieces: list[bytes]) -> bytes:
        """What whoever writes that is answered; nothing stays of him."""
        transport = _Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        channel = self.site.buildProtocol(None)
        channel.makeConnection(transport)
        channel.set_auth(NOBODY)
        observer: Any = self._on_log
        globalLogPublisher.addObserver(observer)
        for piece in pieces:
            if not transport.disconnecting:
                channel.dataReceived(piece)
                self.clock.advance(0)
        channel.connectionLost(frames.GONE)
        globalLogPublisher.removeObserver(observer)
        self.clock.advance(PAUSE_S)
        assert not self.clock.getDelayedCalls()
        value: bytes = transport.value()
        return value

    def _on_log(self, event: LogEvent) -> None:
        self.logged.append(formatEvent(event))


_port: Final = _Port()


def check(data: bytes) -> None:
    """Nobody is taken for anybody, and each is answered as HTTP has it."""
    said = _port.said([piece for piece in cut(data, zlib.crc32(data)) if piece])
    visitors, _port.hall.visitors = _port.hall.visitors, []
    assert all(auth == NOBODY for auth in visitors), visitors
    logged, _port.logged = _port.logged, []
    for line in logged:
        check_words(line)
    statuses = _STATUS.findall(said)
    assert bool(statuses) == bool(said), said[:100]
    assert not any(status.startswith(b"5") for status in statuses), said[:1000]
    fuzz.reached((len(visitors), *statuses))


def request(login: str, *fields: str) -> bytes:
    """One that names somebody."""
    lines = ("GET /v1/status HTTP/1.1", f"Host: {HOST}", f"Authorization: {login}", *fields)
    return "".join(f"{line}\r\n" for line in (*lines, "")).encode()


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Another request: mostly one that names somebody else, in a form that is read."""
    chance, found = Random(seed), _FIELD.search(data)
    if found is None or chance.random() < 0.2:
        return blind(data, bytes_max)
    begin, said = found.groups()
    try:
        other = base64.urlsafe_b64encode(blind(base64.urlsafe_b64decode(said), bytes_max // 2))
    except ValueError:
        other = blind(said, bytes_max // 2)
    return (data[: found.start()] + begin + other + data[found.end() :])[:bytes_max]

"""Recognize an etcd client across nodes, and decide whether it would use another node if it were drained.

A client's connection to another member does not prove that. A client with one gRPC channel for all endpoints avoids a
connection that is not ready, but one with a channel per endpoint has chosen the endpoint before it connects. Some gRPC
libraries reveal the difference, because all calls of a channel have the same ``:authority``.

``docs/protocol/absences.md`` specifies the fingerprints, which members exchange.
"""

from __future__ import annotations

import enum
import os
import socket
from collections.abc import Callable, Iterable
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import attrs
from cryptography.hazmat.primitives.hashes import SHA256
from twisted.internet.interfaces import ISSLTransport

#: Returns whether another member has reported a fingerprint.
IsReported = Callable[[int], bool]


class Library(enum.Enum):
    """How the etcd clients that are built on a gRPC library use their endpoints."""

    UNKNOWN = enum.auto()
    BALANCING = enum.auto()  # one channel for all, although the authority may differ between them
    EITHER = enum.auto()
    PER_ENDPOINT = enum.auto()  # a channel for each, unless the authority shows otherwise


#: The libraries by the text that they add to ``user-agent``. ``grpc-c`` is the core of Python's, Ruby's and C++'s gRPC.
_LIBRARIES: Final = {
    "grpc-go/": Library.BALANCING,
    "grpc-java": Library.BALANCING,
    "grpc-c/": Library.EITHER,
    "grpc-node-js/": Library.PER_ENDPOINT,
    "tonic/": Library.PER_ENDPOINT,
}


def _number(data: bytes) -> int:
    return int.from_bytes(sha256(data).digest()[:8]) >> 1


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def loopback_scope(peer_hosts: Iterable[str]) -> bytes:
    """Return bytes that are equal on the nodes that share a loopback interface, and differ between all others.

    :param peer_hosts: the hosts at which the members reach each other.
    """
    if all(map(_is_loopback, peer_hosts)):
        return b""
    try:
        return b"%s%d" % (Path("/proc/sys/kernel/random/boot_id").read_bytes(), os.stat("/proc/self/ns/net").st_ino)
    except OSError:
        return socket.gethostname().encode()


def fingerprint(transport: Any, scope: bytes = b"") -> int:
    """Return a number that identifies a client by its IP address and its certificate, equally on every node.

    :param scope: the result of :func:`loopback_scope`.
    """
    host = transport.getPeer().host.removeprefix("::ffff:")  # an IPv4 address on an IPv6 socket
    certificate: Any = transport.getPeerCertificate() if ISSLTransport.providedBy(transport) else None
    digest = b"" if certificate is None else certificate.to_cryptography().fingerprint(SHA256())
    return _number(host.encode() + digest + (scope if _is_loopback(host) else b""))


@attrs.frozen
class Client:
    """What is known about the client of a connection.

    :ivar origin: the :func:`fingerprint` of its address and certificate.
    :ivar fingerprints: those that this node reports for the connection.
    """

    origin: int
    library: Library = Library.UNKNOWN
    authority: str = ""
    fingerprints: tuple[int, ...] = attrs.field(init=False)

    @fingerprints.default
    def _fingerprints(self) -> tuple[int, ...]:
        match self.library:
            case Library.BALANCING:
                return self.origin, self._derive("balancing")
            case Library.EITHER:
                return self.origin, self._derive("channels"), self._channel
            case Library.PER_ENDPOINT:
                return (self._channel,)
        return (self.origin,)

    @property
    def _channel(self) -> int:
        return self._derive(f"channel {self.authority}")

    def _derive(self, text: str) -> int:
        return _number(self.origin.to_bytes(8) + text.encode("latin-1"))

    def identified(self, user_agent: str, authority: str) -> Client:
        """Return the client as the headers of its first request describe it."""
        library = next((library for text, library in _LIBRARIES.items() if text in user_agent), Library.UNKNOWN)
        return Client(self.origin, library, authority)

    def can_move(self, is_reported: IsReported) -> bool:
        """Return whether the client would send this connection's calls to another member."""
        match self.library:
            case Library.PER_ENDPOINT:
                return is_reported(self._channel)
            case Library.EITHER if is_reported(self._derive("channels")):
                return is_reported(self._channel)
        return is_reported(self.origin)

    def can_wait(self, is_reported: IsReported) -> bool:
        """Return whether a client that can move is known to send no call to a connection that is held off."""
        return self.library is not Library.UNKNOWN or is_reported(self._derive("balancing"))

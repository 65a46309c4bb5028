"""The Unix socket through which local commands reach a node's HTTP API.

The socket's name is derived from ``listen.http``.  It is an abstract socket (see unix(7)), which only Linux has: there
is no file, it disappears with its process, and each network namespace has its own.

Any process can bind the name before the node does, so commands also check the server's user ID. They find a
machine's nodes by listing these names.

A container on the host's network can reach the socket, and may run as root. So a client also proves that it can read
the node's files: before its first request, it sends the node's secret between PROOF_START and PROOF_END. If it sends
nothing between them, the node responds with PROOF_START and the directory of the secret's file, and disconnects.

The name is ``vbcast-http-PORT``, or ``vbcast-http-ADDRESS:PORT`` if ``listen.http`` is a loopback address.
"""

import ipaddress
import os
import socket
import struct
import sys
from typing import Final

#: Whether the platform supports abstract sockets.
IS_SUPPORTED: Final = sys.platform == "linux"

_PREFIX: Final = "\0vbcast-http-"

#: ``struct ucred``: process, user and group ID.
_CREDENTIALS: Final = struct.Struct("iII")

#: The overflow UID, which the kernel reports for users that are not mapped in this namespace.
UNKNOWN_UID: Final = 65534

#: The name of the secret's file, both in the node's memory and in its data directory.
SECRET_NAME: Final = "local-secret"
SECRET_BYTES: Final = 64

#: The delimiters of a proof. No HTTP request begins with such a line.
PROOF_START: Final = b"?"
PROOF_END: Final = b"\r\n"


def socket_name(host: str, port: int) -> str:
    """Return the socket name of a node whose ``listen.http`` is ``host`` and ``port``.

    The name includes the host only for loopback addresses, because several nodes on one machine may use the same port
    on different loopback addresses.
    """
    loopback = loopback_of(host)
    if not loopback:
        return f"{_PREFIX}{port}"
    return f"{_PREFIX}[{loopback}]:{port}" if ":" in loopback else f"{_PREFIX}{loopback}:{port}"


def secret_label(name: str) -> bytes:
    """Return the first line of a secret's file, which identifies the socket ``name`` of this network namespace."""
    return f"@{name[1:]} {os.readlink('/proc/self/ns/net')}\n".encode()


def pid_of(connection: socket.socket) -> int:
    """Return the ID of the process at the other end of a Unix socket, or 0 if this PID namespace lacks it."""
    return _peer(connection)[0]


def uid_of(connection: socket.socket) -> int:
    """Return the user ID of the process at the other end of a Unix socket."""
    return _peer(connection)[1]


def _peer(connection: socket.socket) -> tuple[int, ...]:
    return _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))


def is_own(uid: int) -> bool:
    """Return whether ``uid`` is root or this process's own user."""
    return uid == 0 or uid == os.geteuid() != UNKNOWN_UID


def loopback_of(host: str) -> str:
    """Return the canonical form of a loopback address, or an empty string for any other host."""
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
    except ValueError:
        return ""
    return str(address) if address.is_loopback else ""

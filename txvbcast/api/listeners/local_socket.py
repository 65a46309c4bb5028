"""The Unix socket through which local commands reach a node's HTTP API, authenticated by peer credentials.

The socket's name is derived from ``listen.http``.  It is an abstract socket (see unix(7)), which only Linux has: there
is no file, it disappears with its process, and each network namespace has its own.

Any process can bind the name before the node does, so commands also check the server's user ID.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
import sys
from typing import Final

from txvbcast.config import Address

#: Whether the platform supports abstract sockets.
IS_SUPPORTED: Final = sys.platform == "linux"

_PREFIX: Final = "\0vbcast-http-"

#: ``struct ucred``: process, user and group ID.
_CREDENTIALS: Final = struct.Struct("iII")

#: The overflow UID, which the kernel reports for users that are not mapped in this namespace.
_UNKNOWN_UID: Final = 65534

#: The UID ranges of system accounts: the static ones, and systemd's dynamic users.
_SYSTEM_UIDS: Final = (range(1, 1000), range(61184, 65520))


def name_of(listen: Address) -> str:
    """Return the socket name of a node whose ``listen.http`` is ``listen``.

    The name includes the host only for loopback addresses, because several nodes on one machine may use the same port
    on different loopback addresses.
    """
    host = _loopback(listen.host)
    return f"{_PREFIX}{Address(host, listen.port) if host else listen.port}"


def uid_of(connection: socket.socket) -> int:
    """Return the user ID of the process at the other end of a Unix socket."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(credentials)
    return int(uid)


def is_own(uid: int) -> bool:
    """Return whether ``uid`` is root or this process's own user."""
    return uid == 0 or uid == os.geteuid() != _UNKNOWN_UID


def _may_serve(uid: int) -> bool:
    """Return whether a ``vbcast`` command may trust a local socket whose server runs as user ``uid``.

    Every user trusts root and their own user ID. Root also trusts system accounts, which run nodes as services, and the
    user who invoked sudo.
    """
    if is_own(uid):
        return True
    return os.geteuid() == 0 and (any(uid in uids for uids in _SYSTEM_UIDS) or str(uid) == os.environ.get("SUDO_UID"))


def dial(host: str, port: int, timeout_s: float) -> socket.socket | None:
    """Connect to the local socket of the node that serves HTTP at ``host`` and ``port``.

    :return: the connected socket, or None if ``host`` is not a loopback address or no trusted node is listening.
    """
    loopback = _loopback(host)
    if not loopback or not IS_SUPPORTED:
        return None
    for name in (f"{_PREFIX}{Address(loopback, port)}", f"{_PREFIX}{port}"):
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(timeout_s)
        try:
            connection.connect(name)
            if _may_serve(uid_of(connection)):
                return connection
        except OSError:
            pass  # nothing is listening under this name
        connection.close()
    return None


def _loopback(host: str) -> str:
    """Return the canonical form of a loopback address, or an empty string for any other host."""
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
    except ValueError:
        return ""
    return str(address) if address.is_loopback else ""

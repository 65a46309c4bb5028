"""The socket by which commands on a node's own machine reach its HTTP interface: the kernel says who is at each end.

Its name follows from ``listen.http``.  It is an abstract one (unix(7)): there is no file, it is gone with the process
that has it, and each network namespace has its own.  Only Linux has such names.

Anybody may take a name before the node does, so a command also looks who is there.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
import sys
from typing import Final

from txvbcast.config import Address

#: Whether there are such sockets here.
IS_THERE: Final = sys.platform == "linux"

_PREFIX: Final = "\0vbcast-http-"

#: Process, user and group.
_CREDENTIALS: Final = struct.Struct("iII")

#: As whom the kernel shows users that a namespace does not know.
_UNKNOWN_UID: Final = 65534

#: Accounts of the system's own programs: the fixed ones, and those that systemd makes while a program runs.
_SYSTEM_UIDS: Final = (range(1, 1000), range(61184, 65520))


def name_of(listen: Address) -> str:
    """What the socket of a node is called whose ``listen.http`` that is.

    Several nodes of a machine may have one port, at different addresses of its loopback.  Of others it has one.
    """
    host = _loopback(listen.host)
    return f"{_PREFIX}{Address(host, listen.port) if host else listen.port}"


def uid_of(connection: socket.socket) -> int:
    """The user at the other end: who has connected, or who listens."""
    shown = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(shown)
    return int(uid)


def is_own(uid: int) -> bool:
    """Whether that is root, or this process's own user."""
    return uid == 0 or uid == os.geteuid() != _UNKNOWN_UID


def _may_serve(uid: int) -> bool:
    """Whether a command believes a node that this user runs.

    For root these are also the accounts of the system, as which nodes run as services, and whoever has called sudo.
    """
    if is_own(uid):
        return True
    return os.geteuid() == 0 and (any(uid in uids for uids in _SYSTEM_UIDS) or str(uid) == os.environ.get("SUDO_UID"))


def dial(host: str, port: int, timeout_s: float) -> socket.socket | None:
    """A connection to the node of this machine that is reached at ``host`` and ``port``.

    :return: None: there is none that is to be believed, or ``host`` is not this machine's loopback.
    """
    place = _loopback(host)
    if not place or not IS_THERE:
        return None
    for name in (f"{_PREFIX}{Address(place, port)}", f"{_PREFIX}{port}"):
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(timeout_s)
        try:
            connection.connect(name)
            if _may_serve(uid_of(connection)):
                return connection
        except OSError:
            pass  # nobody listens there
        connection.close()
    return None


def _loopback(host: str) -> str:
    """An address of the loopback in its one form; empty: ``host`` is something else."""
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
    except ValueError:
        return ""
    return str(address) if address.is_loopback else ""

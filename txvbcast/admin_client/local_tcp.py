"""Open TCP connections that, if they stay on this machine, lead only to a listener of a trusted user."""

import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final, NamedTuple

from txvbcast.admin_client.local_trust import UntrustedListener, is_trusted
from txvbcast.runtime.http_connections import connect_socket

#: The state of a listening socket in ``/proc/net/tcp``.
_LISTEN: Final = "0A"


class Listener(NamedTuple):
    """A listening TCP socket in this network namespace."""

    host: IPv4Address | IPv6Address
    uid: int
    inode: int


def listeners(port: int) -> Iterator[Listener]:
    """Yield the sockets that listen on ``port``. On systems other than Linux, there are none."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError), open(table) as lines:
            next(lines, "")  # the headings
            for line in lines:
                _, local, _, state, _, _, _, uid, _, inode, *_ = line.split()
                if state != _LISTEN:
                    break  # the kernel lists all listeners first
                host, _, its_port = local.partition(":")
                if int(its_port, 16) == port:
                    words = (int(host[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(host), 8))
                    yield Listener(_unmapped(b"".join(words)), int(uid), int(inode))


def connect_verified(host: str, port: int, timeout_s: float) -> socket.socket:
    """Connect to the first address of ``host`` that is either on another machine or has a trusted listener.

    :raises UntrustedListener: if there is no such address, but another user listens on one.
    :raises OSError: if no connection can be made.
    """
    failures = []
    for family, *_, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        try:
            return _connect(family, address, timeout_s)
        except OSError as error:
            failures.append(error)
    raise max(failures, key=lambda error: isinstance(error, UntrustedListener))


def is_own_address(host: str) -> bool:
    """Return whether a host name or address leads to this machine."""
    with suppress(OSError, UnicodeError):
        found = socket.getaddrinfo(host, 1, type=socket.SOCK_STREAM)
        return any(_local_destination(family, address) for family, *_, address in found)
    return False


def _connect(family: int, address: Any, timeout_s: float) -> socket.socket:
    local = _local_destination(family, address)
    before = _serving(local, address[1]) if local else set()
    for listener in before:
        if not is_trusted(listener.uid):
            raise UntrustedListener(listener.uid)
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(connect_socket(family, address, timeout_s))
        # A listener that exists both before and after the handshake has kept the port from other users meanwhile.
        if local and not (before and before == _serving(local, address[1])):
            raise UntrustedListener(None)
        on_failure.pop_all()
    return connection


def _local_destination(family: int, address: Any) -> IPv4Address | IPv6Address | None:
    """Return this machine's IP address to which a socket address leads, or None if it leads to another machine.

    Connecting a UDP socket sends nothing, and only selects a route. A route is local if its destination can also be
    its source. IPv6 then selects that source by itself, but IPv4 may prefer the interface's primary address.
    """
    host = _unmapped(address[0])
    if host.version == 4:
        family, address = socket.AF_INET, (str(host), address[1])
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        if host.version == 4:
            probe.bind((str(host), 0))
        probe.connect(address)
        if probe.getsockname()[0] == probe.getpeername()[0]:
            return ip_address(probe.getpeername()[0])
    return host if host.is_loopback or host.is_unspecified else None


def _serving(host: IPv4Address | IPv6Address, port: int) -> set[Listener]:
    """Return the listeners that may accept a connection to ``host``. An IPv6 wildcard also accepts IPv4."""
    return {
        each
        for each in listeners(port)
        if each.host == host or each.host.is_unspecified and each.host.version >= host.version
    }


def _unmapped(host: str | bytes) -> IPv4Address | IPv6Address:
    address = ip_address(host)
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address

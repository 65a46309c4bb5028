"""Describe failed connections to peers in an operator's words."""

import errno
import os
import socket
from typing import Final

from twisted.internet import error as errors

from txvbcast.config import Address

#: The causes of a connection that is accepted, but brings no Hello.
SILENCE_CAUSES: Final = (
    "the peer may be paused, a proxy may be waiting for this node's first bytes, or the path's MTU may be too small"
)

_UNREACHABLE: Final = "the host is unreachable, or a firewall rejects the connection"


def cannot_connect(address: Address, error: BaseException | None) -> str:
    """Describe a failed attempt to connect to ``address``."""
    return f"cannot connect to {address}: {_cause(error)}"


def _cause(error: BaseException | None) -> str:
    match error:
        case errors.ConnectionRefusedError():
            return "connection refused (nothing listens there, or a firewall rejects the connection)"
        case errors.TimeoutError() | errors.TCPTimedOutError():
            return "timed out (the host is down or paused, or a firewall drops the packets)"
        case errors.DNSLookupError():
            return "the host name does not resolve"
        case errors.NoRouteError():
            return "there is no route to that network"
        # Twisted reports some ICMP errors without a number, as a connection that was "closed cleanly".
        case errors.ConnectError(osError=None | errno.EHOSTUNREACH | errno.EACCES):
            return _UNREACHABLE
        case errors.ConnectError(osError=int(number)):
            return os.strerror(number)
    return str(error).rstrip(".")


def source_host(host: str, port: int) -> str | None:
    """Return the IP address from which this machine connects to the IP address ``host``, or None without a route."""
    try:
        family, *_, address = socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # this only selects a route, and sends nothing
            return str(probe.getsockname()[0])
    except OSError:
        return None

"""Find the nodes on this machine, and connect to them, through their local sockets."""

import re
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from txvbcast.admin_client.local_tcp import listeners
from txvbcast.admin_client.local_trust import UntrustedListener, is_trusted
from txvbcast.api.listeners.local_socket import IS_SUPPORTED, loopback_of, socket_name, uid_of

#: A line of ``/proc/net/unix`` for a listening socket with the name of a node's local socket.
_REGISTERED: Final = re.compile(
    r"(?:\S+ +){3}00010000 +(?:\S+ +){3}@vbcast-http-(?:\[?(?P<host>127[0-9.]+|::1)\]?:)?(?P<port>[0-9]{1,5})\n"
)


def dial(host: str, port: int, timeout_s: float, trusts: Callable[[int], bool] = is_trusted) -> socket.socket | None:
    """Connect to the local socket of the node that serves HTTP at ``host`` and ``port``.

    :param trusts: returns whether a socket of the given user may be used.
    :return: the connected socket, or None if ``host`` is not a loopback address or there is no such socket.
    :raises UntrustedListener: if the only such sockets belong to untrusted users.
    """
    if not loopback_of(host) or not IS_SUPPORTED:
        return None
    stranger = None
    for name in (socket_name(host, port), socket_name("", port)):
        with suppress(OSError), _connect(name, timeout_s) as connection:
            if trusts(uid := uid_of(connection)):
                return connection.dup()
            stranger = uid
    if stranger is not None:
        raise UntrustedListener(stranger)
    return None


def only_node(over_tcp: bool) -> str | None:
    """Return the HTTP address of the node in this network namespace, or None unless there is exactly one.

    Nodes of untrusted users do not count. No data is sent to any socket.

    :param over_tcp: return the address on which the node listens, instead of one that leads to its local socket.
    """
    found = list(islice((each for each in _owned(_registered()) if is_trusted(each[2])), 2))
    if len(found) != 1:
        return None
    return _address(*found[0], over_tcp)


def node_owners(host: str = "", port: int | None = None) -> dict[str, int]:
    """Return an address that leads to each local socket in this network namespace, with its user's ID, trusted or not.

    :param port: if given, only the node that serves HTTP at ``host`` and this port counts.
    """
    names = {each for each in _registered() if port is None or each in (("", port), (loopback_of(host), port))}
    # Two sockets can share an address, and another user's must not hide the node's.
    found = sorted(_owned(sorted(names)), key=lambda each: is_trusted(each[2]))
    return {_address(*each, over_tcp=False): each[2] for each in found}


def _address(host: str, port: int, uid: int, over_tcp: bool) -> str:
    if over_tcp and not host:
        bound = (each.host for each in listeners(port) if each.uid == uid and not each.host.is_unspecified)
        host = str(next(bound, ""))
    return f"[{host}]:{port}" if ":" in host else f"{host or '127.0.0.1'}:{port}"


def _owned(names: Iterable[tuple[str, int]]) -> Iterator[tuple[str, int, int]]:
    """Yield the loopback address (if the name has one), the port and the owner of each of these local sockets."""
    for host, port in names:
        with suppress(OSError), _connect(socket_name(host, port), 0) as connection:
            yield host, port, uid_of(connection)


def _registered() -> set[tuple[str, int]]:
    with suppress(OSError), open("/proc/net/unix", encoding="latin-1") as lines:
        return {(each["host"] or "", int(each["port"])) for each in map(_REGISTERED.fullmatch, lines) if each}
    return set()


def _connect(name: str, timeout_s: float) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.settimeout(timeout_s)
        connection.connect(name)
    except OSError:
        connection.close()
        raise
    return connection

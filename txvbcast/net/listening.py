"""Binds this node's own addresses, which may come up later than the node does: a machine starts, a network follows."""

from __future__ import annotations

import errno
from collections.abc import Callable
from ipaddress import ip_address
from typing import Any, Final

from twisted.internet.error import CannotListenError
from twisted.internet.task import deferLater
from twisted.logger import Logger

from txvbcast.config import Address
from txvbcast.config.units import format_duration
from txvbcast.errors import ConfigError
from txvbcast.net.resolver import resolve

log = Logger()

#: How long a node waits for an address of its own, and how often it looks.
WAIT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.5

_ADVICE: Final = {
    errno.EADDRINUSE: "the port is in use; stop the program that has the port (is this node running already?), "
    "or choose another",
    errno.EADDRNOTAVAIL: "no interface of this machine has that address; correct it",
    errno.EACCES: "this user may not use the port; choose one above 1023",
}


class AddressMissing(ConfigError):
    """This machine has no such address, or the name has none; either may come."""


def cannot_listen(key: str, error: CannotListenError, kind: str = "") -> ConfigError:
    """What the operator is told.

    :param key: of the configuration: ``listen.peer`` ...
    :param kind: TCP or UDP, where the address is used for both.
    """
    address, number = Address(str(error.interface), int(error.port)), error.socketError.errno
    why = _ADVICE.get(number, str(error.socketError))
    made = AddressMissing if number == errno.EADDRNOTAVAIL else ConfigError
    return made(f"{key}: cannot listen at {address}{kind and f' ({kind})'}: {why}")


def _warn_of_loopback(key: str, name: str, hosts: tuple[str, ...]) -> None:
    """Some systems give a machine's own name an address of its loopback, under which only itself can reach it."""
    if name in (*hosts, "localhost") or not all(ip_address(host).is_loopback for host in hosts):
        return
    log.warn(
        "{key}: the name {name} is {hosts} here, where no other machine can reach this node; if others should, write "
        "its address in place of the name, or correct /etc/hosts",
        key=key, name=name, hosts=", ".join(hosts),
    )  # fmt: skip


async def listen_when_there(
    reactor: Any, key: str, address: Address, listen: Callable[[tuple[str, ...]], None], is_wanted: Callable[[], bool]
) -> None:
    """Have ``listen`` bind the hosts of ``address``, again and again while it raises :class:`AddressMissing`.

    :param reactor: provides IReactorTime and IReactorPluggableNameResolver.
    :param is_wanted: False ends it without a word.
    :raises AddressMissing: the address has not come within :data:`WAIT_S`.
    :raises ConfigError: ``listen`` says so.
    """
    began_s, has_told = reactor.seconds(), False
    while is_wanted():
        hosts = await resolve(reactor, address.host, address.port)
        if not is_wanted():
            return
        try:
            if not hosts:
                raise AddressMissing(
                    f"{key}: the host name {address.host!r} has no address; "
                    "give an address of this machine, or a name that it can resolve"
                )
            listen(hosts)
            _warn_of_loopback(key, address.host, hosts)
            return
        except AddressMissing as error:
            if reactor.seconds() - began_s >= WAIT_S:
                raise AddressMissing(f"{error}; this node has waited for it for {format_duration(WAIT_S)}") from error
            if not has_told:
                log.warn("{error}; it may come: waiting for up to {limit}", error=error, limit=format_duration(WAIT_S))
                has_told = True
        await deferLater(reactor, POLL_INTERVAL_S)

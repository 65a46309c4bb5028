"""Resolve host names without blocking the reactor."""

from typing import Any

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IAddress, IHostResolution, IResolutionReceiver
from zope.interface import implementer


def is_ipv4(host: str) -> bool:
    """Return whether ``host`` is an IPv4 address."""
    return isIPAddress(host)


def is_ipv6(host: str) -> bool:
    """Return whether ``host`` is an IPv6 address, with or without a scope."""
    return isIPv6Address(host)


def is_literal(host: str) -> bool:
    """Return whether ``host`` is an IP address rather than a host name."""
    return is_ipv4(host) or is_ipv6(host)


def resolve(reactor: Any, host: str, port: int) -> Deferred[tuple[str, ...]]:
    """Resolve ``host`` to its IP addresses, without duplicates and in the resolver's order.

    :param reactor: provides IReactorPluggableNameResolver.
    :param port: only a hint for the resolver.
    :return: a Deferred that fires with the addresses, or with an empty tuple if there are none. It never fails.
    """
    if is_literal(host):
        return succeed((host,))
    try:
        host.encode("idna")
    except UnicodeError:  # the name is invalid, and the resolver would never respond
        return succeed(())
    collector = _Collector()
    reactor.nameResolver.resolveHostName(collector, host, port)
    return collector.done


@implementer(IResolutionReceiver)
class _Collector:
    """Collects the addresses of one lookup."""

    def __init__(self) -> None:
        self.done: Deferred[tuple[str, ...]] = Deferred()
        self._hosts: dict[str, None] = {}

    def resolutionBegan(self, resolutionInProgress: IHostResolution) -> None:
        """Do nothing: lookups are never cancelled, because a late result is harmless."""

    def addressResolved(self, address: IAddress) -> None:
        if isinstance(address, (IPv4Address, IPv6Address)):
            self._hosts[address.host] = None

    def resolutionComplete(self) -> None:
        self.done.callback(tuple(self._hosts))

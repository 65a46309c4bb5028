"""Keep dialling a member at its last working IP address while DNS hangs or fails."""

from collections.abc import Collection
from typing import Any, Final

import attrs
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorPluggableNameResolver, IResolutionReceiver
from zope.interface import directlyProvides

from txvbcast.net.resolver import is_ipv6, resolve

#: How long a lookup is awaited before the known addresses are used. Its result then serves the next attempt.
LOOKUP_S: Final = 0.1


@attrs.define(eq=False)
class _HostName:
    """The known IP addresses of one host name.

    :ivar latest: the result of the latest lookup; empty if it failed.
    :ivar working: the address of the latest link, if there was one.
    :ivar timer: ends the wait for the lookup in progress; None if there is no such lookup.
    :ivar waiting: the attempts that have begun while that timer runs.
    """

    latest: tuple[str, ...] = ()
    working: tuple[str, ...] = ()
    timer: IDelayedCall | None = None
    waiting: list[Deferred[tuple[str, ...]]] = attrs.field(factory=list)

    @property
    def known(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(self.latest + self.working))

    def record(self, hosts: tuple[str, ...]) -> tuple[str, ...]:
        self.latest = hosts
        return hosts or self.working

    def release(self, hosts: tuple[str, ...]) -> None:
        waiting, self.waiting = self.waiting, []
        for waiter in waiting:
            waiter.callback(hosts)

    def on_resolved(self, hosts: tuple[str, ...]) -> None:
        self.cancel_timer()
        self.release(self.record(hosts))

    def cancel_timer(self) -> None:
        if self.timer is not None and self.timer.active():
            self.timer.cancel()
        self.timer = None


class FallbackReactor:
    """A proxy for a reactor, whose name resolver returns earlier results if a lookup is slow or fails.

    An outdated address is harmless, because the handshake verifies which node has responded. A name with known
    addresses has one lookup at a time, since each one that hangs occupies a thread.

    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    """

    def __init__(self, reactor: Any) -> None:
        self.nameResolver = self
        self._reactor = reactor
        self._names: dict[str, _HostName] = {}
        directlyProvides(self, IReactorPluggableNameResolver)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)

    def linked(self, host: str) -> None:
        """Record that a link to the IP address ``host`` has come up."""
        for name in self._names.values():
            if host in name.latest:
                name.working = (host,)

    def retain(self, names: Collection[str]) -> None:
        """Forget all host names other than ``names``."""
        for name in self._names.keys() - names:
            self._names.pop(name).cancel_timer()

    def resolveHostName(self, receiver: IResolutionReceiver, hostName: str, portNumber: int = 0) -> None:
        """Pass the addresses of a host name to ``receiver``, as Twisted's endpoints expect of a name resolver."""

        def deliver(hosts: tuple[str, ...]) -> None:
            for host in hosts:
                kind = IPv6Address if is_ipv6(host) else IPv4Address
                receiver.addressResolved(kind("TCP", host, portNumber))
            receiver.resolutionComplete()

        self._resolve(hostName, portNumber).addCallback(deliver)

    def _resolve(self, host: str, port: int) -> Deferred[tuple[str, ...]]:
        name = self._names.setdefault(host, _HostName())
        if not name.known:
            return resolve(self._reactor, host, port).addCallback(name.record)
        if name.timer is not None and not name.timer.active():
            return succeed(name.known)
        waiter: Deferred[tuple[str, ...]] = Deferred()
        name.waiting.append(waiter)
        if name.timer is None:
            name.timer = self._reactor.callLater(LOOKUP_S, lambda: name.release(name.known))
            resolve(self._reactor, host, port).addCallback(name.on_resolved)
        return waiter

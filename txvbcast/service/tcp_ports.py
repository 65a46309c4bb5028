"""Bind the client-facing TCP ports to every address of their host names.

A port that needs no credentials binds an address beyond its preferred one only if that is a loopback address.
"""

from collections.abc import Callable
from typing import Any, Final, override

import attrs
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort, IProtocolFactory
from twisted.internet.protocol import Factory
from twisted.logger import Logger

from txvbcast.api.listeners.scheduler import ClientScheduler, ScheduledPort
from txvbcast.config import Address
from txvbcast.config.addresses import is_loopback
from txvbcast.errors import ConfigError
from txvbcast.net.listening import cannot_listen, listen_when_available

log = Logger()

#: The TCP listen backlog. When it is full, a new client waits a second or more for its kernel to retry.
LISTEN_BACKLOG: Final = 1024


@attrs.frozen
class Endpoint:
    """A configured address, and its listener.

    :ivar key: the configuration key, such as ``listen.http``.
    :ivar is_open: returns whether the listener currently serves clients without credentials.
    :ivar ipv6_only: whether an IPv6 socket leaves IPv4 connections to another socket.
    """

    key: str
    address: Address
    factory: IProtocolFactory
    is_open: Callable[[], bool]
    ipv6_only: bool = False


class TcpPorts:
    """Binds endpoints: first the preferred address of each, which is required, and then their further addresses.

    :param opened: receives each listening port.
    :param is_wanted: returns False once the node is stopping.
    """

    def __init__(
        self,
        reactor: Any,
        scheduler: ClientScheduler,
        opened: Callable[[IListeningPort], None],
        is_wanted: Callable[[], bool],
    ) -> None:
        self._reactor = reactor
        self._scheduler = scheduler
        self._opened = opened
        self._is_wanted = is_wanted
        self._bound: set[tuple[str, str, int]] = set()
        self._further: list[tuple[Endpoint, str]] = []

    async def listen(self, endpoint: Endpoint) -> None:
        """Bind an endpoint's preferred address, waiting until it is available.

        :raises ConfigError: if it cannot be used.
        """

        def listen(hosts: tuple[str, ...]) -> None:
            self._bind(endpoint, hosts[0], endpoint.factory)
            self._further += [(endpoint, host) for host in hosts[1:]]

        await listen_when_available(self._reactor, endpoint.key, endpoint.address, listen, self._is_wanted)

    def listen_further(self) -> None:
        """Bind the other addresses of all endpoints, and log those that are left out."""
        for endpoint, host in self._further:
            if not self._is_wanted() or (endpoint.key, host, endpoint.address.port) in self._bound:
                continue
            if endpoint.is_open() and not is_loopback(host):
                text = "{key}: not listening at {host}, a further address of {name}, which would need no credentials"
                log.info(text, key=endpoint.key, host=host, name=endpoint.address.host)
                continue
            try:
                self._bind(endpoint, host, endpoint.factory if is_loopback(host) else _UnlessOpen(endpoint))
            except ConfigError as error:
                log.warn("{error}; continuing without this address of {name}", error=error, name=endpoint.address.host)

    def _bind(self, endpoint: Endpoint, host: str, factory: IProtocolFactory) -> None:
        number = endpoint.address.port
        port = ScheduledPort(self._scheduler, number, factory, LISTEN_BACKLOG, host, self._reactor, endpoint.ipv6_only)
        try:
            port.startListening()
        except CannotListenError as error:
            raise cannot_listen(endpoint.key, error) from error
        self._bound.add((endpoint.key, host, number))
        self._opened(port)


class _UnlessOpen(Factory):
    """Rejects connections while a reload has made the endpoint serve clients without credentials."""

    noisy = False

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    @override
    def logPrefix(self) -> str:
        return self._endpoint.key

    @override
    def buildProtocol(self, addr: Any) -> Any:
        return None if self._endpoint.is_open() else self._endpoint.factory.buildProtocol(addr)

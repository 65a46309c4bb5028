"""Bind this node's addresses, waiting for those that are not available yet while the machine boots."""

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

#: How long a node waits for one of its addresses to become available, and the interval between attempts.
WAIT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.5

_ADVICE: Final = {
    errno.EADDRINUSE: "the port is in use; stop the process that is using it (is this node already running?), "
    "or choose another port",
    errno.EADDRNOTAVAIL: "no interface of this machine has that address; correct it",
    errno.EACCES: "this user may not use the port; choose one above 1023",
}


class AddressMissing(ConfigError):
    """This machine does not have the address, or the host name does not resolve. Either may be temporary."""


def cannot_listen(key: str, error: CannotListenError, kind: str = "") -> ConfigError:
    """Convert a failure to bind into a ConfigError with a remedy.

    :param key: the configuration key of the address, such as ``listen.peer``.
    :param kind: ``TCP`` or ``UDP``, if the address is used for both.
    """
    address, number = Address(str(error.interface), int(error.port)), error.socketError.errno
    why = _ADVICE.get(number, str(error.socketError))
    error_class = AddressMissing if number == errno.EADDRNOTAVAIL else ConfigError
    return error_class(f"{key}: cannot listen at {address}{kind and f' ({kind})'}: {why}")


def _warn_of_loopback(key: str, name: str, hosts: tuple[str, ...]) -> None:
    """Warn if a host name resolves only to loopback addresses, as a machine's own name does on some systems."""
    if name in (*hosts, "localhost") or not all(ip_address(host).is_loopback for host in hosts):
        return
    log.warn(
        "{key}: {name} resolves to {hosts}, which other machines cannot reach; if they need to, configure this "
        "node's IP address instead of the name, or correct /etc/hosts",
        key=key, name=name, hosts=", ".join(hosts),
    )  # fmt: skip


async def listen_when_available(
    reactor: Any, key: str, address: Address, listen: Callable[[tuple[str, ...]], None], is_wanted: Callable[[], bool]
) -> None:
    """Resolve ``address`` and call ``listen`` with its IP addresses, retrying on :class:`AddressMissing`.

    :param reactor: provides IReactorTime and IReactorPluggableNameResolver.
    :param key: the configuration key of the address, for messages.
    :param is_wanted: polled before each attempt; if it returns False, this returns without listening.
    :raises AddressMissing: the address did not become available within :data:`WAIT_S`.
    :raises ConfigError: ``listen`` failed for another reason.
    """
    began_s, has_warned = reactor.seconds(), False
    while is_wanted():
        hosts = await resolve(reactor, address.host, address.port)
        if not is_wanted():
            return
        try:
            if not hosts:
                raise AddressMissing(
                    f"{key}: the host name {address.host!r} does not resolve; "
                    "specify one of this machine's IP addresses, or a resolvable host name"
                )
            listen(hosts)
            _warn_of_loopback(key, address.host, hosts)
            return
        except AddressMissing as error:
            if reactor.seconds() - began_s >= WAIT_S:
                raise AddressMissing(f"{error}; gave up after waiting {format_duration(WAIT_S)}") from error
            if not has_warned:
                text = "{error}; waiting up to {limit} for the address to become available"
                log.warn(text, error=error, limit=format_duration(WAIT_S))
                has_warned = True
        await deferLater(reactor, POLL_INTERVAL_S)

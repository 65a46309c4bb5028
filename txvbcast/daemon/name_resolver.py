"""Resolve host names in threads that do not delay the exit of the process.

Twisted's resolver uses the reactor's thread pool, for which the reactor waits at shutdown. A lookup cannot be
interrupted, and takes up to a minute while the name servers are silent.
"""

import socket
import threading
from collections.abc import Sequence
from typing import Any, Final

import attrs
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IHostnameResolver, IHostResolution, IResolutionReceiver
from twisted.internet.threads import deferToThreadPool
from twisted.python.threadpool import ThreadPool
from zope.interface import implementer

#: The most lookups that run at once, as in the reactor's own pool.
THREADS_MAX: Final = 10
#: The most lookups that run or wait; a further one finds no address. This is a rough choice: a smaller limit could
#: fail a burst of connections, and a larger one delays new lookups when the name servers return.
LOOKUPS_MAX: Final = 1024

_ADDRESS_TYPES: Final[dict[int, Any]] = {socket.AF_INET: IPv4Address, socket.AF_INET6: IPv6Address}
_SOCKET_TYPES: Final = {"TCP": socket.SOCK_STREAM, "UDP": socket.SOCK_DGRAM}


class _DaemonThread(threading.Thread):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.daemon = True


class _DaemonThreadPool(ThreadPool):
    threadFactory = _DaemonThread


@implementer(IHostResolution)
@attrs.define
class _Resolution:
    name: str

    def cancel(self) -> None:
        """Do nothing, because a lookup cannot be interrupted."""


@implementer(IHostnameResolver)
class DaemonThreadResolver:
    """A name resolver that calls ``getaddrinfo`` in the threads of ``pool``."""

    def __init__(self, reactor: Any) -> None:
        self.pool = _DaemonThreadPool(0, THREADS_MAX, "txvbcast-resolver")
        self._reactor = reactor
        self._pending = 0

    def resolveHostName(
        self,
        resolutionReceiver: IResolutionReceiver,
        hostName: str,
        portNumber: int = 0,
        addressTypes: Sequence[type[IAddress]] | None = None,
        transportSemantics: str = "TCP",
    ) -> IHostResolution:
        """Pass the addresses of a host name to the receiver. A lookup that fails completes without an address."""
        wanted = [family for family, kind in _ADDRESS_TYPES.items() if kind in (addressTypes or ())]
        query = hostName, portNumber, wanted[0] if len(wanted) == 1 else socket.AF_UNSPEC
        resolution = _Resolution(hostName)

        def deliver(found: Sequence[Any]) -> None:
            for family, *_, address in found:
                resolutionReceiver.addressResolved(_ADDRESS_TYPES[family](transportSemantics, *address))
            resolutionReceiver.resolutionComplete()

        resolutionReceiver.resolutionBegan(resolution)
        Deferred.fromCoroutine(self._look_up(*query, _SOCKET_TYPES[transportSemantics])).addCallback(deliver)
        return resolution

    async def _look_up(self, host: str, port: int, family: int, kind: int) -> Sequence[Any]:
        if self._pending >= LOOKUPS_MAX:
            return ()
        self._pending += 1
        try:
            return await deferToThreadPool(self._reactor, self.pool, socket.getaddrinfo, host, port, family, kind)
        except OSError, UnicodeError, RuntimeError:  # the last means that the process is at its limit of threads
            return ()
        finally:
            self._pending -= 1


def install_name_resolver(reactor: Any) -> None:
    """Replace the resolver of the daemon's reactor. An application that embeds a node keeps its own."""
    resolver = DaemonThreadResolver(reactor)
    reactor.installNameResolver(resolver)
    reactor.callWhenRunning(resolver.pool.start)  # threads would not survive twistd's fork

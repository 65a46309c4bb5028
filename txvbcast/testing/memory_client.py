"""The production Twisted client in a simulated process."""

import itertools
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs

from txvbcast.client import effects
from txvbcast.client.keepalive import check_ttl
from txvbcast.client.reactor_client import Client, Lease
from txvbcast.client.session import Session
from txvbcast.runtime.randomness import GENERATED_LEASE_ID_MAX
from txvbcast.sim.base.clock import NodeClock
from txvbcast.sim.client_links import ClientLinks
from txvbcast.testing.process_clock import ProcessClock
from txvbcast.wire.client_messages import ClientMessage, ToNode

#: The garbage collector removes a client from this set before it closes the coroutines that a test has left waiting.
_reachable: weakref.WeakSet[object] = weakref.WeakSet()


class _Lease(Lease):
    async def __aexit__(self, *raised: object) -> None:
        if self._client in _reachable:  # otherwise the errors of the clean-up would fail a later test
            await super().__aexit__(*raised)


@attrs.frozen
class _Link:
    process: ClientProcess
    number: int

    def send(self, message: ToNode) -> None:
        self.process.carry(self.number, partial(self.process.network.send, self.process, self.number, message))

    def disconnect(self) -> None:
        self.process.hang_up(self.number)


class ClientProcess:
    """The process of one client. As with TCP, its traffic waits during a pause or a partition.

    :param number: identifies the process among all that use ``network``.
    :param machine: the ID of the node whose machine it shares, or 0.
    """

    def __init__(self, number: int, network: ClientLinks, machine: int) -> None:
        self.number = number
        self.network = network
        self.machine = machine
        self.clock = NodeClock(network.world.clock)
        self._node_of: dict[int, int] = {}  # by open link
        self._waiting: dict[int, list[Callable[[], None]]] = {}
        self.client = MemoryClient(self)

    def dial(self, link: int, address: str) -> _Link:
        """Start connecting to a node."""
        self._node_of[link], self._waiting[link] = 1 + self.network.addresses.index(address), []
        self.carry(link, partial(self.network.dial, self, link, address))
        return _Link(self, link)

    def hang_up(self, link: int) -> None:
        """Close a connection, and drop its waiting traffic."""
        if self._node_of.pop(link, None):
            del self._waiting[link]
        self.network.close(self, link)

    def carry(self, link: int, deliver: Callable[[], None]) -> None:
        """Call ``deliver`` as soon as the connection passes traffic."""
        if link in self._waiting:
            self._waiting[link].append(deliver)
            if len(self._waiting[link]) == 1:  # a send must not deliver earlier input in the middle of a client's step
                self._flush(link)
        else:
            self.hang_up(link)  # the node may have accepted it only now

    def flush(self) -> None:
        """Deliver the traffic that has waited for the end of a pause or a partition."""
        for link in tuple(self._waiting):
            self._flush(link)

    def _flush(self, link: int) -> None:
        cut = self.network.world.network.cut
        while self._waiting.get(link) and self.clock.is_running and (self.machine, self._node_of[link]) not in cut:
            self._waiting[link].pop(0)()

    def kill(self) -> None:
        """End the process without any clean-up. Its kernel closes the connections."""
        self.clock.kill()
        for link in tuple(self._waiting):
            self.hang_up(link)

    def opened(self, link: int) -> None:
        """Handle an established connection."""
        self.carry(link, partial(self.client.on_ready, link))

    def closed(self, link: int, reason: str) -> None:
        """Handle a connection that closed or could not be established."""
        self.carry(link, partial(self.client.on_lost, link, reason))
        self.carry(link, partial(self.hang_up, link))

    def received(self, link: int, message: ClientMessage) -> None:
        """Handle a message from a node."""
        self.carry(link, partial(self.client._on_message, link, message))


class MemoryClient(Client):
    """A Twisted client with simulated connections, created by :meth:`KeyValueCluster.client`.

    :ivar clock: the ``IReactorTime`` provider to give to the program in place of the reactor. Its timers wait while
        the client's machine is paused.
    """

    def __init__(self, process: ClientProcess) -> None:
        self._process = process
        self.clock: Any = ProcessClock(process.clock)
        names = (f"client{process.number}.{count}" for count in itertools.count())
        addresses, first = process.network.addresses, max(0, process.machine - 1)
        session = Session(addresses[first:] + addresses[:first], next(names), new_name=names.__next__)
        super().__init__(self.clock, session)
        _reachable.add(self)

    def on_forked(self) -> None:
        """Do nothing, because a forked child has its own copy of the cluster."""

    def _on_message(self, link: int, message: ClientMessage) -> None:
        self._run_effects(self._session.received(self._now_s(), link, message))

    def _dial(self, effect: effects.Dial) -> None:
        self._links[effect.link] = self._process.dial(effect.link, effect.address)

    def _is_loop_thread(self) -> bool:
        return True  # an earlier test may have run the real reactor in another thread

    def _check_thread(self) -> None:
        """Do nothing, because no reactor is involved."""

    def _monotonic_s(self) -> float:
        return self._now_s()

    def _current_process(self) -> int:
        return 0  # a forked child has its own copy of the cluster

    def _wall_s(self) -> float:
        return self._now_s()

    def _new_lease(self, ttl: float, timeout_s: float, rm: str) -> Lease:
        lease_id = self._process.network.random.randint(1, GENERATED_LEASE_ID_MAX)
        return _Lease(self, lease_id, check_ttl(ttl), timeout_s, rm)

"""The production event-loop client, with a simulated clock and simulated connections."""

import itertools
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import attrs
from twisted.internet.defer import Deferred

from txvbcast.client import effects
from txvbcast.client.async_base import LoopClient
from txvbcast.client.session import Session
from txvbcast.errors import Committed
from txvbcast.sim.base.clock import NodeClock
from txvbcast.sim.client_links import ClientLinks
from txvbcast.wire.client_messages import ClientMessage, ToNode
from txvbcast.wire.messages import Mode


@attrs.frozen
class _SimLink:
    links: ClientLinks
    client: SimLoopClient
    number: int

    def send(self, message: ToNode) -> None:
        self.links.send(self.client, self.number, message)

    def disconnect(self) -> None:
        self.links.close(self.client, self.number)


class SimLoopClient(LoopClient):
    """One client process, which connects at its first call.

    :param number: identifies the process among all that use ``links``.
    :ivar clock: the process's clock.
    """

    def __init__(self, number: int, links: ClientLinks, addresses: Sequence[str]) -> None:
        self.number = number
        self.clock = NodeClock(links.world.clock)
        self._network = links
        names = (f"client{number}.{count}" for count in itertools.count())
        super().__init__(Session(addresses, next(names), new_name=names.__next__), self.clock.seconds)

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Deferred[Committed]:
        """Submit a transaction, as the Twisted client does."""
        committed: Deferred[Committed] = self._submit_one(rm, payload, mode, timeout, request_id)
        return committed

    def kill(self) -> None:
        """End the process without any clean-up. Its kernel closes the connections."""
        self.clock.kill()
        for link in self._links.values():
            link.disconnect()

    # --- connections ---

    def opened(self, link: int) -> None:
        """Handle an established connection, unless the process has abandoned it."""
        if self.clock.is_running and link in self._links:
            self._run_effects(self._session.opened(self._now_s(), link))
        else:
            self._network.close(self, link)

    def closed(self, link: int, reason: str) -> None:
        """Handle a connection that closed or could not be established."""
        if self.clock.is_running and link in self._links:
            self.on_lost(link, reason)

    def received(self, link: int, message: ClientMessage) -> None:
        """Handle a message from a node."""
        self._run_effects(self._session.received(self._now_s(), link, message))

    def _dial(self, effect: effects.Dial) -> None:
        self._links[effect.link] = _SimLink(self._network, self, effect.link)
        self._network.dial(self, effect.link, effect.address)

    def _close_link(self, effect: effects.Close) -> None:
        if effect.link in self._links:
            self._links.pop(effect.link).disconnect()

    # --- the event loop ---

    def _promise(self, on_cancel: Callable[[], None] = lambda: None) -> Deferred[Any]:
        return Deferred(lambda _: on_cancel())

    def _answer(self, promise: Deferred[Any], answer: object) -> None:
        if promise.called:
            return
        if isinstance(answer, Exception):
            promise.errback(answer)
        else:
            promise.callback(answer)

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> Callable[[], None]:
        return self.clock.callLater(delay_s, call).cancel

    def _check_thread(self) -> None:
        """Do nothing, because the simulator has one thread."""

    def _sleep(self, delay_s: float) -> Deferred[None]:
        woken: Deferred[None] = Deferred()
        self.clock.callLater(delay_s, woken.callback, None)
        return woken

    def _begin_task(self, task: Coroutine[Any, Any, None]) -> Callable[[], object]:
        return Deferred.fromCoroutine(task).cancel

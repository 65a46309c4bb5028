"""Start, stop and wait for those resource managers of a node that have a database."""

from collections.abc import Callable, Mapping
from typing import Any, Final, cast

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.errors import StoreError, reason_of
from txvbcast.node.databases.database_calls import DatabaseCalls
from txvbcast.node.manager_kinds import AdaptedManager
from txvbcast.runtime.clock import Clock
from txvbcast.runtime.steps import Steps

log = Logger("txvbcast.node.databases")

#: A stopping node waits this long for the pending calls, and as long again for ``stop``.
STOP_S: Final = 5.0


class Databases:
    """The providers of :class:`~txvbcast.interfaces.IDatabaseResourceManager` among ``managers``.

    :ivar calls: the calls of each of them, by name.
    :ivar last_seqs: the latest entry with a transaction for each of them that this process has seen, or 0.
    :ivar listeners: called when a call has ended, a restore begins, or a database's availability has changed.
    """

    def __init__(self, managers: Mapping[str, AdaptedManager]) -> None:
        self.listeners: list[Callable[[], None]] = []
        self.calls = {rm: DatabaseCalls(each, self._on_change) for rm, each in managers.items() if each.has_database}
        self.last_seqs = dict.fromkeys(self.calls, 0)
        self._started: list[DatabaseCalls] = []
        self._awaited: Callable[[], object] | None = None

    def _on_change(self) -> None:
        for listener in tuple(self.listeners):
            listener()

    @property
    def outage(self) -> str:
        """The reason why one of the databases is unavailable, or an empty string."""
        return next((each.outage for each in self.calls.values() if each.outage), "")

    @property
    def initial_rows(self) -> dict[str, str]:
        """The known digests of the rows with which the databases began, by the name of the manager."""
        return {name: each.initial_rows for name, each in self.calls.items() if each.initial_rows}

    @property
    def is_idle(self) -> bool:
        """Whether no call is pending."""
        return all(each.is_idle for each in self.calls.values())

    @property
    def is_restoring(self) -> bool:
        """Whether one of the databases is loading a dump, and has no outage."""
        return any(each.is_restoring for each in self.calls.values())

    # --- calls as steps of the apply backlog ---

    def is_awaited(self) -> bool:
        """Return whether the steps of :meth:`call` or :meth:`call_when_settled` cannot advance yet."""
        return self._awaited is not None and not self._awaited()

    def call(self, name: str, method: str, *arguments: object) -> Steps[Any]:
        """Call a manager after its earlier calls, and yield until there is a result to return or an error to raise."""
        results: list[Any] = []
        self.calls[name].call(method, *arguments).addBoth(results.append)
        yield from self._until(lambda: results)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    def call_when_settled(self, name: str, method: str, *arguments: object) -> Steps[Any]:
        """Like :meth:`call`, but first wait for the votes and aborts of decided flights, which may hold locks."""
        yield from self._until(lambda: self.calls[name].is_settled)
        return (yield from self.call(name, method, *arguments))

    def _until(self, condition: Callable[[], object]) -> Steps[None]:
        self._awaited = condition
        while not condition():
            yield
        self._awaited = None

    # --- lifecycle ---

    async def start(self, cluster_id: str, node_id: int) -> None:
        """Start the managers one after another. This never ends if the node halts meanwhile.

        :raises StoreError: a manager has failed to start.
        """
        for name, each in self.calls.items():
            self._started.append(each)
            each.cluster_id, each.node_id = cluster_id, node_id
            try:
                await each.call("start", each)
            except Exception as error:
                raise StoreError(
                    f"resource manager {name} cannot start: {reason_of(error)}; "
                    "fix the resource manager or its database, and restart the node"
                ) from error

    def halt(self) -> None:
        """Begin no further call, except for :meth:`stop`."""
        for each in self.calls.values():
            each.halt()

    async def stop(self, clock: Clock) -> None:
        """Stop the managers that were started. Errors and timeouts are only logged."""
        self.halt()
        started, self._started = self._started, []
        await self._wait(lambda: all(each.may_stop for each in started), clock)
        for each in started:
            each.cancel()
        stopping = {each.manager.name: maybeDeferred(_stop, each.manager.original) for each in started}
        for name, stopped in tuple(stopping.items()):
            stopped.addBoth(self._on_stopped, name, stopping)
        await self._wait(lambda: not stopping, clock)
        while stopping:
            name, stopped = stopping.popitem()
            log.warn("resource manager {rm} did not stop within {limit_s:.0f} s", rm=name, limit_s=STOP_S)
            stopped.cancel()

    def _on_stopped(self, result: object, name: str, stopping: dict[str, Deferred[None]]) -> None:
        if stopping.pop(name, None) is not None and isinstance(result, Failure):
            log.failure("resource manager {rm} failed to stop", result, rm=name)
        self._on_change()

    async def _wait(self, condition: Callable[[], bool], clock: Clock) -> None:
        """Wait until ``condition`` holds, but no longer than ``STOP_S``."""
        if condition():
            return
        over: Deferred[None] = Deferred()
        timer = clock.callLater(STOP_S, over.callback, None)

        def check() -> None:
            if timer.active() and condition():
                timer.cancel()
                clock.callLater(0.0, over.callback, None)  # not from within the manager's own report

        self.listeners.append(check)
        await over
        self.listeners.remove(check)


def _stop(manager: Any) -> Deferred[None]:
    return cast(Deferred[None], manager.stop())

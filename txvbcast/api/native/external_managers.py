"""Programs that serve resource managers, over the client port."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from txvbcast.api.interfaces import ExternalManagerView
from txvbcast.wire import client_messages as m


class ExternalManagerHost:
    """A resource manager that programs serve, and those of them that wait for something to do.

    :param later: calls a function at the end of the present turn, when every entry is performed as a whole.
    """

    def __init__(self, manager: ExternalManagerView, later: Callable[[Callable[[], None]], None]) -> None:
        self.manager = manager
        self._later = later
        self._waiting: dict[Callable[[], None], None] = {}
        self._is_due = False
        manager.subscribe(self._on_news)

    def wait(self, wake: Callable[[], None]) -> None:
        """Call ``wake`` once, when there may be something new."""
        self._waiting[wake] = None

    def forget(self, wake: Callable[[], None]) -> None:
        """Nobody waits for that any more."""
        self._waiting.pop(wake, None)

    def _on_news(self) -> None:
        if self._waiting and not self._is_due:
            self._is_due = True
            self._later(self._wake)

    def _wake(self) -> None:
        self._is_due = False
        waiting, self._waiting = self._waiting, {}
        for wake in waiting:
            wake()


def served(
    managers: Iterable[ExternalManagerView], later: Callable[[Callable[[], None]], None]
) -> Mapping[str, ExternalManagerHost]:
    """Those of a node by name."""
    return {manager.name: ExternalManagerHost(manager, later) for manager in managers}


class ExternalManagerQueries:
    """What programs ask over one connection.

    :param ready: takes a query that may be answered now; it comes back through :meth:`ask_work` when the client reads.
    """

    def __init__(self, ready: Callable[[m.AskWork], None]) -> None:
        self._ready = ready
        self._engaged: dict[Any, ExternalManagerHost] = {}
        self._asked: dict[int, Any] = {}  # the engagement of each query that is not answered yet
        self._waiting: dict[int, Callable[[], None]] = {}

    def ask_work(self, served: ExternalManagerHost, query: m.AskWork, applied: int) -> m.Work | None:
        """What there is to do; None: it will be told, if the program does not go on over another connection."""
        engagement = self._asked.get(query.query)
        if engagement is None:
            engagement = served.manager.engage(query.life, self)
            self._engaged[engagement] = served
        work = served.manager.work(engagement, query, applied) if engagement.holder is self else None
        if work is None:
            self._asked[query.query] = engagement
            self._waiting[query.query] = wake = partial(self._wake, query)
            served.wait(wake)
        else:
            self._asked.pop(query.query, None)
        return work

    def _wake(self, query: m.AskWork) -> None:
        del self._waiting[query.query]
        self._ready(query)

    def forget(self, query: int) -> None:
        """The program that has asked this serves no more, or at another node."""
        engagement = self._asked.pop(query, None)
        if engagement is not None:
            wake = self._waiting.pop(query, None)
            if wake is not None:
                self._engaged[engagement].forget(wake)
            self._leave(engagement)

    def leave(self) -> None:
        """No program serves over this connection any more."""
        for query in tuple(self._asked):
            self.forget(query)
        for engagement in tuple(self._engaged):
            self._leave(engagement)

    def _leave(self, engagement: Any) -> None:
        served = self._engaged.pop(engagement, None)
        if served is not None:
            served.manager.leave(engagement, self)

"""Finds out who waits for a change of some keys: what an entry of the log costs does not grow with those who do not."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs

from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.range_index import RangeIndex
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange

#: After so many changes of other keys a waiter is woken, to tell its client how far it is: far fewer than are kept.
QUIET_CHANGES: Final = 10_000


@attrs.define(eq=False)
class Waiter:
    """Somebody who waits for a change in ``span``.

    :ivar seen: up to this entry of the log there is nothing for it.
    :ivar since: how many changes there had ever been when it came.
    """

    span: KeyRange
    seen: int
    wake: Callable[[Waiter], None]
    since: int = 0


class KeyWaiters:
    """Those of one store.

    :param later: calls a function at the end of the present turn, when every entry is performed as a whole.
    """

    def __init__(self, kv: KeyValueManager, later: Callable[[Callable[[], None]], None]) -> None:
        self._kv = kv
        self._later = later
        self._waiters: dict[Waiter, None] = {}  # who came first is first
        self._index: RangeIndex[Waiter] = RangeIndex()
        self._place = 0
        self._is_due = False
        self._unsubscribe: Callable[[], None] | None = None

    def add(self, waiter: Waiter) -> None:
        """Wake it once, when there is something for it, or may be."""
        if self._unsubscribe is None:
            self._place = self._history.end
            self._unsubscribe = self._kv.subscribe(self._on_performed)
        waiter.since = self._history.end
        self._waiters[waiter] = None
        self._index.add(waiter.span, waiter)

    def remove(self, waiter: Waiter) -> None:
        """It does not wait any more."""
        if waiter not in self._waiters:
            return
        del self._waiters[waiter]
        self._index.remove(waiter.span, waiter)
        if not self._waiters and self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None

    @property
    def _history(self) -> Any:
        return self._kv.store.history

    def _on_performed(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._later(self._look)

    def _look(self) -> None:
        self._is_due = False
        begin, self._place = self._place, self._history.end
        was_replaced = begin < self._history.begin  # this node was given the state of another one
        concerned = dict.fromkeys(self._waiters) if was_replaced else self._concerned(begin)
        for waiter in self._waiters:
            if waiter.since + QUIET_CHANGES > self._place:
                break
            if waiter not in concerned:
                waiter.seen = max(waiter.seen, self._history.last_seq)
                concerned[waiter] = None
        for waiter in concerned:
            self.remove(waiter)
        for waiter in concerned:
            waiter.wake(waiter)

    def _concerned(self, begin: int) -> dict[Waiter, None]:
        """Who waits for one of the changes from ``begin`` on."""
        concerned: dict[Waiter, None] = {}
        seen = None
        for change in self._history.since(begin):
            if len(concerned) == len(self._waiters):
                break  # an entry can have very many
            seen = change.after.version - 1 if seen is None else seen
            for group in self._index.groups(key_of(change.name)):
                concerned.update(dict.fromkeys(group))
        for waiter in concerned:
            waiter.seen = max(waiter.seen, seen or 0)
        return concerned

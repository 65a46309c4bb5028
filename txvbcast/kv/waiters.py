"""Wake the clients that are waiting for a change to a key range. Clients that wait for other keys add no cost."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs

from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.range_index import RangeIndex
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange

#: A waiter is also woken after this many events on other keys, so that its client can advance its position well before
#: that position is dropped from the key history.
QUIET_CHANGES: Final = 10_000


@attrs.define(eq=False)
class Waiter:
    """A client that waits for a change in the key range ``span``.

    :ivar seen: the seq of the last log entry that has been checked for changes in this range.
    :ivar since: the history position at which the waiter was added.
    """

    span: KeyRange
    seen: int
    wake: Callable[[Waiter], None]
    since: int = 0


class KeyWaiters:
    """The clients that are waiting for changes to keys in one key-value store.

    :param later: calls a function at the end of the current reactor turn, when no entry is partly applied.
    """

    def __init__(self, kv: KeyValueManager, later: Callable[[Callable[[], None]], None]) -> None:
        self._kv = kv
        self._later = later
        self._waiters: dict[Waiter, None] = {}  # oldest first
        self._index: RangeIndex[Waiter] = RangeIndex()
        self._position = 0
        self._is_due = False
        self._unsubscribe: Callable[[], None] | None = None

    def add(self, waiter: Waiter) -> None:
        """Add a waiter, which is woken once when its range may have changed."""
        if self._unsubscribe is None:
            self._position = self._history.end
            self._unsubscribe = self._kv.subscribe(self._on_applied)
        waiter.since = self._history.end
        self._waiters[waiter] = None
        self._index.add(waiter.span, waiter)

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter, if it is still waiting."""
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

    def _on_applied(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._later(self._wake_affected)

    def _wake_affected(self) -> None:
        self._is_due = False
        begin, self._position = self._position, self._history.end
        was_replaced = begin < self._history.begin  # this node has installed a snapshot
        affected = dict.fromkeys(self._waiters) if was_replaced else self._affected(begin)
        for waiter in self._waiters:
            if waiter.since + QUIET_CHANGES > self._position:
                break
            if waiter not in affected:
                waiter.seen = max(waiter.seen, self._history.last_seq)
                affected[waiter] = None
        for waiter in affected:
            self.remove(waiter)
        for waiter in affected:
            waiter.wake(waiter)

    def _affected(self, begin: int) -> dict[Waiter, None]:
        """Return the waiters that are affected by the events from position ``begin`` on."""
        affected: dict[Waiter, None] = {}
        seen = None
        for change in self._history.since(begin):
            if len(affected) == len(self._waiters):
                break  # an entry can have very many events
            seen = change.after.version - 1 if seen is None else seen
            for group in self._index.groups(key_of(change.name)):
                affected.update(dict.fromkeys(group))
        for waiter in affected:
            waiter.seen = max(waiter.seen, seen or 0)
        return affected

"""Read-only views of a key-value store as it was at an earlier point in its key history.

A view shares the store's data, and keeps only the old values of the keys that have changed since. It is what readers
see while a log entry is applied in slices, and it lets a long read continue while later entries are applied.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from copy import copy
from itertools import chain, islice
from typing import Any, Final, cast
from weakref import WeakSet

import attrs

from txvbcast.kv.history import HistoryPart
from txvbcast.kv.store import KvStore, OpenListing
from txvbcast.runtime.steps import Steps, finish
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_values import StoredValue

#: The number of key events that are undone in one step.
STEP_EVENTS: Final = 4096
#: The attributes of a store that a partly applied entry hides. Leases are granted and ended in one step each, and the
#: lessor follows them as that happens, so the lease tables are not among these.
_HIDDEN: Final = ("values", "order", "history", "revision", "last_applied", "size_bytes", "held", "listings")


class PastValues(Mapping[str, StoredValue]):
    """The keys that a store had when ``listing`` was opened."""

    def __init__(self, values: Mapping[str, StoredValue], listing: OpenListing, count: int) -> None:
        self._values = values
        self._listing = listing  # the store refers to it only weakly
        self._count = count
        self.before = listing.before

    def __getitem__(self, name: str) -> StoredValue:
        found = self.before[name] if name in self.before else self._values[name]
        if found is None:
            raise KeyError(name)
        return found

    def __iter__(self) -> Iterator[str]:
        yield from (name for name in self._values if name not in self.before)
        yield from (name for name, value in self.before.items() if value is not None)

    def __len__(self) -> int:
        return self._count


def view_at(store: KvStore, position: int) -> Steps[KvStore]:
    """Return a view of the keys, history and revision of ``store`` at a retained history position.

    The store may be written between the steps and afterwards.
    """
    view, listing = copy(store), OpenListing()
    store.listings.add(listing)
    values, count = store.values, len(store.values)
    view.listings, view.order, view.history = WeakSet(), store.order.frozen(), store.history.up_to(position)
    undone = 0
    for part in store.history.newest_first(position):
        view.revision = part.after[0].modified - 1
        count, view.size_bytes = count - _added(part), view.size_bytes - _growth(part)
        listing.before.update(zip(reversed(part.names), reversed(part.before), strict=True))
        view.order.include(name for name, after in zip(part.names, part.after, strict=True) if not after.writes)
        undone += len(part.names)
        if undone >= STEP_EVENTS:
            undone = 0
            yield
    view.values = PastValues(values, listing, count)  # type: ignore[assignment]
    return view


def between(
    store: KvStore, key: bytes, end: bytes | None, position: int | None
) -> Steps[Iterator[tuple[str, StoredValue]]]:
    """Open a listing as :meth:`KvStore.between` does, in steps if there are many keys to sort or events to undo.

    The listing shows the store as of ``position`` or, if that is None, as of the first step.
    """
    position = store.history.end if position is None else position
    is_one_key = end == key + b"\0"
    if store.history.end - position <= STEP_EVENTS and (is_one_key or store.order.is_sorted):
        return store.between(key, end, position)
    order, view = store.order, (yield from view_at(store, position))
    if not is_one_key:
        yield from chain(view.order.sort_keys(), order.sort_keys())  # the latter, to spare the next reader a view
    return view.between(key, end)


def _added(part: HistoryPart) -> int:
    return sum([before is None for before in part.before]) - sum([not after.writes for after in part.after])


def _growth(part: HistoryPart) -> int:
    events = zip(part.names, part.after, part.before, strict=True)
    return sum([_size(name, after) - _size(name, before) for name, after, before in events])


def _size(name: str, value: StoredValue | None) -> int:
    return len(key_of(name)) + len(value.value) if value is not None and value.writes else 0


@attrs.frozen(eq=False)
class _PastKeys(Collection[str]):
    """The keys that were attached to a lease: its current keys that are unchanged, and those detached since."""

    current: Collection[str]
    changed: Collection[str]
    detached: Collection[str]

    def __iter__(self) -> Iterator[str]:
        return chain(self.detached, (name for name in self.current if name not in self.changed))

    def __contains__(self, name: object) -> bool:
        return any(name == each for each in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return bool([*islice(self, 1)])


@attrs.define(eq=False)
class _PastLeases(Mapping[int, Collection[str]]):
    """The current leases, each with the keys that it had before a partly applied entry."""

    held: Mapping[int, Collection[str]]
    changed: Collection[str]
    detached: dict[int, list[str]] = attrs.field(factory=dict)

    def __getitem__(self, lease: int) -> Collection[str]:
        return _PastKeys(self.held[lease], self.changed, self.detached.get(lease, ()))

    def __iter__(self) -> Iterator[int]:
        return iter(self.held)

    def __len__(self) -> int:
        return len(self.held)


class PartialEntry:
    """Hides the changes of the partly applied log entry ``seq`` from the readers of a store.

    Readers hold the store itself, so its attributes are exchanged with those of a view. That costs them nothing while
    no entry is partly applied.
    """

    def __init__(self, store: KvStore, seq: int) -> None:
        self._store = store
        self._position = store.history.position_after_entry(seq - 1)
        self._other = cast(Any, finish(view_at(store, self._position)))
        self.before: dict[str, StoredValue | None] = self._other.values.before
        self._leases = self._other.held = _PastLeases(store.held, self.before)
        self._other.last_applied = min(store.last_applied, seq - 1)

    def hide(self) -> None:
        """Make the store show its state before the entry."""
        history, detached = self._store.history, self._leases.detached
        for part in history.newest_first(self._position) if self._store.held else ():
            for name, before in zip(part.names, part.before, strict=True):
                if before is not None and before.lease and self.before[name] is before:
                    detached.setdefault(before.lease, []).append(name)
        self._position = history.end
        self._exchange()

    def reveal(self) -> None:
        """Undo :meth:`hide`."""
        self._exchange()

    def _exchange(self) -> None:
        for name in _HIDDEN:
            shown, other = getattr(self._store, name), getattr(self._other, name)
            setattr(self._store, name, other)
            setattr(self._other, name, shown)

"""Read-only views of a key-value store as it was at an earlier point in its key history.

A view shares the store's data, and keeps only the old values of the keys that have changed since. It is what readers
see while a log entry is applied in slices, and it lets a long read continue while later entries are applied.
"""

from collections.abc import Collection, Iterator, Mapping
from copy import copy
from itertools import chain, islice
from typing import Any, Final, cast
from weakref import WeakSet

import attrs

from txvbcast.kv.history import HistoryPart
from txvbcast.kv.key_index import KeyIndex
from txvbcast.kv.listing import Listing, OpenListing, RangeRows
from txvbcast.kv.past_cache import PastRevision
from txvbcast.kv.sorted_keys import SortedKeys
from txvbcast.kv.store import KvStore
from txvbcast.runtime.steps import Steps, finish
from txvbcast.wire.key_names import key_of, name_of
from txvbcast.wire.kv_values import StoredValue

#: The number of key events that are undone in one step.
STEP_EVENTS: Final = 4096
#: A revision is cached if at least this many events have followed it. Transactions read many that are more recent.
CACHED_EVENTS: Final = 64
#: A cached revision is updated with up to this many steps' events at once, which is much faster than undoing them.
UPDATE_STEPS: Final = 4
#: The attributes of a store that a partly applied entry hides. Leases are granted and ended in one step each, and the
#: lessor follows them as that happens, so the lease tables are not among these.
_HIDDEN: Final = ("values", "order", "history", "revision", "last_applied", "size_bytes", "held", "listings")


class PastValues(Mapping[str, StoredValue]):
    """The keys that a store has now, unaffected by later writes. :meth:`undo` moves them further into the past."""

    def __init__(self, store: KvStore) -> None:
        self._values = store.values
        self._count = len(store.values)
        self.listing = OpenListing()
        self.before = self.listing.before
        store.listings.add(self.listing)  # the store refers to it only weakly

    def undo(self, part: HistoryPart, order: SortedKeys) -> None:
        """Undo the latest events that are not undone yet, here and in the index of these keys."""
        created = [name for name, before in zip(part.names, part.before, strict=True) if before is None]
        deleted = [name for name, after in zip(part.names, part.after, strict=True) if not after.writes]
        self._count += len(deleted) - len(created)
        self.before.update(zip(reversed(part.names), reversed(part.before), strict=True))
        order.recheck(created + deleted)

    def __contains__(self, name: object) -> bool:
        return self.before[name] is not None if name in self.before else name in self._values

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
    view, values = copy(store), PastValues(store)
    view.listings, view.order, view.history = WeakSet(), store.order.frozen(values), store.history.up_to(position)
    for part in _newest_first(store, position):
        if part is None:
            yield
        else:
            view.revision, view.size_bytes = part.after[0].modified - 1, view.size_bytes - _growth(part)
            values.undo(part, view.order)
    view.values = values  # type: ignore[assignment]
    return view


def between(store: KvStore, key: bytes, end: bytes | None, position: int | None) -> Steps[Listing]:
    """Open a listing as :meth:`KvStore.between` does, in steps if there are many keys to sort or events to undo.

    The listing shows the store as of ``position`` or, if that is None, as of the first step.
    """
    latest, cache = store.history.end, store.history.cache
    position = latest if position is None else min(position, latest)
    if end == key + b"\0":
        return (yield from _one_key(store, name_of(key), position))
    if position == latest and store.order.is_sorted:
        return store.between(key, end)
    revision = cache.get(position)
    if revision is not None and latest - revision.end <= UPDATE_STEPS * STEP_EVENTS:
        for part in reversed([*store.history.newest_first(revision.end)]):
            for name, before in zip(part.names, part.before, strict=True):
                revision.before.setdefault(name, before)
        revision.end = max(revision.end, latest)
        found = store.listed(revision.index.names(key, end), revision.before)
    else:
        current, values = store.values, PastValues(store)
        index = yield from _undo(store, values, position)
        revision = PastRevision(index, len(values), values.before, latest)
        found = RangeRows(index.names(key, end), current, values.listing)
    if latest - position >= CACHED_EVENTS:
        cache.put(position, revision)
    return found


def _undo(store: KvStore, values: PastValues, position: int) -> Steps[KeyIndex]:
    """Move ``values`` back to a history position, and return their index."""
    current = store.order
    if current.is_sorted:
        current.index()  # otherwise each copy would sort the same keys
    order = current.frozen(values)
    for part in _newest_first(store, position):
        if part is None:
            yield
        else:
            values.undo(part, order)
    yield from chain(order.sort_keys(), current.sort_keys())  # the latter, to spare the next reader a copy
    return order.index()


def _one_key(store: KvStore, name: str, position: int) -> Steps[Listing]:
    value = store.values.get(name)
    for part in _newest_first(store, position):
        if part is None:
            yield
        elif name in part.names:
            value = part.before[part.names.index(name)]
    return [] if value is None else [(name, value)]


def _newest_first(store: KvStore, position: int) -> Iterator[HistoryPart | None]:
    """Yield the events from ``position`` on, newest part first, and None where a step must end."""
    events = 0
    for part in store.history.newest_first(position):
        yield part
        events += len(part.names)
        if events >= STEP_EVENTS:
            events = 0
            yield None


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

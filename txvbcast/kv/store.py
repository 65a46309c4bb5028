"""What the built-in key-value store holds: keys in their order, what they held before, and leases.

The resource manager in ``kv.py`` performs transactions on it; ``executor.py`` those that concern several keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from itertools import chain, groupby, islice
from typing import Any, Final
from weakref import WeakSet

import attrs
from zope.interface import implementer

from txvbcast.interfaces import IScannableRows, ITable
from txvbcast.kv.dirty_keys import STEP_KEYS, DirtyKeys
from txvbcast.kv.history import CHANGE_BYTES, KeyHistory
from txvbcast.kv.sorted_keys import SortedKeys
from txvbcast.wire.key_names import FIRST_TEXT, MARK, behind, first_text, key_of, name_of, name_of_text, text_of
from txvbcast.wire.kv_values import StoredValue

#: The least amount by which a revision jump raises the revision.
REVISION_JUMP: Final = 10**9
#: A scan of all keys merges this many keys of each sorted run at a time, which keeps its steps short.
SCAN_AHEAD_KEYS: Final = 16


@attrs.define(eq=False)
class OpenListing:
    """One that somebody still reads.

    :ivar before: what has been written since the moment that it shows, as it was then; None: it was not there.
    """

    before: dict[str, StoredValue | None] = attrs.field(factory=dict)


@implementer(ITable, IScannableRows)
@attrs.define(eq=False)
class Numbers:
    """Numbers by name, as a table on disk."""

    row_type = int
    now: dict[str, int] = attrs.field(factory=dict)
    _changed: dict[str, int | None] = attrs.field(factory=dict)

    def put(self, name: str, number: int) -> None:
        """Give one another value."""
        self.now[name] = self._changed[name] = number

    def remove(self, name: str) -> None:
        """Let one go."""
        del self.now[name]
        self._changed[name] = None

    def changed_rows(self) -> dict[str, Any]:
        """Those that were set since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, int]]:
        """Return all numbers as they are now."""
        return iter(self.now.copy().items())

    def restore_rows(self, rows: dict[str, int], seq: int) -> None:
        """Go on with these."""
        self.now, self._changed = rows, {}


class KvStore:
    """Keys by the names that ``key_names`` gives them.

    :ivar revision: rises by one with each transaction that changes something; 0: the cluster's level knows of none.
    :ivar performed: the entry of the log that was performed last.
    :ivar leases: the full time of each in seconds, by its id as text; held: the names of the keys that go with them.
    :ivar listings: those that are to hear of every change before it is made.
    """

    def __init__(self) -> None:
        self.values: dict[str, StoredValue] = {}
        self.changes = DirtyKeys(self.values)
        self.performed = 0
        self.order = SortedKeys(self.values)
        self.history = KeyHistory()
        self.revision = 0
        self.leases = Numbers()
        self.held: dict[int, set[str]] = {}
        self.listings: WeakSet[OpenListing] = WeakSet()
        self._counters = Numbers()

    @property
    def tables(self) -> Mapping[str, Any]:
        """What goes to disk besides the keys."""
        return {"history": self.history, "leases": self.leases, "counters": self._counters}

    def restore_rows(self, rows: dict[str, StoredValue], seq: int) -> None:
        """Replace the keys by those as of ``seq``; the tables are restored by then."""
        self.values, self.changes, self.performed = rows, DirtyKeys(rows, seq), seq
        self.order = SortedKeys(rows)
        self.listings.clear()  # they go on with what was
        self.revision = self._counters.now.get("revision", 0)
        self.history.is_brief = "brief" in self._counters.now
        self.history.origin = self._counters.now.get("history_origin", 0)
        self.history.complete(rows)
        self.held = {int(lease): set() for lease in self.leases.now}
        for name, value in rows.items() if self.held else ():
            if value.lease:
                self.held[value.lease].add(name)

    # --- writing ------------------------------------------------------------------------------

    def begin_revisions(self, revision: int) -> None:
        """From now on changes are counted, and keys may be any bytes."""
        if self.revision:
            return
        self.revision = revision
        self._counters.put("revision", revision)
        self._counters.put("begun", revision if self.values else 0)
        for text in [name for name in self.values if name < FIRST_TEXT]:
            name, value = name_of_text(text), self.values.pop(text)
            self._note_change(text, value)
            self._note_change(name, None)
            self.changes.period.hidden |= {text, name}
            self.values[name] = value
            self.order.added += 1

    def begin_brief_history(self) -> None:
        """From now on every member reads states that leave out what follows from the rest."""
        self.history.is_brief = True
        self._counters.put("brief", 1)

    def compact(self, revision: int) -> None:
        """Nobody is to read an earlier one."""
        self._counters.put("compacted", revision)

    def jump_revision(self, min_revision: int, seq: int) -> None:
        """Raise the revision far ahead at entry ``seq`` and compact all earlier history. Keys keep their revisions."""
        self.begin_revisions(seq)
        self.revision = max(self.revision + REVISION_JUMP, min_revision)
        self.compact(self.revision)
        self.history.restart()
        self._counters.put("revision", self.revision)
        self._counters.put("history_origin", self.history.origin)
        self._counters.put("jump_seq", seq)

    def write(self, name: str, content: bytes, lease: int, seq: int, revision: int) -> None:
        """Have a key hold ``content`` as of ``revision``, and go with ``lease``."""
        row = self.values.get(name)
        if row is None:
            value = StoredValue(content, seq, revision, revision, 1, lease)
            self.order.added += 1
        else:
            value = StoredValue(content, seq, row.created or row.version, revision, row.count + 1, lease)
            self.let_go(name, row)
        if lease:
            self.held[lease].add(name)
        self._remember(name, value, row)
        self.values[name] = value

    def remove(self, name: str, seq: int) -> None:
        """Delete a key that is there, as a change of its own."""
        if self.revision:
            self.revision += 1
        self.delete(name, seq, self.revision)

    def delete(self, name: str, seq: int, revision: int) -> None:
        """Delete a key that is there."""
        row = self.values.pop(name)
        self.let_go(name, row)
        self._remember(name, StoredValue(b"", seq, 0, revision, 0), row)
        self.changes.period.hidden.add(name)

    def on_performed(self, seq: int, size_bytes: int) -> None:
        """Transactions of that entry were performed, in which there were so many bytes."""
        self.performed = seq
        if self.revision:
            self._counters.put("revision", self.revision)
            part = self.history.latest
            part.size_bytes += size_bytes
            if part.is_full:
                self.history.begin_part()

    def let_go(self, name: str, row: StoredValue) -> None:
        """A key does not go with its lease any more."""
        if row.lease:
            self.held[row.lease].discard(name)

    def _note_change(self, name: str, row: StoredValue | None) -> None:
        period = self.changes.period
        if (row is None or row.version <= period.since) and name not in period.hidden:
            self.changes.note({name: row})

    def _remember(self, name: str, after: StoredValue, before: StoredValue | None) -> None:
        self._note_change(name, before)
        for listing in self.listings or ():  # to begin to go through a WeakSet takes long
            listing.before.setdefault(name, before)
        if not self.revision:
            return
        part = self.history.latest
        part.names.append(name)
        part.after.append(after)
        part.before.append(before)
        part.size_bytes += CHANGE_BYTES + (0 if before is None else len(before.value))

    # --- reading ------------------------------------------------------------------------------

    def name(self, text: str) -> str:
        """By which the store keeps the key ``text``."""
        return name_of_text(text) if self.revision else text

    def version(self, text: str) -> int:
        """The seq of the entry that has written the key ``text``; 0: it is not there."""
        found = self.values.get(self.name(text))
        return 0 if found is None else found.version

    def texts(self, prefix: str, after: str) -> Iterator[tuple[str, StoredValue]]:
        """The keys that are text and begin with ``prefix``, behind ``after``."""
        if not self.revision:
            return self.listed(self.order.between(prefix, behind(prefix), after))
        end = behind(prefix)
        begin, last = max(prefix.encode(), after.encode() + b"\0"), None if end is None else _bytes(end)
        found = ((text_of(name), value) for name, value in self.between(begin, last))
        return ((text, value) for text, value in found if text is not None)

    @property
    def compacted_at(self) -> int:
        """What somebody has compacted last; -1: nobody has."""
        return self._counters.now.get("compacted", -1)

    @property
    def compacted(self) -> int:
        """The first revision as of which the store can be read; -1: any."""
        return max(self.compacted_at, self._counters.now.get("begun") or -1, self.history.dropped or -1)

    @property
    def watched_from(self) -> int:
        """The first revision whose changes are all known."""
        begun = self._counters.now.get("begun", 0)
        unknown = max(begun, self.history.dropped)
        return max(self.compacted_at, unknown + 1 if unknown else 0)

    @property
    def watched_after(self) -> int:
        """Of all entries of the log behind this one the changes are known."""
        history = self.history
        place = history.position_after(self.watched_from - 1)
        if place == history.origin:
            return self._counters.now.get("jump_seq") or self._counters.now.get("begun", 0)
        last = next(history.since(place - 1))  # or the first that is kept: what is gone may have been in its entry, too
        return last.after.version

    def between(self, key: bytes, end: bytes | None, place: int | None = None) -> Iterator[tuple[str, StoredValue]]:
        """The keys from ``key`` to before ``end`` (None: all that follow) with what they hold, in the order of bytes.

        They stay as they are now, whatever is written while somebody reads.

        :param place: as they were after so many changes.
        """
        before = {} if place is None else self.history.undone(place)
        names = self._names(key, end)
        if before:
            gone = [name for name, value in before.items() if value is not None and name not in self.values]
            found = sorted((key_of(name), name) for name in gone)
            others = (name for bytes_, name in found if bytes_ >= key and (end is None or bytes_ < end))
            names = (name for name, _ in groupby(merge(names, others, key=key_of)))
        return self.listed(names, before)

    def listed(
        self, names: Iterable[str], before: dict[str, StoredValue | None] | None = None
    ) -> Iterator[tuple[str, StoredValue]]:
        """What these keys hold now, or held where ``before`` says so; those that are not there are left out."""
        listing = OpenListing({} if before is None else before)
        self.listings.add(listing)
        return _shown(self.values, listing, iter(names))

    def all_rows(self) -> Iterator[tuple[str, StoredValue] | None]:
        """Return all keys as they are now, in any order, without copying them. None marks a pause."""
        early = OpenListing()
        self.listings.add(early)
        return self._scan(early)

    def _scan(self, early: OpenListing) -> Iterator[tuple[str, StoredValue] | None]:
        """Sorting takes several steps, and misses keys deleted meanwhile. ``early`` has all keys changed until then."""
        yield from self.order.sort_keys()
        self.listings.discard(early)
        late, names = OpenListing(), self.order.between("", None, "", SCAN_AHEAD_KEYS)
        self.listings.add(late)
        while some := [*islice(names, STEP_KEYS)]:
            yield from _shown(self.values, late, (name for name in some if name not in early.before))
            yield None
        yield from ((name, value) for name, value in early.before.items() if value is not None)

    def _names(self, key: bytes, end: bytes | None) -> Iterator[str]:
        """The names in a span; some keys may be gone."""
        if end == key + b"\0":
            return iter((name_of(key),))
        last = FIRST_TEXT if end is None else MARK + end.decode("latin-1")
        marked = self.order.between(MARK + key.decode("latin-1"), last, "")
        text, last_text = first_text(key), None if end is None else first_text(end)
        texts = iter(()) if text is None else self.order.between(max(text, FIRST_TEXT), last_text, "")
        first = next(marked, None)
        return texts if first is None else merge(chain([first], marked), texts, key=key_of)


def _bytes(text: str) -> bytes:
    """Those of a text that is only compared with."""
    return text.encode(errors="surrogatepass")


def _shown(
    values: Mapping[str, StoredValue], listing: OpenListing, names: Iterator[str]
) -> Iterator[tuple[str, StoredValue]]:
    """What ``values`` held for ``names`` at the moment that the listing shows."""
    for name in names:
        found = listing.before[name] if name in listing.before else values.get(name)
        if found is not None:
            yield name, found

"""The latest changes of a key-value store, each with what was there before.

Watches begin in the past with them, and a store is read as it was.  How many are kept follows from the log, so it is
the same on every node.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby, islice, pairwise
from operator import attrgetter
from typing import Any, Final

import attrs
import msgspec
from msgspec.structs import astuple
from zope.interface import implementer

from txvbcast.interfaces import IScannableRows, ITable
from txvbcast.wire.kv_values import KeyEvent, StoredValue

#: Changes that are kept, at least; and bytes of keys and values, at most.
CHANGES: Final = 100_000
BYTES_MAX: Final = 64 << 20
#: A part is full with so many changes, or bytes. It goes to disk in one go, so it has less than twice as many.
PART_CHANGES: Final = 256
PART_BYTES: Final = 80 << 10
#: What a change counts besides its payload.
CHANGE_BYTES: Final = 64


class HistoryPart(msgspec.Struct, array_like=True):
    """Consecutive changes, in three columns.

    The columns of a finished part are tuples, because the garbage collector stops tracking a tuple that holds only
    untracked objects. With lists, every full collection would spend about 7 ms on a full history.

    :ivar first: how many changes had ever been before them.
    :ivar size_bytes: what they count.
    """

    first: int
    names: Sequence[str]
    after: Sequence[StoredValue]
    before: Sequence[StoredValue | None]
    size_bytes: int = 0

    @property
    def end(self) -> int:
        """How many there had been with them."""
        return self.first + len(self.names)

    @property
    def is_full(self) -> bool:
        """Whether the next entry's changes begin another part."""
        return len(self.names) >= PART_CHANGES or bool(self.names) and self.size_bytes >= PART_BYTES

    def copy(self) -> HistoryPart:
        """Return a finished copy, which does not grow with this part."""
        return self._some(0, len(self.names), self.size_bytes)

    def divided(self) -> list[HistoryPart]:
        """The same in parts that are all full, but not much more, unless single changes are."""
        size = len(self.names)
        count = min(size, max(size // PART_CHANGES, self.size_bytes // PART_BYTES))
        if count <= 1:
            return [self.copy()]
        places = [size * number // count for number in range(count + 1)]
        return [self._some(begin, end, self.size_bytes // count) for begin, end in pairwise(places)]

    def _some(self, begin: int, end: int, size_bytes: int) -> HistoryPart:
        names, after, before = self.names[begin:end], self.after[begin:end], self.before[begin:end]
        return HistoryPart(self.first + begin, tuple(names), tuple(after), tuple(before), size_bytes)

    def since(self, place: int) -> Iterator[KeyEvent]:
        """Those from ``place`` on."""
        begin = max(0, place - self.first)
        return map(KeyEvent, self.names[begin:], self.after[begin:], self.before[begin:])


class OpenPart(HistoryPart):
    """The latest part, to which the store appends changes."""

    names: list[str] = msgspec.field(default_factory=list)
    after: list[StoredValue] = msgspec.field(default_factory=list)
    before: list[StoredValue | None] = msgspec.field(default_factory=list)


class _OnDisk(msgspec.Struct, array_like=True):
    """A part in a state.  None in ``after``: what the key held before its next change, or holds now."""

    first: int
    names: Sequence[str]
    after: list[StoredValue | None]
    before: Sequence[StoredValue | None]
    size_bytes: int


def _handed_over(
    parts: dict[str, HistoryPart | None], is_brief: bool
) -> Iterator[tuple[str, HistoryPart | _OnDisk | None]]:
    """The oldest first: each is let go of about when the history drops it."""
    for name in list(parts):
        part = parts.pop(name)
        if part is None or not is_brief:
            yield name, part
        else:
            deleted = [None if value.count else value for value in part.after]
            yield name, _OnDisk(part.first, part.names, deleted, part.before, part.size_bytes)


_decode = msgspec.msgpack.Decoder(_OnDisk).decode
_modified = attrgetter("modified")
_version = attrgetter("version")
_first = attrgetter("first")


@implementer(ITable, IScannableRows)
@attrs.define(eq=False)
class KeyHistory:
    """All parts that are kept, the last of which grows.

    Changes are numbered, from 0: a **place** is how many there had been before.

    :ivar is_brief: whether states may leave out values that follow from the rest.
    :ivar origin: the position at which the history was last restarted, or 0.
    """

    row_type = msgspec.Raw  # most parts on disk were dropped in a later state, and are not read
    parts: list[HistoryPart] = attrs.field(factory=lambda: [OpenPart(0)])
    is_brief: bool = False
    origin: int = 0
    _changed: dict[str, HistoryPart | None] = attrs.field(factory=dict)
    _size_bytes: int = 0  # of all but the latest part

    @property
    def latest(self) -> OpenPart:
        """The part that grows."""
        part = self.parts[-1]
        assert isinstance(part, OpenPart)
        return part

    @property
    def end(self) -> int:
        """How many changes there have ever been."""
        return self.latest.end

    def begin_part(self) -> None:
        """The latest part is full, and everything in its last entry of the log was performed."""
        latest = self.latest
        parts = latest.divided()
        self._changed.update({str(part.first): part for part in parts})
        self.parts[-1:] = [*parts, OpenPart(latest.end)]
        self._size_bytes += sum([part.size_bytes for part in parts])
        self._drop()

    def _drop(self) -> None:
        """Let go of whole entries that need not be kept; the latest stays, since it says how far what is gone went."""
        size_bytes, gone = self._size_bytes, 0
        for place, (part, following) in enumerate(pairwise(islice(self.parts, len(self.parts) - 1)), 1):
            if size_bytes <= BYTES_MAX and self.end - following.first < CHANGES:
                break
            size_bytes -= part.size_bytes
            if following.after[0].version != part.after[-1].version:
                gone, self._size_bytes = place, size_bytes
        self._changed.update(dict.fromkeys([str(part.first) for part in self.parts[:gone]]))
        del self.parts[:gone]

    def restart(self) -> None:
        """Discard all changes and skip one position, so that even a reader who was up to date sees a gap."""
        self.origin = self.end + 1
        self._changed.update(dict.fromkeys([str(part.first) for part in self.parts]))
        self._changed[str(self.origin)] = HistoryPart(self.origin, (), (), ())  # snapshots must keep the position
        self.parts, self._size_bytes = [OpenPart(self.origin)], 0

    # --- looking back ---------------------------------------------------------------------

    @property
    def begin(self) -> int:
        """The first place at which is known what was there."""
        return self.parts[0].first

    @property
    def dropped(self) -> int:
        """The revision of the latest change that is not kept; 0: all are."""
        oldest = self.parts[0]
        return oldest.after[0].modified - 1 if oldest.first > self.origin and oldest.names else 0

    def since(self, place: int) -> Iterator[KeyEvent]:
        """All changes that are kept, from ``place`` on, in their order; none that come later."""
        begin = max(0, bisect_right(self.parts, place, key=_first) - 1)
        for part in self.parts[begin:]:
            yield from part.since(place)

    def position_after(self, revision: int) -> int:
        """How many changes there had been when the store had that revision."""
        return self._place_behind(revision, _modified)

    def position_after_entry(self, seq: int) -> int:
        """How many there had been with those of that entry of the log."""
        return self._place_behind(seq, _version)

    @property
    def last_seq(self) -> int:
        """The entry of the log with the latest change; 0: there was none."""
        return next((part.after[-1].version for part in reversed(self.parts) if part.after), 0)

    def entries(self, seq: int) -> Iterator[tuple[int, list[KeyEvent]]]:
        """The changes that are kept of each entry of the log behind ``seq``, with its seq."""
        changes = self.since(self.position_after_entry(seq))
        for found, group in groupby(changes, key=lambda change: change.after.version):
            yield found, list(group)

    def _place_behind(self, number: int, number_of: Callable[[StoredValue], int]) -> int:
        for part in reversed(self.parts):
            begin = bisect_right(part.after, number, key=number_of)
            if begin:
                return part.first + begin
        return self.parts[0].first

    def undone(self, place: int) -> dict[str, StoredValue | None]:
        """What every key that was changed since ``place`` held there."""
        found: dict[str, StoredValue | None] = {}
        for part in reversed(self.parts):
            begin = max(0, place - part.first)
            found.update(zip(reversed(part.names[begin:]), reversed(part.before[begin:]), strict=True))
            if part.first <= place:
                break
        return found

    # --- on disk ------------------------------------------------------------------------------

    @property
    def all_rows_changed(self) -> bool:
        """Whether :meth:`changed_rows` would give every part."""
        return str(self.begin) in self._changed

    def changed_rows(self) -> Iterator[tuple[str, Any]]:
        """The parts that have grown since the last call."""
        changed, self._changed = self._changed, {}
        part = self.latest
        if part.names or part.size_bytes:  # entries count that have changed nothing
            changed[str(part.first)] = part.copy()
        return _handed_over(changed, self.is_brief)

    def all_rows(self) -> Iterator[tuple[str, HistoryPart]]:
        """Return all parts as they are now."""
        return ((str(part.first), part) for part in [*self.parts[:-1], self.latest.copy()])

    def restore_rows(self, rows: Mapping[str, msgspec.Raw], seq: int) -> None:
        """Go on with these parts, once :meth:`complete` was called."""
        parts = [OpenPart(*astuple(_decode(row))) for row in rows.values()]
        self.parts = sorted(parts, key=_first) or [OpenPart(0)]
        if self.latest.is_full:  # an empty part is not on disk
            self.parts.append(OpenPart(self.end))
        self._changed, self._size_bytes = {}, sum([part.size_bytes for part in self.parts[:-1]])

    def complete(self, values: Mapping[str, StoredValue]) -> None:
        """Fill in what a state has left out.

        :param values: what the keys hold behind the last change.
        """
        later: dict[str, StoredValue | None] = {}
        for part in reversed(self.parts):
            assert isinstance(part, OpenPart)  # as restore_rows() left it
            after = part.after
            for place, name in reversed(list(enumerate(part.names))):
                after[place] = after[place] or later.get(name) or values[name]
                later[name] = part.before[place]
        self.parts[:-1] = [part.copy() for part in self.parts[:-1]]

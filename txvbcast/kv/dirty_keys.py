"""Track the keys that have changed since the last snapshot, so that the next delta snapshot can include them."""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final
from weakref import ref

import attrs

from txvbcast.runtime.sharded_set import KEYS_FREED_PER_STEP, ShardedSet
from txvbcast.wire.kv_values import StoredValue

#: Number of keys looked up per step.
STEP_KEYS: Final = 300

_Rows = dict[str, StoredValue | None]
#: A batch of rows, or a single None that tells the snapshot writer to yield to the reactor.
_Step = Iterable[tuple[str, StoredValue | None] | None]
_PAUSE: Final = (None,)


@attrs.define(eq=False)
class DirtyPeriod:
    """The keys that changed after log entry ``since``. The next delta snapshot must contain them.

    :ivar names: the names of the changed keys, without duplicates.
    :ivar hidden: the changed keys that cannot be recognized by a version above ``since``, such as deleted keys.
    """

    since: int
    names: list[str] = attrs.field(factory=list)
    hidden: set[str] = attrs.field(factory=set)

    def among(self, rows: _Rows) -> _Rows:
        """Return the subset of ``rows`` that was written after log entry ``since``."""
        since, hidden = self.since, self.hidden
        return {name: row for name, row in rows.items() if row is not None and row.seq > since or name in hidden}


class _PeriodReader:
    """A copy-on-write reader that returns the changed keys' rows as they were when a snapshot was taken.

    Each row is captured when its key is overwritten or when the reader looks it up, whichever happens first.
    """

    def __init__(self, values: Mapping[str, StoredValue], period: DirtyPeriod, following: DirtyPeriod) -> None:
        self._values = values
        self._period = period
        self._following = following
        self._missing = len(period.names)
        self._found: deque[_Rows] = deque()
        self._looked_up: ShardedSet | None = None

    def on_written(self, rows: _Rows) -> None:
        """Save the old rows of keys that are being overwritten, unless they were saved already."""
        if not self._missing:
            return
        rows = self._period.among(rows)
        if self._looked_up is not None:
            rows = {name: rows[name] for name in self._looked_up.without(rows)}
        self._add(rows)

    def find_all(self) -> None:
        """Read the rows of all remaining changed keys immediately.

        This is needed when a new snapshot begins before the previous one has been read completely.
        """
        while self._missing and self._period.names:
            self._look_up()

    def steps(self) -> Iterator[_Step]:
        """Yield the changed keys' rows in batches.

        Afterwards, the reader's memory is freed in small steps to avoid a long pause.
        """
        while self._found or self._missing and self._period.names:
            if self._found:
                yield self._found.popleft().items()
            elif not self._look_up():
                yield _PAUSE
        while self._forget_some():
            yield _PAUSE

    def _look_up(self) -> bool:
        names = self._period.names
        some, names[-STEP_KEYS:] = names[-STEP_KEYS:], ()
        rows = dict(zip(some, map(self._values.get, some), strict=True))
        for name in self._following.among(rows):
            del rows[name]
        self._looked_up = self._looked_up or ShardedSet()
        self._looked_up.add(rows)
        self._add(rows)
        return bool(rows)

    def _add(self, rows: _Rows) -> None:
        if rows:
            self._missing -= len(rows)
            self._found.append(rows)

    def _forget_some(self) -> bool:
        """Free part of this reader's memory. Return whether more remains to be freed."""
        names, hidden, looked_up = self._period.names, self._period.hidden, self._looked_up
        del names[-KEYS_FREED_PER_STEP:]
        for _ in range(min(len(hidden), KEYS_FREED_PER_STEP)):
            hidden.pop()
        if looked_up is not None:
            looked_up.free_some()
        return bool(names or hidden or looked_up is not None and looked_up.shards)


class DirtyKeys:
    """The keys of one key-value store that have changed since the last snapshot.

    Nearly all transactions write keys that are already dirty, and need no bookkeeping. A writer calls :meth:`note` only
    for a key that is not yet dirty.

    :ivar period: the changes since the last snapshot.
    """

    def __init__(self, values: Mapping[str, StoredValue], since: int = 0) -> None:
        self.period = DirtyPeriod(since)
        self._values = values
        self._reading: ref[_PeriodReader] | None = None

    def note(self, rows: _Rows) -> None:
        """Mark keys as dirty. ``rows`` maps each key to its row before the write.

        A snapshot in progress needs the old rows, so call this before the iterator returned by :meth:`take` is advanced
        again.
        """
        self.period.names += rows
        if self._reading is not None and (reading := self._reading()) is not None:
            reading.on_written(rows)

    @property
    def are_all(self) -> bool:
        """Whether every key in the store is known to have changed since the last snapshot."""
        return not self.period.hidden and len(self.period.names) == len(self._values)

    def take(self, seq: int) -> Iterator[tuple[str, StoredValue | None] | None]:
        """Return the dirty keys with their current rows, or None for a deleted key.

        Later writes do not affect the result. The set of dirty keys is then cleared, and tracks the changes after log
        entry ``seq``.
        """
        if self._reading is not None and (earlier := self._reading()) is not None:
            earlier.find_all()
        period, self.period = self.period, DirtyPeriod(seq)
        reading = _PeriodReader(self._values, period, self.period)
        self._reading = ref(reading)
        return chain.from_iterable(reading.steps())

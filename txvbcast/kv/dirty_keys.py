"""Which keys have changed since the state was last put on disk, and what they held at that moment."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final
from weakref import ref

import attrs

from txvbcast.runtime.sharded_set import FORGOTTEN_KEYS, ShardedSet
from txvbcast.wire.kv_values import StoredValue

#: So many keys are looked up at a time.
STEP_KEYS: Final = 300

_Rows = dict[str, StoredValue | None]
#: Rows, or one None: time for other work.
_Step = Iterable[tuple[str, StoredValue | None] | None]
_PAUSE: Final = (None,)


@attrs.define(eq=False)
class DirtyPeriod:
    """What has changed behind one entry of the log.

    :ivar names: of the keys, each once.
    :ivar hidden: those of them that have no row now, or one with an old version.  Of the others their rows tell it.
    """

    since: int
    names: list[str] = attrs.field(factory=list)
    hidden: set[str] = attrs.field(factory=set)

    def among(self, rows: _Rows) -> _Rows:
        """Those of these rows that it has led to."""
        since, hidden = self.since, self.hidden
        return {name: row for name, row in rows.items() if row is not None and row.version > since or name in hidden}


class _Reading:
    """The rows that one period has left, while the next one goes on.

    A row is found by whoever comes first: who writes its key, or who looks it up.
    """

    def __init__(self, values: Mapping[str, StoredValue], period: DirtyPeriod, following: DirtyPeriod) -> None:
        self._values = values
        self._period = period
        self._following = following
        self._missing = len(period.names)
        self._found: deque[_Rows] = deque()
        self._looked_up: ShardedSet | None = None

    def on_written(self, rows: _Rows) -> None:
        """These are replaced, for the first time in the next period."""
        if not self._missing:
            return
        rows = self._period.among(rows)
        if self._looked_up is not None:
            rows = {name: rows[name] for name in self._looked_up.without(rows)}
        self._add(rows)

    def find_all(self) -> None:
        """At once: the next period ends, too."""
        while self._missing and self._period.names:
            self._look_up()

    def steps(self) -> Iterator[_Step]:
        """All rows; then what was kept for them goes."""
        while self._found or self._missing and self._period.names:
            if self._found:
                yield self._found.popleft().items()
            elif not self._look_up():
                yield _PAUSE
        while self._forget_some():
            yield _PAUSE

    def _look_up(self) -> bool:
        """Some more; whether any of them was still there."""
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
        """Whether there is more."""
        names, hidden, looked_up = self._period.names, self._period.hidden, self._looked_up
        del names[-FORGOTTEN_KEYS:]
        for _ in range(min(len(hidden), FORGOTTEN_KEYS)):
            hidden.pop()
        if looked_up is not None:
            looked_up.forget_some()
        return bool(names or hidden or looked_up is not None and looked_up.sets)


class DirtyKeys:
    """Those of one store.

    Nearly all transactions write keys that have changed already, and of those nothing is noted: whoever writes a key
    that is not among those of the period calls :meth:`note`.

    :ivar period: since the state was last put on disk.
    """

    def __init__(self, values: Mapping[str, StoredValue], since: int = 0) -> None:
        self.period = DirtyPeriod(since)
        self._values = values
        self._reading: ref[_Reading] | None = None

    def note(self, rows: _Rows) -> None:
        """These keys have changed for the first time, and nobody has read since; they held these rows."""
        self.period.names += rows
        if self._reading is not None and (reading := self._reading()) is not None:
            reading.on_written(rows)

    @property
    def are_all(self) -> bool:
        """Whether it is known that no key is as it was."""
        return not self.period.hidden and len(self.period.names) == len(self._values)

    def take(self, seq: int) -> Iterator[tuple[str, StoredValue | None] | None]:
        """What has changed, as it is now, whatever is written while somebody reads; the row None: the key is gone.

        From here on only what comes behind ``seq`` counts.
        """
        if self._reading is not None and (earlier := self._reading()) is not None:
            earlier.find_all()
        period, self.period = self.period, DirtyPeriod(seq)
        reading = _Reading(self._values, period, self.period)
        self._reading = ref(reading)
        return chain.from_iterable(reading.steps())

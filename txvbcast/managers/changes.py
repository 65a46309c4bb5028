"""Which keys have changed since the state was last put on disk, and what they held at that moment."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final
from weakref import ref

from txvbcast.managers.untracked import untrack
from txvbcast.wire.kv_values import Value

#: So many rows are looked up at a time.
STEP_ROWS: Final = 128
#: Among how many dictionaries the rows for one reader are divided: a large one takes long to grow, and to go.
DICTIONARIES: Final = 64

_Rows = dict[str, Value | None]


class _Before:
    """What has been written since somebody began to read, as it was then; None: it was not there."""

    def __init__(self) -> None:
        self.divided: list[_Rows] = [{} for _ in range(DICTIONARIES)]

    def keep(self, rows: _Rows) -> None:
        """These, too, unless they were written before."""
        divided = self.divided
        for name, row in rows.items():
            divided[hash(name) % DICTIONARIES].setdefault(name, row)

    def take(self, names: Iterable[str], values: Mapping[str, Value]) -> list[tuple[str, Value | None]]:
        """What these keys held then."""
        divided = self.divided
        return [
            (name, rows.pop(name) if name in (rows := divided[hash(name) % DICTIONARIES]) else values.get(name))
            for name in names
        ]


class Changes:
    """Those of one store.

    Nearly all transactions write keys that have changed already.  Of those nothing is noted, and their rows tell it:
    whoever writes a key that is not there, or whose version is not above :attr:`since`, calls :meth:`note`, unless the
    key is hidden.

    :ivar since: the entry of the log behind which changes count.
    :ivar hidden: keys that have changed, and have no row now, or one with an old version.
    :ivar kept_in_vain: for one who has read all; whoever performs an entry lets go of one of these.
    """

    def __init__(self, values: Mapping[str, Value], since: int = 0) -> None:
        self.since = since
        self.hidden: set[str] = set()
        self.kept_in_vain: list[_Rows] = []
        self._values = values
        self._names: list[str] = []
        untrack(self._names)
        self._read: list[ref[_Before]] = []  # of those who are still given the rows of earlier calls

    def note(self, rows: _Rows) -> None:
        """These keys have changed for the first time, and nobody has read since; they held these rows."""
        self._names += rows
        for reference in self._read:
            before = reference()
            if before is not None:
                before.keep(rows)

    @property
    def are_all(self) -> bool:
        """Whether it is known that no key is as it was."""
        return not self.hidden and len(self._names) == len(self._values)

    def take(self, seq: int) -> Iterator[tuple[str, Value | None]]:
        """What has changed, as it is now, whatever is written while somebody reads; None: the key is gone.

        From here on only what comes behind ``seq`` counts.
        """
        names, hidden = self._names, self.hidden
        self._names, self.hidden, self.since = [], set(), seq
        untrack(self._names)
        before = _Before()
        self._read = [*filter(lambda reference: reference() is not None, self._read), ref(before)]
        return chain.from_iterable(self._rows(names, hidden, before))

    def _rows(self, names: list[str], hidden: set[str], before: _Before) -> Iterator[list[tuple[str, Value | None]]]:
        while names:
            some, names[-STEP_ROWS:] = names[-STEP_ROWS:], ()
            for _ in range(min(len(hidden), STEP_ROWS)):
                hidden.pop()
            yield before.take(some, self._values)
        self.kept_in_vain = list(filter(None, before.divided))

"""Which keys have changed since the state was last put on disk, and what they held at that moment."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any
from weakref import ref

import attrs

from txvbcast.managers.untracked import untrack
from txvbcast.wire.kv_values import Value


@attrs.define(eq=False)
class Listing:
    """One that somebody still reads.

    :ivar before: what has been written since the moment that it shows, as it was then; None: it was not there.
    """

    before: dict[str, Value | None] = attrs.field(factory=dict)
    __weakref__: Any = attrs.field(init=False, repr=False)


class Changes:
    """Those of one store.

    Nearly all transactions write keys that have changed already.  Of those nothing is noted, and their rows tell it:
    whoever writes a key that is not there, or whose version is not above :attr:`since`, calls :meth:`note` first.

    :ivar since: the entry of the log behind which changes count.
    """

    def __init__(self, values: Mapping[str, Value], since: int = 0) -> None:
        self.since = since
        self._values = values
        self._names: list[str] = []
        untrack(self._names)
        self._hidden: set[str] = set()  # they have changed, and their rows do not tell it
        self._read: list[ref[Listing]] = []  # of those who are still given the rows of earlier calls
        self._over: dict[str, Value | None] = {}  # of one who has read all; to let go of it in one go would take long

    def note(self, name: str, row: Value | None) -> None:
        """A key that holds ``row`` is about to change."""
        if self._over:
            self._over.popitem()
        if name in self._hidden:
            return
        self._names.append(name)
        for reference in self._read:
            listing = reference()
            if listing is not None:
                listing.before.setdefault(name, row)

    def hide(self, name: str) -> None:
        """A key has changed, and has no row now, or one with an old version."""
        self._hidden.add(name)

    @property
    def are_all(self) -> bool:
        """Whether it is known that no key is as it was."""
        return not self._hidden and len(self._names) == len(self._values)

    def take(self, seq: int) -> Iterator[tuple[str, Value | None]]:
        """What has changed, as it is now, whatever is written while somebody reads; None: the key is gone.

        From here on only what comes behind ``seq`` counts.
        """
        names, hidden = self._names, self._hidden
        self._names, self._hidden, self.since = [], set(), seq
        untrack(self._names)
        listing = Listing()
        self._read = [*filter(lambda reference: reference() is not None, self._read), ref(listing)]
        return self._rows(names, hidden, listing)

    def _rows(self, names: list[str], hidden: set[str], listing: Listing) -> Iterator[tuple[str, Value | None]]:
        values, before = self._values, listing.before
        while names:
            name = names.pop()
            if hidden:
                hidden.pop()
            yield name, before.pop(name) if name in before else values.get(name)
        self._over = before

"""Key listings, which show a range of a key-value store as it was when they were opened."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import attrs

from txvbcast.kv.key_index import Names
from txvbcast.wire.kv_values import StoredValue


def dict_with_hashes() -> dict[str, Any]:
    """Return an empty dictionary that grows with shorter pauses.

    CPython omits the hashes from a dictionary that has had only string keys, and then visits every key to resize it.
    """
    rows: dict[Any, Any] = {None: None}
    del rows[None]
    return rows


@attrs.define(eq=False)
class OpenListing:
    """A key listing that is still being read.

    :ivar before: the original values of the keys that were written after the listing was opened. None marks a key that
        did not exist.
    """

    before: dict[str, StoredValue | None] = attrs.field(factory=dict_with_hashes)

    def rows(self, values: Mapping[str, StoredValue], names: Iterable[str]) -> Iterator[tuple[str, StoredValue]]:
        """Yield the values that the keys ``names`` had when the listing was opened, given the current ``values``."""
        before = self.before
        for name in names:
            found = before[name] if name in before else values.get(name)
            if found is not None:
                yield name, found


@attrs.define(eq=False)
class RangeRows:
    """The keys of a range with their values, in byte order. Counting them reads none of them."""

    _names: Names
    _values: Mapping[str, StoredValue]
    _listing: OpenListing

    def __len__(self) -> int:
        return len(self._names)

    def __iter__(self) -> Iterator[tuple[str, StoredValue]]:
        return self._listing.rows(self._values, self._names)

    def __reversed__(self) -> Iterator[tuple[str, StoredValue]]:
        return self._listing.rows(self._values, reversed(self._names))


#: The result of reading a key range or a single key. Later writes do not affect it.
Listing = RangeRows | Sequence[tuple[str, StoredValue]]

"""Decode a received snapshot without a second copy of the rows that the node already has."""

from collections.abc import Mapping
from itertools import islice
from typing import Any, Final

import attrs

from txvbcast.errors import StoreError
from txvbcast.runtime.steps import Steps

#: The number of rows that one step examines.
STEP_ROWS: Final = 8192

#: Placeholders for a row that no delta has had so far, and for one that a later delta must replace or delete.
_UNSEEN: Final = None
_OUTDATED: Final = Ellipsis


@attrs.define(eq=False)
class SharedRows:
    """A resource manager's immutable rows, which a decoded snapshot uses in place of equal ones.

    :ivar seq: the rows reflect at least this entry. A row of an earlier delta that differs from them is outdated.
    """

    current: Mapping[str, Any]
    seq: int

    def add_keys(self, rows: dict[str, Any]) -> Steps[None]:
        """Put the current keys into the empty dictionary ``rows``, so that they are shared too."""
        keys = list(self.current)
        while keys:
            rows.update(dict.fromkeys(keys[-STEP_ROWS:], _UNSEEN))
            del keys[-STEP_ROWS:]
            yield

    def add(self, rows: dict[str, Any], decoded: Mapping[str, Any], delta_seq: int) -> None:
        """Add decoded rows of the delta that ends at ``delta_seq`` to ``rows``."""
        current, is_earlier = self.current, delta_seq < self.seq
        for key, row in decoded.items():
            own = current.get(key)
            rows[key] = own if own == row else _OUTDATED if is_earlier else row


def remove_placeholders(rows: dict[str, Any]) -> Steps[None]:
    """Complete the rows that :class:`SharedRows` has collected from all deltas.

    :raises StoreError: an outdated row was never replaced, so this node's rows do not follow from the same log.
    """
    items, unseen = iter(rows.items()), []
    for _ in range(0, len(rows), STEP_ROWS):
        for key, row in islice(items, STEP_ROWS):
            if row is _UNSEEN:
                unseen.append(key)
            elif row is _OUTDATED:
                raise StoreError("its earlier rows differ from this node's data")
        yield
    while unseen:
        del rows[unseen.pop()]
        if not len(unseen) % STEP_ROWS:
            yield

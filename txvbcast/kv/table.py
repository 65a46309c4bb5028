"""The small tables that a key-value store saves in snapshots next to its keys, such as its counters and leases."""

from collections.abc import Iterator
from typing import Any

from zope.interface import implementer

from txvbcast.interfaces import IScannableRows, ITable


@implementer(ITable, IScannableRows)
class Table[Row]:
    """A table of immutable rows by name, which tracks its changes for the next snapshot.

    :ivar now: the current rows.
    """

    def __init__(self, row_type: type[Row]) -> None:
        self.row_type = row_type
        self.now: dict[str, Row] = {}
        self._changed: dict[str, Row | None] = {}

    def put(self, name: str, row: Row) -> None:
        """Set the row called ``name``."""
        self.now[name] = self._changed[name] = row

    def remove(self, name: str) -> None:
        """Delete the row called ``name``, if it exists."""
        if self.now.pop(name, None) is not None:
            self._changed[name] = None

    def changed_rows(self) -> dict[str, Any]:
        """Return the rows that were set or deleted since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, Row]]:
        """Return a copy of all names and rows, for a full snapshot."""
        return iter(self.now.copy().items())

    def restore_rows(self, rows: dict[str, Row], seq: int) -> None:
        """Replace all rows with ``rows``."""
        self.now, self._changed = rows, {}

"""The protocols of built-in resource managers."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

from txvbcast.runtime.steps import Steps


@runtime_checkable
class Validator(Protocol):
    """A built-in resource manager that keeps harmful transactions out of the log."""

    def harmful_payloads(self, payloads: Sequence[bytes], origin: int, /) -> Mapping[int, str]:
        """Return the reason for rejecting each harmful payload, by offset.

        :param origin: the node that created or forwarded the payloads, or 0 for a client of this node.
        """


@runtime_checkable
class SizedManager(Protocol):
    """A built-in resource manager that knows its size, so that a node notices a large deletion without a snapshot."""

    def snapshot_row_bytes(self) -> int:
        """Return the approximate size of the manager's current rows and tables in a snapshot."""


@runtime_checkable
class StagingManager(Protocol):
    """A built-in resource manager that installs a received snapshot without blocking the node."""

    def shareable_rows(self) -> tuple[Mapping[str, Any], Mapping[str, Mapping[str, Any]], int]:
        """Return the current, immutable rows of the manager and of some tables, and the entry that they reflect."""

    def stage_rows(self, rows: dict[str, Any], tables: Mapping[str, dict[str, Any]], /) -> Steps[Any]:
        """Do the long work of restoring rows in advance. This may change the rows, but not the manager."""

    def use_staged(self, staged: Any, /) -> Steps[None]:
        """Use the result of :meth:`stage_rows` for the next restore. Return the steps that then free the old data."""


class ChecksumView(Protocol):
    """A fixed view of a database for a corruption check.

    :ivar columns: equal on two nodes exactly if their checksums can be compared.
    :ivar table_sums: the row count and checksum of each table after :meth:`compute`, for the log. It is optional.
    """

    columns: str

    def compute(self) -> Awaitable[int]:
        """Return the checksum of all rows."""

    def close(self) -> None:
        """Release the view."""


@runtime_checkable
class ComparedDatabase(Protocol):
    """A built-in streaming manager whose database is compared in corruption checks."""

    def open_checksum(self, is_periodic: bool = False, /) -> Awaitable[ChecksumView]:
        """Fix a view of the state as of the last ``commit``. A periodic check's view must yield to transactions."""

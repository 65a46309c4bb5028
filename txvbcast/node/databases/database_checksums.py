"""Checksum the databases for a corruption check."""

from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.node.databases.database_calls import DatabaseCalls
from txvbcast.node.databases.database_views import DatabaseView

log = Logger("txvbcast.node.databases")


class DatabaseChecksums:
    """The checksums of some databases as of their last commit, which are computed while later entries are applied.

    :param on_progress: called whenever a database begins to be read, or has finished, failed or been cancelled.
    :ivar results: the columns and the checksum of each database, by name. One that has failed is left out.
    :ivar tables: the row count and checksum of each table, by the name of the manager and then of the table.
    """

    def __init__(self, on_progress: Callable[[], None]) -> None:
        self.results: dict[str, tuple[str, int]] = {}
        self.tables: dict[str, Mapping[str, tuple[int, str]]] = {}
        self._on_progress = on_progress
        self._views: dict[str, DatabaseView | None] = {}  # of the unfinished checksums

    def begin(self, databases: Mapping[str, DatabaseCalls], is_periodic: bool) -> None:
        """Open a view of each :class:`~txvbcast.node.manager_kinds.ComparedDatabase`, and read it."""
        self._views = dict.fromkeys(databases)
        for name, calls in databases.items():
            opened = calls.call("open_checksum", True) if is_periodic else calls.call("open_checksum")
            opened.addCallback(self._compute).addErrback(self._on_failed, name)

    @property
    def is_pending(self) -> bool:
        """Whether a checksum is still being computed."""
        return bool(self._views)

    @property
    def is_reading(self) -> bool:
        """Whether a view is being read, and does not only wait for its database's earlier calls."""
        return any(self._views.values())

    def cancel(self) -> None:
        """Stop computing, and release the views."""
        for name in tuple(self._views):
            self._end(name)

    def give_up(self, reason: str) -> None:
        """Like :meth:`cancel`, but log why."""
        for name in tuple(self._views):
            self._on_failed(Failure(TimeoutError(reason)), name)

    def _compute(self, view: DatabaseView) -> Deferred[Any] | None:
        if view.name not in self._views:
            view.close()
            return None
        self._views[view.name] = view
        self._on_progress()
        return view.call("compute").addCallback(self._on_computed, view)

    def _on_computed(self, checksum: int, view: DatabaseView) -> None:
        self.results[view.name] = view.view.columns, checksum
        self.tables[view.name] = getattr(view.view, "table_sums", {})
        self._end(view.name)

    def _on_failed(self, failure: Failure, name: str) -> None:
        if name in self._views:
            text = "leaving the database of resource manager {rm} out of the corruption check: {reason}"
            log.warn(text, rm=name, reason=failure.getErrorMessage())
            self._end(name)

    def _end(self, name: str) -> None:
        if view := self._views.pop(name, None):
            view.close()
        self._on_progress()

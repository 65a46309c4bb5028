"""Checksum the databases for a corruption check that an operator has requested."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.node.managers.database_calls import DatabaseCalls
from txvbcast.node.managers.database_views import DatabaseView

log = Logger("txvbcast.node.databases")


class DatabaseChecksums:
    """The checksums of some databases as of their last commit, which are computed while later entries are applied.

    :param databases: the calls of managers that are a :class:`~txvbcast.node.managers.database_views.ComparedDatabase`.
    :ivar results: the columns and the checksum of each database, by name. One that has failed is left out.
    """

    def __init__(self, databases: Mapping[str, DatabaseCalls]) -> None:
        self.results: dict[str, tuple[str, int]] = {}
        self._views: dict[str, DatabaseView | None] = dict.fromkeys(databases)  # of the unfinished checksums
        for name, calls in databases.items():
            calls.call("open_checksum").addCallback(self._compute).addErrback(self._on_failed, name)

    @property
    def is_pending(self) -> bool:
        """Whether a checksum is still being computed."""
        return bool(self._views)

    def cancel(self) -> None:
        """Stop computing, and release the views."""
        for name in tuple(self._views):
            self._end(name)

    def _compute(self, view: DatabaseView) -> Deferred[Any] | None:
        if view.name not in self._views:
            view.close()
            return None
        self._views[view.name] = view
        return view.call("compute").addCallback(self._on_computed, view)

    def _on_computed(self, checksum: int, view: DatabaseView) -> None:
        self.results[view.name] = view.view.columns, checksum
        self._end(view.name)

    def _on_failed(self, failure: Failure, name: str) -> None:
        if name in self._views:
            text = "leaving the database of resource manager {rm} out of the corruption check: {reason}"
            log.warn(text, rm=name, reason=failure.getErrorMessage())
            self._end(name)

    def _end(self, name: str) -> None:
        if view := self._views.pop(name, None):
            view.close()

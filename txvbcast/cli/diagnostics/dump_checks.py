"""The doctor's check of whether a node can pass its databases on."""

from __future__ import annotations

from collections.abc import Iterator

from txvbcast.cli.diagnostics.finding import WARNING, Finding
from txvbcast.wire.status import INITIAL_ROWS_REMEDY, DatabaseStatus


def of_initial_rows(databases: list[DatabaseStatus]) -> Iterator[Finding]:
    """Warn of the databases whose initial rows a node cannot snapshot."""
    for database in databases:
        if database["initial_rows_unsaved"]:
            detail = "this node's snapshot and backups lack its initial rows, so a new member without them must wait"
            yield Finding(WARNING, f"database of {database['name']}", detail, INITIAL_ROWS_REMEDY)

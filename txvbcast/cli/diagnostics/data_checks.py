"""The doctor's checks of whether the nodes have the same data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from txvbcast.cli.diagnostics.finding import WARNING, Finding
from txvbcast.wire.status import DatabaseStatus, Incident

#: The description of each incident, and the advice.
_INCIDENTS: Final[dict[Incident, tuple[str, str]]] = {
    "failed_commit": (
        "transactions with keys that passed their vote, but failed in their commit",
        "either keys() omits a key, or this database differs; see the node's log, and run vbcast check-corruption",
    ),
    "wal_removed": (
        "removals of SQLite's write-ahead log, which can hide commits from readers",
        "in the node's process, open this file only with apsw, and not with a second SQLite library such as sqlite3",
    ),
}


def of_incidents(databases: list[DatabaseStatus]) -> Iterator[Finding]:
    """Warn of the incidents that SQL managers have counted. Older versions report none."""
    for database in databases:
        for kind, (text, advice) in _INCIDENTS.items():
            if count := database["incidents"].get(kind):
                detail = f"{text}: {count} since the node started"
                yield Finding(WARNING, f"database of {database['name']}", detail, advice)

"""The doctor's checks of whether a node can pass its data on, and can get a copy."""

from collections.abc import Iterator

from txvbcast.cli.diagnostics.finding import OK, PROBLEM, WARNING, Finding
from txvbcast.cli.output.tables import short_duration
from txvbcast.wire.status import INITIAL_ROWS_REMEDY, DatabaseStatus, SnapshotStatus


def of_copies(snapshot: SnapshotStatus) -> Iterator[Finding]:
    """Report a node that withholds its data, or from which the others withhold theirs."""
    if withheld := snapshot["withheld"]:
        cause, _, advice = withheld.rpartition("; ")
        yield Finding(WARNING, "copies", f"this node gives no backup, and no snapshot to a member: {cause}", advice)
    if refused := snapshot["refused"]:
        advice = "remove the cause on one of those nodes; this node keeps asking, and then catches up by itself"
        yield Finding(PROBLEM, "catch-up", f"this node waits for a copy of the data: {refused}", advice)


def of_last_backup(age_ms: int | None) -> Iterator[Finding]:
    """Give the age of a node's last backup. That is never a warning, because backups may come from other nodes."""
    if age_ms is None:
        yield Finding(OK, "backup", "none is recorded on this node")
    else:
        yield Finding(OK, "backup", f"the last complete backup from this node is {short_duration(age_ms)} old")


def of_initial_rows(databases: list[DatabaseStatus]) -> Iterator[Finding]:
    """Warn of the databases whose initial rows a node cannot snapshot."""
    for database in databases:
        if database["initial_rows_unsaved"]:
            detail = "this node's snapshot and backups lack its initial rows, so a new member without them must wait"
            yield Finding(WARNING, f"database of {database['name']}", detail, INITIAL_ROWS_REMEDY)

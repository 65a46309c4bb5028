"""The doctor's checks of whether the nodes have the same data."""

from collections.abc import Iterator
from typing import Final

from txvbcast.cli.diagnostics.finding import OK, PROBLEM, WARNING, Finding
from txvbcast.wire.status import (
    DOUBT_REMEDY,
    ComparisonStatus,
    CorruptionCheckStatus,
    DatabaseStatus,
    Incident,
    NodeStatus,
    OverdueCause,
)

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
    "rows_not_saved": (
        "dumps that were loaded without saving the rows that they lack",
        "rows that were written by hand are lost; see the node's log, and free up space in data_dir",
    ),
}

_OVERDUE_ADVICE: Final[dict[OverdueCause, str]] = {
    "schema": "give all databases the same tables, columns and column types",
    "scan": "check that each node has this manager, and search its log for 'out of the corruption check'",
    "absent": "bring each member back, or remove it",
    "unknown": "compare the schemas, and search the nodes' logs for 'out of the corruption check'",
}

_SNAPSHOT_ADVICE: Final = (
    "if the state differs, compare the manager's code and options, and see docs/operations/repair.md; if only the "
    "bytes do, make snapshot() sort its data, or set is_compared = False on the manager; then run "
    "vbcast check-corruption"
)


def of_data(status: NodeStatus) -> list[Finding]:
    """Report the latest corruption check. The data is not ok while a database is in doubt or not compared."""
    findings = of_corruption_check(status["corruption_check"])
    troubles = [_refusing(each["name"], each["refusal"]) for each in status["databases"] if each["refusal"]]
    troubles += [_overdue(each) for each in status["database_comparisons"] if each["overdue"]]
    return [each for each in findings if each.state != OK or not troubles] + troubles


def _refusing(name: str, refusal: str) -> Finding:
    return Finding(PROBLEM, f"resource manager {name}", refusal.removesuffix(f"; {DOUBT_REMEDY}"), DOUBT_REMEDY)


def _overdue(comparison: ComparisonStatus) -> Finding:
    seq = comparison["complete_seq"]
    last = f"the last complete one was at seq {seq}" if seq else "no complete one is known"
    detail = f"the comparison of the databases of {comparison['name']} is overdue ({last}): {comparison['reason']}"
    steps = [advice for cause, advice in _OVERDUE_ADVICE.items() if cause in comparison["overdue"]]
    return Finding(WARNING, "data", detail, "; ".join([*steps, "then run vbcast check-corruption"]))


def of_corruption_check(check: CorruptionCheckStatus | None) -> list[Finding]:
    """Report the result of the latest corruption check, if the node's status includes one."""
    if check is None:
        return []
    if check["reason"]:
        advice = "see docs/operations/repair.md; after the repair, run vbcast check-corruption"
        if check.get("only_snapshots_differ"):
            advice = _SNAPSHOT_ADVICE
        return [Finding(PROBLEM, "data", check["reason"], advice)]
    subject, left_out = f"the corruption check at seq {check['seq']}", check["not_compared"]
    if left_out is None:
        scope = "; this node does not know whether databases were compared"
    else:
        scope = f"; not compared on all nodes: {', '.join(left_out)}" if left_out else ""
    if check["result"] != "ok":
        advice = "run vbcast check-corruption when all nodes are up and have the same resource managers"
        return [Finding(WARNING, "data", f"{subject} could not compare every node{scope}", advice)]
    found = f"the compared data equal{scope}" if scope else "no difference"
    return [Finding(OK, "data", f"{subject} found {found}")]


def of_incidents(databases: list[DatabaseStatus]) -> Iterator[Finding]:
    """Warn of the incidents that SQL managers have counted."""
    for database in databases:
        for kind, (text, advice) in _INCIDENTS.items():
            if count := database["incidents"].get(kind):
                detail = f"{text}: {count} since the node started"
                yield Finding(WARNING, f"database of {database['name']}", detail, advice)

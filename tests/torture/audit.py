"""Compare the databases with each other, and with the outcomes and results that clients received."""

import json
import re
from collections import Counter
from collections.abc import Sequence

from examples.postgres_bank.sandbox.cluster import Node, wait_current
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.torture.banks import EXAMPLE_BANK, OPENING_BALANCE, Bank
from tests.torture.cluster import Cluster, log, run_vbcast
from tests.torture.transfers import COMMITTED, UNKNOWN, Transfer
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.events import LOG_LINES

#: Log text that indicates a bug. The bank is correct, so no fault may make its votes differ.
_BUG = re.compile(f"Traceback|Unhandled error|#critical|#error|{LOG_LINES['votes_differ'].summary}")
#: The report of the exception that the bank raises on purpose, in a vote or in a commit.
_PLANTED = re.compile(r"(failed to vote|raised an exception in the commit)(?s:.*)\n\t\S+\.PlantedError: .*\s*$")


def logged_bugs(node: Node) -> list[str]:
    events = re.split(r"\n(?!\t)", node.log.read_text(errors="replace"))  # a traceback's lines are indented
    return [line for each in events if not _PLANTED.search(each) for line in each.splitlines() if _BUG.search(line)]


def audit(
    nodes: list[Node], transfers: Sequence[Transfer], accounts: int = 10_000, bank: Bank = EXAMPLE_BANK
) -> list[str]:
    """Wait until the cluster is idle with nothing prepared, and return the violations."""
    wait_current(nodes)
    wait_until("nothing is prepared", lambda: not any(bank.prepared(node.database) for node in nodes))
    wait_current(nodes)
    copies = [[Counter(n.database.query(f"SELECT * FROM {name}")) for name in ("accounts", "transfers")] for n in nodes]
    balances, rows = dict(copies[0][0].keys()), Counter(row[:4] for row in copies[0][1].elements())
    results = bank.stored_results(nodes[0].database)
    expected = dict.fromkeys(range(1, accounts + 1), OPENING_BALANCE)
    for _, source, target, amount in rows.elements():
        expected[source] -= amount
        expected[target] += amount
    surplus = sum(balances.values()) - accounts * OPENING_BALANCE
    committed = [each for each in transfers if each.outcome == COMMITTED]
    violations = {
        "nodes whose database differs from the first": [
            node.id for node, copy in zip(nodes, copies, strict=True) if copy != copies[0]
        ],
        "lost accounts": sorted(expected.keys() - balances.keys()),
        "change of the sum": [surplus] if surplus else [],
        "overdrawn accounts": bank.overdrawn(balances),
        "balances that contradict the transfers": list(balances.items() - expected.items()),
        "lost transfers": [each for each in committed if each.row not in rows],
        "results that contradict the database": [t for t in committed if results.get(t.row[0], t.result) != t.result],
        "repeated transfers": [row for row, count in rows.items() if count > 1],
        "transfers that had failed or were never sent": list(
            rows.keys() - {each.row for each in transfers if each.outcome in (COMMITTED, UNKNOWN)}
        ),
        "wrong columns": [(node.id, each) for node in nodes for each in bank.wrong_columns(node.database)],
        "logged bugs": [line for node in nodes for line in logged_bugs(node)],
    }
    return [f"{name}: {found[:5]}" for name, found in violations.items() if found]


def audit_cluster(cluster: Cluster, transfers: Sequence[Transfer]) -> list[str]:
    """Like :func:`audit`, but also run ``vbcast check-corruption``."""
    return audit(cluster.nodes, transfers, cluster.bank.accounts, cluster.bank) + _check_corruption(cluster)


def _check_corruption(cluster: Cluster) -> list[str]:
    """Repeat the check until it finds a difference, or has compared everything on every node."""
    complete = "ok", [] if cluster.bank.is_compared else ["bank"], {node.id: "ok" for node in cluster.nodes}
    violations = []

    def is_conclusive() -> bool:
        status, output = run_vbcast(*cluster.nodes[0].cli_options, "check-corruption", "--json", "--timeout=30s")
        report = json.loads(output)
        if report.get("result") in ("outvoted", "undecided"):
            violations.append(f"corruption check: {report}")
            return True
        if status == ExitCode.DONE:
            nodes = {each["node_id"]: each["result"] for each in report["nodes"]}
            if (report["result"], report["not_compared"], nodes) == complete:
                return True
        log(f"repeating an incomplete corruption check: {report}")  # a busy machine can make a node absent
        return False

    wait_until("a corruption check compares everything", is_conclusive)
    return violations

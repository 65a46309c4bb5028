"""Compare the databases with each other, and with the outcomes that clients received."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from examples.postgres_bank.sandbox.cluster import Node, wait_current
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.postgres_bank.transfers import COMMITTED, UNKNOWN, Transfer

OPENING_BALANCE = 100
#: Log text that indicates a bug.
_BUG = re.compile("Traceback|Unhandled error|#critical|#error")


def audit(nodes: list[Node], transfers: Sequence[Transfer], accounts: int = 10_000) -> list[str]:
    """Wait until the cluster is idle with nothing prepared, and return the violations."""
    wait_current(nodes)
    wait_until("nothing is prepared", lambda: not any(node.database.query("TABLE pg_prepared_xacts") for node in nodes))
    wait_current(nodes)
    copies = [(dict(n.database.query("TABLE accounts")), Counter(n.database.query("TABLE transfers"))) for n in nodes]
    balances, rows = copies[0]
    expected = dict.fromkeys(range(1, accounts + 1), OPENING_BALANCE)
    for _, source, target, amount in rows.elements():
        expected[source] -= amount
        expected[target] += amount
    surplus = sum(balances.values()) - accounts * OPENING_BALANCE
    logged = [line for node in nodes for line in node.log.read_text(errors="replace").splitlines()]
    violations = {
        "databases that differ from the first": [k for k, copy in enumerate(copies, 1) if copy != copies[0]],
        "change of the sum": [surplus] if surplus else [],
        "negative balances": [each for each in balances.items() if each[1] < 0],
        "balances that contradict the transfers": list(balances.items() - expected.items()),
        "lost transfers": [each for each in transfers if each.outcome == COMMITTED and each.row not in rows],
        "repeated transfers": [row for row, count in rows.items() if count > 1],
        "transfers that had failed or were never sent": list(
            rows.keys() - {each.row for each in transfers if each.outcome in (COMMITTED, UNKNOWN)}
        ),
        "logged bugs": [line for line in logged if _BUG.search(line)],
    }
    return [f"{name}: {found[:5]}" for name, found in violations.items() if found]

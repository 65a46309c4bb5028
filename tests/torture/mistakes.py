"""The faults that an application causes: rivals with wrong keys or none, exceptions, and endless votes."""

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from examples.postgres_bank.sandbox.cluster import Node
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.sql.endless import running_endless
from tests.torture.banks import OPENING_BALANCE
from tests.torture.sql_bank import ENDLESS_VOTE, GROUP_COMMIT, MIXED, Variant
from tests.torture.target import BUSY_ACCOUNTS, Target
from tests.torture.transfers import ABORTED, COMMITTED, CRASHED, FAILED, submit

HOT_SUBMITTERS, HOT_ACCOUNTS = 64, 10
#: It outlasts a cancelled vote, for which commits and later entries can wait.
PATIENT_S = 60


def skew_writes(target: Target) -> None:
    """Withdraw a pair's whole sum from both of its accounts at once, while the node is absent and cannot vote."""
    (first, second), amount = target.others, 2 * OPENING_BALANCE
    last_used = max(BUSY_ACCOUNTS, *(each.row[2] for each in (*target.earlier, *target.load.ended)))
    unused = iter(range(last_used + last_used % 2 + 1, target.bank.accounts - 3, 4))
    losers = {Variant.CORRECT: ABORTED, Variant.NO_KEYS: FAILED, Variant.WRONG_KEYS: FAILED, Variant.RAISING: CRASHED}

    def race(variant: Variant) -> bool:
        pair = next(unused)
        moves = (first, pair, pair + 2, amount), (second, pair + 1, pair + 3, amount)
        outcomes = {each.outcome for each in target.load.race(moves, variant)}
        return outcomes in ({COMMITTED, losers[variant]}, {COMMITTED})  # the audit reports two commits

    with target.absent(), target.cut_off(), target.frozen():
        target.wait_others_commit()
        for variant, outcome in losers.items():
            wait_until(f"one {variant} withdrawal has {outcome}", partial(race, variant))
    _use_key_value_store(target.others)


def contend_for_hot_rows(target: Target) -> None:
    """Send many transfers between a few accounts at once. Only an overdraft may fail one.

    They have keys only with group commit, because most would otherwise time out.
    """
    nodes = target.cluster.nodes
    moves = [
        (nodes[k % len(nodes)], 1 + k % HOT_ACCOUNTS, 1 + (k + 3) % HOT_ACCOUNTS, 1) for k in range(HOT_SUBMITTERS)
    ]
    are_all_grouped = os.environ.get(GROUP_COMMIT, MIXED) != MIXED
    transfers = target.load.race(moves, Variant.CORRECT if are_all_grouped else Variant.NO_KEYS, PATIENT_S)
    lost = [each for each in transfers if each.outcome != COMMITTED and b"have only" not in each.result]
    assert not lost, f"transfers failed without an overdraft: {lost[:5]}"


def vote_endlessly(target: Target) -> None:
    """Submit a payload whose query does not end. It must be cancelled on every server, without an outage."""
    nodes = target.cluster.nodes
    logged = {node: node.log.stat().st_size for node in nodes}

    def nodes_that_logged(text: bytes) -> list[int]:
        return [node.id for node, size in logged.items() if text in node.log.read_bytes()[size:]]

    with closing(target.node.https()) as connection, ThreadPoolExecutor(1) as pool:
        voting = pool.submit(submit, connection, ENDLESS_VOTE, "2pc", PATIENT_S)
        wait_until("the vote has ended", lambda: _use_key_value_store(nodes) or voting.done())
    assert voting.result() == ABORTED, voting.result()
    wait_until("no server runs the query", lambda: not any(running_endless(node.database) for node in nodes))
    target.load.wait_commits(nodes)
    assert nodes_that_logged(b"split the work"), "no node has cancelled the vote"
    assert not (slow := nodes_that_logged(b"has been running")), f"nodes {slow} had an outage"


def _use_key_value_store(nodes: Sequence[Node]) -> None:
    for node in nodes:
        with closing(node.https()) as connection:
            connection.request("PUT", f"/v1/kv/probe?timeout_ms={1000 * PATIENT_S}", b"value")
            response = connection.getresponse()
            assert response.status == 200, f"a put through node {node.id} failed: {response.read()}"

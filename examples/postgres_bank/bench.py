"""Measure transfers per second through three nodes, and the same transfers on one plain PostgreSQL server."""

import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import psycopg
from sandbox.cluster import Node, start_all, temporary_nodes, wait_current
from sandbox.postgres import Postgres, find_programs, temporary_postgres
from sandbox.script import argument_parser, workspace

from txvbcast.client import blocking
from txvbcast.errors import SubmissionError

#: Moves one unit between two accounts, and returns whether that has committed.
Submitter = Callable[[int, int], bool]

#: The numbers of submitters and of accounts.
LOADS = (1, 10_000), (16, 10_000), (16, 10)


def submit_plain(connection: psycopg.Connection[Any], source: int, target: int) -> bool:
    return connection.execute("SELECT transfer('bench', %s, %s, 1)", (source, target)).fetchone() == ("ok",)


def submit_voted(client: blocking.Client, mode: str, source: int, target: int) -> bool:
    try:
        client.submit("bank", b"bench %d %d 1" % (source, target), mode)
    except SubmissionError:
        return False
    return True


def run_round(submitters: list[Submitter], accounts: int, seconds: float) -> tuple[float, list[bool]]:
    """Let each submitter send one transfer after another. Return the commits per second, and all outcomes."""

    def run(number: int) -> list[bool]:
        rng, outcomes = random.Random(number), list[bool]()
        while not outcomes or time.monotonic() < began_s + seconds:
            outcomes.append(submitters[number](*rng.sample(range(1, accounts + 1), 2)))
        return outcomes

    began_s = time.monotonic()
    with ThreadPoolExecutor(len(submitters)) as pool:
        outcomes = [each for part in pool.map(run, range(len(submitters))) for each in part]
    return sum(outcomes) / (time.monotonic() - began_s), outcomes


def summarize(rounds: list[tuple[float, list[bool]]]) -> str:
    outcomes = [each for _, part in rounds for each in part]
    failed = "" if all(outcomes) else f" ({100 * outcomes.count(False) / len(outcomes):.1f} % failed)"
    return f"{statistics.median(rate for rate, _ in rounds):,.0f}{failed}"


def compare(nodes: list[Node], plain: Postgres, count: int, accounts: int, rounds: int, seconds: float) -> list[str]:
    """Return the results of 2pc, 3pc and the plain server, which take turns in each round."""
    with ExitStack() as stack:
        clients = [stack.enter_context(nodes[k % len(nodes)].client()) for k in range(count)]
        connections = [stack.enter_context(psycopg.connect(plain.dsn, autocommit=True)) for _ in range(count)]
        systems: list[list[Submitter]] = [
            [partial(submit_voted, client, "2pc") for client in clients],
            [partial(submit_voted, client, "3pc") for client in clients],
            [partial(submit_plain, connection) for connection in connections],
        ]
        results = []
        for submitters in systems * rounds:
            wait_current(nodes)
            results.append(run_round(submitters, accounts, seconds))
    return [summarize(results[k :: len(systems)]) for k in range(len(systems))]


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds, of which the median is shown (default: 5)")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each measurement (default: 5)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    with workspace() as directory:
        programs = find_programs(options.postgres)
        with temporary_nodes(programs, directory) as nodes, temporary_postgres(programs) as plain:
            for database in plain, *(node.database for node in nodes):
                database.query("UPDATE accounts SET balance = 1000000")  # so that no transfer is an overdraft
                database.query("VACUUM ANALYZE")
            start_all(nodes)
            print("| transfers per second | `2pc` | `3pc` | one plain server |\n| --- | --- | --- | --- |")
            for count, accounts in LOADS:
                cells = compare(nodes, plain, count, accounts, options.rounds, options.seconds)
                print(f"| {count} outstanding, {accounts:,} accounts | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()

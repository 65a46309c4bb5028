"""Measure transfers per second through three nodes, beside one plain PostgreSQL server or beside txvbcast.sql."""

import math
import os
import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import psycopg
from psycopg.conninfo import conninfo_to_dict
from sandbox.cluster import EXAMPLE, Node, start_all, temporary_nodes, wait_current
from sandbox.postgres import Postgres, find_programs, temporary_postgres
from sandbox.script import argument_parser, workspace

from txvbcast.client import blocking
from txvbcast.errors import SubmissionError
from txvbcast.sql import Cursor, SqlManager, Veto, read_result

#: Moves one unit between two accounts, and returns whether that has committed.
Submitter = Callable[[int, int], bool]

#: The numbers of submitters and of accounts.
LOADS = (1, 10_000), (16, 10_000), (16, 10)
#: The same for hot rows, on which ``txvbcast.sql`` is measured with and without keys.
HOT_LOAD = 64, 10
#: The reference of a transfer that declares no keys.
KEYLESS = b"keyless"

#: The commits per second of one round, and the outcomes of all its transfers.
Round = tuple[float, list[bool]]


class SqlBank(SqlManager):
    """The bank on ``txvbcast.sql``, with the same tables and the same SQL function."""

    plugin = "sql-bank"
    tables = ("accounts", "transfers")

    def keys(self, payload: bytes) -> list[int]:
        return [] if payload.startswith(KEYLESS) else [int(account) for account in payload.split()[1:3]]

    def apply(self, cursor: Cursor, payload: bytes) -> None:
        reference, *numbers = payload.decode().split()
        ((outcome,),) = cursor.execute("SELECT transfer(%s, %s, %s, %s)", [reference, *map(int, numbers)])
        if outcome != "ok":
            raise Veto(outcome)


def use_sql_bank(nodes: list[Node], directory: Path, kind: type[SqlBank] = SqlBank, module: str = "bench") -> None:
    """Replace the manager of nodes that have not started with ``kind``, whose plugin goes to ``directory``."""
    plugins = directory / "twisted" / "plugins"
    plugins.mkdir(parents=True)
    (plugins / "sql_bank_plugin.py").write_text(f"from {module} import {kind.__name__}\n")
    for node in nodes:
        url = f"postgresql://?{urlencode(conninfo_to_dict(node.database.dsn))}"
        bank = {"name": "bank", "plugin": kind.plugin, "options": {"url": url}}
        node.config.write_text(node.config.read_text().rpartition("resource_managers:")[0])
        node.configure(resource_managers=[{"name": "kv", "plugin": "kv"}, bank])
        node.launcher = ["env", f"PYTHONPATH={EXAMPLE}{os.pathsep}{directory}", *node.launcher]


def submit_plain(connection: psycopg.Connection[Any], source: int, target: int) -> bool:
    return connection.execute("SELECT transfer('bench', %s, %s, 1)", (source, target)).fetchone() == ("ok",)


def submit_voted(client: blocking.Client, mode: str, source: int, target: int) -> bool:
    try:
        client.submit("bank", b"bench %d %d 1" % (source, target), mode)
    except SubmissionError:
        return False
    return True


def submit_sql(client: blocking.Client, reference: bytes, source: int, target: int) -> bool:
    try:
        read_result(client.submit("bank", b"%s %d %d 1" % (reference, source, target), "2pc").result)
    except SubmissionError, Veto:
        return False
    return True


def run_round(submitters: list[Submitter], accounts: int, seconds: float) -> Round:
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


def summarize(rounds: list[Round]) -> str:
    outcomes = [each for _, part in rounds for each in part]
    failed = "" if all(outcomes) else f" ({100 * outcomes.count(False) / len(outcomes):.1f} % failed)"
    return f"{statistics.median(rate for rate, _ in rounds):,.0f}{failed}"


def take_turns(
    clusters: list[list[Node]], systems: list[list[Submitter]], accounts: int, rounds: int, seconds: float
) -> list[list[Round]]:
    """Return the rounds of each system. The systems take turns, and each begins when all nodes are current."""
    results = []
    for submitters in systems * rounds:
        for nodes in clusters:
            wait_current(nodes)
        results.append(run_round(submitters, accounts, seconds))
    return [results[k :: len(systems)] for k in range(len(systems))]


def connect(stack: ExitStack, nodes: list[Node], count: int) -> list[blocking.Client]:
    return [stack.enter_context(nodes[k % len(nodes)].client()) for k in range(count)]


def compare(nodes: list[Node], plain: Postgres, count: int, accounts: int, rounds: int, seconds: float) -> list[str]:
    """Return the results of 2pc, 3pc and the plain server."""
    with ExitStack() as stack:
        clients = connect(stack, nodes, count)
        connections = [stack.enter_context(psycopg.connect(plain.dsn, autocommit=True)) for _ in range(count)]
        systems: list[list[Submitter]] = [
            [partial(submit_voted, client, "2pc") for client in clients],
            [partial(submit_voted, client, "3pc") for client in clients],
            [partial(submit_plain, connection) for connection in connections],
        ]
        return [summarize(each) for each in take_turns([nodes], systems, accounts, rounds, seconds)]


def compare_sql(
    nodes: list[Node], sql_nodes: list[Node], count: int, accounts: int, rounds: int, seconds: float
) -> list[str]:
    """Return the results of :class:`SqlBank` and of the bank, and the median of their ratio in each round."""
    with ExitStack() as stack:
        systems: list[list[Submitter]] = [
            [partial(submit_sql, client, b"bench") for client in connect(stack, sql_nodes, count)],
            [partial(submit_voted, client, "2pc") for client in connect(stack, nodes, count)],
        ]
        sql, bank = take_turns([nodes, sql_nodes], systems, accounts, rounds, seconds)
    ratios = [rate / other if other else math.inf for (rate, _), (other, _) in zip(sql, bank, strict=True)]
    return [summarize(sql), summarize(bank), f"{statistics.median(ratios):.2f}"]


def compare_keys(sql_nodes: list[Node], count: int, accounts: int, rounds: int, seconds: float) -> list[str]:
    """Return the results of :class:`SqlBank` with keys and without."""
    with ExitStack() as stack:
        clients = connect(stack, sql_nodes, count)
        systems: list[list[Submitter]] = [
            [partial(submit_sql, client, reference) for client in clients] for reference in (b"bench", KEYLESS)
        ]
        return [summarize(each) for each in take_turns([sql_nodes], systems, accounts, rounds, seconds)]


def print_row(count: int, accounts: int, cells: list[str]) -> None:
    print(f"| {count} outstanding, {accounts:,} accounts | {' | '.join(cells)} |", flush=True)


def fund(*databases: Postgres) -> None:
    for database in databases:
        database.query("UPDATE accounts SET balance = 1000000")  # so that no transfer is an overdraft
        database.query("VACUUM ANALYZE")


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds, of which the median is shown (default: 5)")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each measurement (default: 5)")
    parser.add_argument("--sql", action="store_true", help="compare with txvbcast.sql instead of a plain server")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    with workspace() as directory, ExitStack() as stack:
        programs = find_programs(options.postgres)
        nodes = stack.enter_context(temporary_nodes(programs, directory / "bank"))
        fund(*(node.database for node in nodes))
        if options.sql:
            sql_nodes = stack.enter_context(temporary_nodes(programs, directory / "sql"))
            fund(*(node.database for node in sql_nodes))
            use_sql_bank(sql_nodes, directory)
            start_all(sql_nodes)
            headings, measure = "`txvbcast.sql` | bank | ratio", partial(compare_sql, nodes, sql_nodes)
        else:
            plain = stack.enter_context(temporary_postgres(programs))
            fund(plain)
            headings, measure = "`2pc` | `3pc` | one plain server", partial(compare, nodes, plain)
        start_all(nodes)
        print(f"| transfers per second | {headings} |\n| --- | --- | --- | --- |")
        for count, accounts in LOADS:
            print_row(count, accounts, measure(count, accounts, options.rounds, options.seconds))
        if options.sql:
            print("\n| transfers per second | with keys | without keys |\n| --- | --- | --- |")
            print_row(*HOT_LOAD, compare_keys(sql_nodes, *HOT_LOAD, options.rounds, options.seconds))


if __name__ == "__main__":
    main()

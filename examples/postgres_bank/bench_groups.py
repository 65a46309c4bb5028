"""Measure an SqlManager with and without group commit, beside plain XA on three PostgreSQL servers."""

import math
import statistics
import time
import uuid
from contextlib import ExitStack
from functools import partial
from typing import Any

import psycopg
from bench import Round, SqlBank, Submitter, connect, fund, print_row, submit_sql, summarize, take_turns, use_sql_bank
from sandbox.cluster import Node, start_all, temporary_nodes, wait_current
from sandbox.postgres import Postgres, find_programs, temporary_postgres
from sandbox.script import argument_parser, workspace
from sandbox.waiting import TIMEOUT_S

#: The numbers of submitters and of accounts, with the ratio that group commit should reach.
TARGETS = {(1, 10_000): 0.95, (16, 10_000): 3, (64, 10_000): 5, (16, 10): 3, (64, 10): 8}
REPLAY_TARGET = 5
TABLES = "accounts", "transfers", "txvbcast_position"


class GroupedBank(SqlBank):
    plugin = "grouped-bank"
    group_commit = True


def submit_xa(connections: list[psycopg.Connection[Any]], source: int, target: int) -> bool:
    """Prepare on each server in turn, which prevents deadlocks, and then commit. This coordinator keeps no log."""
    name = uuid.uuid4().hex
    for each in connections:
        each.execute(f"BEGIN; SELECT transfer('bench', {source:d}, {target:d}, 1); PREPARE TRANSACTION '{name}'")
    for each in connections:
        each.execute(f"COMMIT PREPARED '{name}'")
    return True


def compare(
    clusters: list[list[Node]], servers: list[Postgres], count: int, accounts: int, rounds: int, seconds: float
) -> list[list[Round]]:
    """Return the rounds of each cluster, and then those of XA."""
    with ExitStack() as stack:
        systems: list[list[Submitter]] = [
            [partial(submit_sql, client, b"bench") for client in connect(stack, nodes, count)] for nodes in clusters
        ]
        links = [
            [stack.enter_context(psycopg.connect(each.dsn, autocommit=True)) for each in servers] for _ in range(count)
        ]
        systems.append([partial(submit_xa, each) for each in links])
        take_turns(clusters, systems, 10_000, 1, seconds / 2)  # clients open further connections, and servers plan
        return take_turns(clusters, systems, accounts, rounds, seconds)


def replay(nodes: list[Node], count: int) -> Round:
    """Set one database back by ``count`` entries of one transfer each, and measure how its node applies them again."""
    node = nodes[-1]
    with nodes[0].client() as client:
        submit_sql(client, b"bench", 1, 2)
        wait_current(nodes)
        node.database.query(";".join(f"CREATE TABLE saved_{name} AS TABLE {name}" for name in TABLES))
        outcomes = [submit_sql(client, b"bench", 1 + k % 5000, 5001 + k % 5000) for k in range(count)]
    wait_current(nodes)
    node.kill()
    ((last,),) = node.database.query("SELECT seq FROM txvbcast_position")
    node.database.query(";".join(f"TRUNCATE {name}; INSERT INTO {name} TABLE saved_{name}" for name in TABLES))
    ((first,),) = node.database.query("SELECT seq FROM txvbcast_position")
    node.start()
    with psycopg.connect(node.database.dsn, autocommit=True) as connection:
        began_s, reached = await_seq(connection, first + 1)  # the start of the process does not count
        ended_s, _ = await_seq(connection, last)
    wait_current(nodes)
    return (last - reached) / (ended_s - began_s), outcomes


def await_seq(connection: psycopg.Connection[Any], goal: int) -> tuple[float, int]:
    """Wait until a database has reached an entry, and return the time and its position."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        ((seq,),) = connection.execute("SELECT seq FROM txvbcast_position")
        if seq >= goal:
            return time.monotonic(), seq
        time.sleep(0.005)
    raise TimeoutError(f"the database has not reached entry {goal}")


def cells(single: list[Round], grouped: list[Round], target: float) -> list[str]:
    ratios = [rate / other if other else math.inf for (rate, _), (other, _) in zip(grouped, single, strict=True)]
    return [summarize(single), summarize(grouped), f"{statistics.median(ratios):.2f}", f"{target:g}"]


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="rounds, of which the median is shown (default: 3)")
    parser.add_argument("--seconds", type=float, default=2, help="duration of each measurement (default: 2)")
    parser.add_argument("--backlog", type=int, default=1000, help="transfers that are replayed (default: 1000)")
    options = parser.parse_args()
    if options.rounds < 1 or options.backlog < 1:
        parser.error("--rounds and --backlog must be at least 1")
    with workspace() as directory, ExitStack() as stack:
        programs, clusters = find_programs(options.postgres), []
        for kind in SqlBank, GroupedBank:
            clusters.append(nodes := stack.enter_context(temporary_nodes(programs, directory / kind.plugin)))
            fund(*(node.database for node in nodes))
            use_sql_bank(nodes, directory / kind.plugin, kind, "bench_groups")
            start_all(nodes)
        servers = [stack.enter_context(temporary_postgres(programs)) for _ in range(3)]
        fund(*servers)
        print("| transfers per second | without | with group commit | ratio | target | plain XA |")
        print("| --- | --- | --- | --- | --- | --- |")
        single, grouped = ([replay(nodes, options.backlog)] for nodes in clusters)  # first, while the log is short
        print(f"| replay of a backlog | {' | '.join(cells(single, grouped, REPLAY_TARGET))} | |", flush=True)
        for (count, accounts), target in TARGETS.items():
            single, grouped, xa = compare(clusters, servers, count, accounts, options.rounds, options.seconds)
            print_row(count, accounts, [*cells(single, grouped, target), summarize(xa)])


if __name__ == "__main__":
    main()

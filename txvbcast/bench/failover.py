"""How long the clients of another node wait for a commit when the master's process is killed."""

from __future__ import annotations

import time
from collections.abc import Sequence

import attrs

from txvbcast.bench import runner
from txvbcast.bench.clusters import LocalNodes
from txvbcast.bench.conditions import ALONE
from txvbcast.bench.load import LoadResult
from txvbcast.bench.report import number
from txvbcast.bench.runner import LoadProcesses
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.tables import console, table

#: The load goes on for so long after the signal: longer than it takes to notice the master's silence.
AFTER_S = 2.0
HEADINGS = ("kill of the master", ">next commit, ms", ">failed")


@attrs.frozen
class Kill:
    """What became of the transactions of another node's client.

    :ivar next_commit_ms: from right before the signal until the client heard of the next commit.
    :ivar failed: how many were not answered with "committed".
    """

    next_commit_ms: float
    failed: int


def measure_kill(nodes: LocalNodes, payload_bytes: int) -> Kill:
    """Kill the master while a client of another node always has one transaction under way, and start it again.

    :raises CommandError: the load cannot be brought about, or nothing was committed any more.
    :raises TimeoutError: the nodes do not come to rest, before or afterwards.
    """
    nodes.wait_for_rest()
    cluster = nodes.cluster
    master = cluster[min(cluster.nodes)]
    with LoadProcesses(nodes.traced_load("other", payload_bytes, ALONE)) as load:
        window = load.begin(AFTER_S, runner.WARM_UP_S)
        runner.sleep_until(window.begin_s)
        killed_s = time.monotonic()
        master.kill()
        result = load.result()
    master.start()
    nodes.wait_for_rest()
    return kill_of(killed_s, result)


def kill_of(killed_s: float, result: LoadResult) -> Kill:
    """What the client saw.

    The first answer after the signal is of the transaction that was under way, which the killed master may have
    committed. The second one is of a transaction that was begun later, so that only another master can have done it.

    :raises CommandError: there is none.
    """
    later = [time_s for time_s, _ in result.commits if time_s > killed_s]
    if len(later) < 2:
        raise CommandError("no-quorum", "nothing was committed after the master was killed")
    return Kill((later[1] - killed_s) * 1000, result.failed)


def show_kills(kills: Sequence[Kill]) -> None:
    """Print them for people."""
    rows = [[place, number(kill.next_commit_ms, 1), kill.failed] for place, kill in enumerate(kills, 1)]
    console().print(table(HEADINGS, rows))

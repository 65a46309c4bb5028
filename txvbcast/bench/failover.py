"""Measure failover time: how long a client connected to a follower waits for a commit after the master is killed."""

import time
from collections.abc import Sequence

import attrs

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench import runner
from txvbcast.bench.clusters import LocalNodes
from txvbcast.bench.conditions import ALONE
from txvbcast.bench.load import LoadResult
from txvbcast.bench.report import number
from txvbcast.bench.runner import LoadProcesses
from txvbcast.cli.output.tables import console, table

#: Seconds for which the load continues after the master is killed. This exceeds the time needed to detect a silent
#: master.
AFTER_S = 2.0
HEADINGS = ("master kill", ">next commit, ms", ">failed")


@attrs.frozen
class Kill:
    """The result of killing the master once, as seen by a client that is connected to a follower.

    :ivar next_commit_ms: the time from just before the signal until the client saw the next commit.
    :ivar failed: the number of transactions that were not reported as committed.
    """

    next_commit_ms: float
    failed: int


def measure_kill(nodes: LocalNodes, payload_bytes: int) -> Kill:
    """Kill and restart the master, and measure the failover time seen by a client connected to a follower.

    :raises CommandError: if the load cannot be generated, or nothing commits after the kill.
    :raises TimeoutError: if the cluster does not settle before or after the kill.
    """
    nodes.wait_until_settled()
    cluster = nodes.cluster
    master = cluster[min(cluster.nodes)]
    with LoadProcesses(nodes.traced_load("other", payload_bytes, ALONE)) as load:
        window = load.begin(AFTER_S, runner.WARM_UP_S)
        runner.sleep_until(window.begin_s)
        killed_s = time.monotonic()
        master.kill()
        result = load.result()
    master.start()
    nodes.wait_until_settled()
    return kill_of(killed_s, result)


def kill_of(killed_s: float, result: LoadResult) -> Kill:
    """Compute the failover time from the client's commit times.

    The first response after the SIGKILL belongs to the outstanding transaction, which the killed master may have
    committed. The second belongs to a transaction submitted later, which only a new master can have committed.

    :raises CommandError: if there is no second commit.
    """
    later = [time_s for time_s, _ in result.commits if time_s > killed_s]
    if len(later) < 2:
        raise CommandError("no-quorum", "nothing was committed after the master was killed")
    return Kill((later[1] - killed_s) * 1000, result.failed)


def show_kills(kills: Sequence[Kill]) -> None:
    """Print a table of failover times."""
    rows = [[index, number(kill.next_commit_ms, 1), kill.failed] for index, kill in enumerate(kills, 1)]
    console().print(table(HEADINGS, rows))

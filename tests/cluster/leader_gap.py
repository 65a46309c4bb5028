"""Measure the longest time without a job while a leader and its node are frozen.

The freeze begins as soon as the announcement is confirmed. The command exits with 1 unless every gap with a handover is
at most a tenth of the unannounced one.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

from tests.cluster.running import endpoint, environment_of_clients, set_heartbeat, wait_for_lowest_master
from tests.patience import WAIT_S
from tests.released.trees import unpack_earlier
from txvbcast.deploy.local_cluster import LocalCluster, signals_as_interrupt

FREEZE_S = 9
STANDBY = 2


def jobs(cluster):
    """Return the time and the token of each job."""
    lines = (cluster.directory / "jobs").read_text().split("\n")[:-1]
    return [(float(at_s), int(token)) for at_s, token in map(str.split, lines)]


def queue(cluster):
    return [item["key"] for item in cluster[STANDBY].api.get("/v1/kv", {"prefix": "job/"}, WAIT_S).to_json()["items"]]


@contextmanager
def leaders(cluster, node_id, flavour, hands_over=True):
    """Run a leader beside a node, and a standby beside another. Yield the leader's process."""
    path = cluster.directory / "jobs"
    path.write_text("")
    wait_for_lowest_master(cluster)
    with ExitStack() as stack:
        children = []
        for k in node_id, STANDBY:
            words = [flavour, endpoint(cluster[k]).removeprefix("tcp:"), path, *[f"node{k}"] * hands_over]
            command = [sys.executable, "-P", Path(__file__).with_name("leader_child.py"), *words]
            children.append(stack.enter_context(subprocess.Popen(command, env=environment_of_clients(cluster))))
            stack.callback(children[-1].kill)
            cluster.wait("the program contends", lambda: jobs(cluster) and len(queue(cluster)) == len(children), WAIT_S)
        yield children[0]
    cluster.wait("the programs' leases expire", lambda: not queue(cluster), WAIT_S)


def measure(cluster, node_id, flavour, announces=True, hands_over=True):
    """Print and return the longest gap between two jobs."""
    with leaders(cluster, node_id, flavour, hands_over) as holder:
        pids = f"{cluster[node_id].pid} {holder.pid}"
        command = ["sh", "-c", f"kill -STOP {pids}; sleep {FREEZE_S}; kill -CONT {pids}"]
        if announces:
            run = f"inactive run --member node{node_id} --kind freeze --expect 30s --".split()
            command = [sys.executable, "-m", "txvbcast.cli.main", "--node", cluster[STANDBY].api.url, *run, *command]
        first = len(jobs(cluster)) - 1
        subprocess.run(command, env=environment_of_clients(cluster), check=True, capture_output=True)
        resumed_s = time.monotonic()
        cluster.wait("jobs run after the freeze", lambda: jobs(cluster)[-1][0] > resumed_s + 1.5, WAIT_S)
        gap_s = max(after[0] - before[0] for before, after in pairwise(jobs(cluster)[first:]))
    how = "not announced" if not announces else "hands over" if hands_over else "keeps its lock"
    print(f"{how:15} {'master' if node_id == 1 else 'follower':9} {flavour:8} {gap_s:5.2f} s", flush=True)
    return gap_s


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes-from", metavar="COMMIT", help="run the nodes of this commit")
    commit = parser.parse_args().nodes_from
    with signals_as_interrupt(), tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        cluster = LocalCluster(Path(directory) / "cluster", tls=True)
        stack.callback(cluster.stop)
        if commit:
            unpack_earlier(Path(directory) / "release", commit)
            for node in cluster.nodes.values():
                node.program = Path(directory) / "release"
        set_heartbeat((node.config for node in cluster.nodes.values()), "timeout: 2s")
        cluster.start()
        gaps_s = [measure(cluster, node_id, flavour) for node_id in (1, 3) for flavour in ("twisted", "asyncio")]
        measure(cluster, 1, "twisted", hands_over=False)
        silent_s = min(measure(cluster, node_id, "twisted", announces=False) for node_id in (1, 3))
    print(f"The longest gap with a handover is {max(gaps_s) / silent_s:.3f} of the shortest unannounced one.")
    return int(max(gaps_s) > silent_s / 10)


if __name__ == "__main__":
    sys.exit(main())

"""Measure the disk use, the memory and the restart time of a local cluster's nodes."""

import time

from txvbcast.bench import host_info
from txvbcast.bench.clusters import LocalNodes
from txvbcast.store.space import used_bytes

#: Interval between samples of the nodes' disk use.
POLL_INTERVAL_S = 0.2
#: The limit for a restart. A slow one is a result, and should not end the benchmark.
START_TIMEOUT_S = 300.0


def disk_use(nodes: LocalNodes) -> int:
    """Return the highest disk use of any node, which varies as snapshots are written and deleted."""
    return max(used_bytes(node.data_dir) for node in nodes.cluster.nodes.values())


def memory_use(nodes: LocalNodes) -> int:
    """Return the highest resident memory of any node."""
    return max(host_info.memory_bytes(pid) or 0 for pid in nodes.processes().values())


def restart(nodes: LocalNodes) -> float:
    """Restart the last node, and return the time from starting its process until it is normal."""
    nodes.wait_until_normal()
    node = nodes.cluster.nodes[max(nodes.cluster.nodes)]
    node.stop()
    began_s = time.monotonic()
    node.start()
    nodes.cluster.wait(
        "the node is normal",
        lambda: (status := node.status()) is not None and status["standing"] == "normal",
        START_TIMEOUT_S,
    )
    took_s = time.monotonic() - began_s
    nodes.wait_until_normal()
    return took_s

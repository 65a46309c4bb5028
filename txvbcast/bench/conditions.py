"""Benchmark parameters that all commands share, so that their results are comparable."""

from collections.abc import Sequence
from typing import Any

from txvbcast.bench import host_info, runner

NODES = 3
PAYLOAD_BYTES = 128
LARGE_PAYLOAD_BYTES = 65536
#: Standard numbers of outstanding transactions: a single one, a moderate load, and roughly enough to saturate a
#: cluster.
ALONE, SOME, MOST = 1, 64, 1024
#: Transactions per second of the light workload that submits at a fixed rate (an open loop).
RATE_PER_S = 200.0
#: How long an absent node is frozen.
FREEZE_S = 5.0


def on_this_machine(**more: object) -> dict[str, Any]:
    """Describe the machine and the node count of a local benchmark, for the ``conditions`` key of its JSON report."""
    return {**host_info.describe(), "nodes": NODES, **more}


def with_baselines(node_urls: Sequence[str], seconds: float, **more: object) -> dict[str, Any]:
    """Describe the machine and timing of a comparison with etcd or NATS, for the report's ``conditions`` key.

    The caller adds the version of each compared system under ``peers``.
    """
    timing = {"seconds": seconds, "warm_up_s": runner.WARM_UP_S}
    return {**host_info.describe(), "node_urls": list(node_urls), "peers": {}, **more, **timing}

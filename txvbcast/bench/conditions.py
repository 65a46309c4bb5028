"""Under which conditions clusters are measured: the same in every command, so that their figures can be compared."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from txvbcast.bench import host_info, runner

NODES = 3
PAYLOAD_BYTES = 128
LARGE_PAYLOAD_BYTES = 65536
#: Transactions under way: one alone, some, and about as many as bring a cluster to its limit.
ALONE, SOME, MOST = 1, 64, 1024
#: Transactions a second of a light open loop.
RATE_PER_S = 200.0
#: How long an absent node is frozen.
FREEZE_S = 5.0


def on_this_machine(**more: object) -> dict[str, Any]:
    """Those of a command that only measures nodes of its own, ready for JSON."""
    return {**host_info.describe(), "nodes": NODES, **more}


def beside_peers(node_urls: Sequence[str], seconds: float, **more: object) -> dict[str, Any]:
    """Those of a command that measures other systems too, whose versions are put in as they are met."""
    timing = {"seconds": seconds, "warm_up_s": runner.WARM_UP_S}
    return {**host_info.describe(), "node_urls": list(node_urls), "peers": {}, **more, **timing}

"""Force nodes to compact their logs, so that an absent member needs a snapshot."""

from __future__ import annotations

from examples.postgres_bank.sandbox.cluster import Node
from examples.postgres_bank.sandbox.waiting import wait_until


def write_until_compacted(nodes: list[Node]) -> None:
    """Fill the log until these nodes have taken a snapshot, and dropped the entries that exist now."""
    seq = max(node.status()["committed"] for node in nodes)
    with nodes[0].client() as client:

        def write() -> bool:
            client.put("filler", bytes(128 << 10), timeout=60)
            return all(node.status()["log_begin"] > seq for node in nodes)

        wait_until("the logs are compacted", write)

"""Fill the log, so that nodes take snapshots and an absent member needs one."""

from collections.abc import Callable

from examples.postgres_bank.sandbox.cluster import Node
from examples.postgres_bank.sandbox.waiting import wait_until


def write_until(node: Node, what: str, condition: Callable[[], object]) -> None:
    """Fill the log through a node until a condition holds, which ``what`` describes."""
    with node.client() as client:

        def write() -> object:
            client.put("filler", bytes(128 << 10), timeout=60)
            return condition()

        wait_until(what, write)


def write_until_compacted(nodes: list[Node]) -> None:
    """Fill the log until these nodes have taken a snapshot, and dropped the entries that exist now."""
    seq = max(node.status()["committed"] for node in nodes)
    write_until(nodes[0], "the logs are compacted", lambda: all(node.status()["log_begin"] > seq for node in nodes))

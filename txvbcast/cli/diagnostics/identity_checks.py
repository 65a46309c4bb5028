"""The doctor's checks for copied nodes and changed machines."""

from __future__ import annotations

from collections.abc import Iterator

from txvbcast.cli.diagnostics.finding import WARNING, Finding
from txvbcast.cli.output.tables import short_duration
from txvbcast.wire.status import NodeStatus


def of_duplicates(status: NodeStatus) -> Iterator[Finding]:
    """Warn of each duplicate that a member has recently rejected. Older versions report none."""
    for each in status["duplicates"]:
        node, since = f"node {each['node_id']}", short_duration(each["since_ms"])
        detail = f"a second process of {node}, at {each['host']}, was rejected {since} ago"
        advice = (
            "if that machine is a copy, delete it or run 'vbcast reset' there; if it is the original, stop the copy "
            "that runs in its place; see docs/operations/recovery.md#cloned-machine"
        )
        yield Finding(WARNING, f"duplicate of {node}", detail, advice)


def of_machine_id(status: NodeStatus) -> Iterator[Finding]:
    """Warn if a new machine ID has made the node's disk untrusted."""
    if status["machine_change"]:
        detail = f"the machine ID has changed, so this node's disk was treated as a copy: {status['machine_change']}"
        advice = (
            "unless you moved or copied this node, make the ID persist across boots; if it changes on a majority, "
            "the cluster waits until every member runs; see docs/operations/install.md#host-requirements"
        )
        yield Finding(WARNING, "machine ID", detail, advice)

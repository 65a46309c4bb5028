"""The doctor's checks for copied nodes and changed machines."""

from collections.abc import Iterator

from txvbcast.cli.diagnostics.finding import WARNING, Finding
from txvbcast.cli.output.tables import short_duration
from txvbcast.config.addresses import ip_key, ip_version, split_address
from txvbcast.wire.status import NodeStatus


def of_duplicates(status: NodeStatus) -> Iterator[Finding]:
    """Warn of each duplicate that a member has recently rejected.

    The rejected machine may have become the member since, and its IP address does not always show that.
    """
    addresses = {member["node_id"]: member["peer"] for member in status["members"]}
    for each in status["duplicates"]:
        node, since = f"node {each['node_id']}", short_duration(each["since_ms"])
        detail = f"a second process of {node}, at {each['host']}, was rejected {since} ago"
        advice = f"keep only one machine running as {node}"
        if address := addresses.get(each["node_id"]):
            detail += f"; {node} is now at {address}"
            host, _ = split_address(address)
            if ip_version(host) and ip_key(host) != ip_key(each["host"]):
                advice += f"; stop the other one, and run 'vbcast reset' there only if {node} stays normal without it"
        else:
            detail += f"; {node} is no longer a member"
            advice = f"stop any machine that still runs as {node}"
        advice += "; see docs/operations/recovery.md#cloned-machine"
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

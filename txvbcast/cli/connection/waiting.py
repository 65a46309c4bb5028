"""Explain that a node has no open port because it is, or may be, waiting for its database at startup."""

from collections.abc import Iterator, Sequence
from typing import Final

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.waiting_nodes import waiting_nodes, will_serve
from txvbcast.wire.status import MemberStatus, NodeStatus, WaitingNode

#: The advice for a node that may be waiting.
HINT: Final = "if the node uses a database, it may be waiting for its database at startup, so also see its log"


def describe(node: WaitingNode, may_be_unrelated: bool = False) -> tuple[str, str]:
    """Return the state of a waiting node, and the advice.

    :param may_be_unrelated: whether the user may mean another node, or another cluster, and so needs to identify it.
    """
    name, host = node["name"], f"[{node['http_host']}]" if ":" in node["http_host"] else node["http_host"]
    if may_be_unrelated:
        name += f", HTTP address {host}:{node['http_port']}, data directory {node['data_dir']}"
    running = f"node {node['node_id']} ({name}) is running, but opens no port"
    if node["outage"]:
        return (
            f"{running} while {node['outage']}",
            "start the database, or do what the reason says, and the node continues; a new address needs a restart",
        )
    advice = "if that takes long, check the database, and see the node's log"
    return f"{running} until its database has started and applied the log", advice


def addressed(nodes: Sequence[Api] | None) -> list[WaitingNode]:
    """Return the waiting nodes of this machine that ``nodes`` lead to, or all of them if the user has named none."""
    return [each for each in waiting_nodes() if nodes is None or any(will_serve(each, api) for api in nodes)]


def is_port_closed(failed: CommandError) -> bool:
    """Return whether a request has failed because nothing listens at the address."""
    return isinstance(failed.__cause__, ConnectionRefusedError)


def explained(failed: CommandError, nodes: Sequence[Api] | None, may_be_closed: bool) -> CommandError:
    """Return the error for unreachable ``nodes``, with the nodes that are waiting or else with the hint.

    :param may_be_closed: whether a closed port can be the cause, so that the hint applies.
    """
    if waiting := addressed(nodes):
        found = "; ".join("; ".join(describe(each, may_be_unrelated=nodes is None)) for each in waiting)
        is_only_cause = nodes is not None and len(nodes) == 1
        detail = found if is_only_cause else f"{failed.message} (on this machine, {found})"
        return failed.with_detail(detail, waiting_nodes=waiting)
    return failed.with_detail(f"{failed.message} ({HINT})") if may_be_closed else failed


def missing_members(status: NodeStatus) -> Iterator[tuple[MemberStatus, WaitingNode | None]]:
    """Yield the members that are or may be waiting, each with its note if that is on this machine."""
    unlinked = [each for each in status["members"] if not each["linked"] and not each["link_fault"]]
    local = waiting_nodes() if unlinked else []
    notes = {each["node_id"]: each for each in local if each["cluster_id"] == status["cluster_id"]}
    may_have_databases = status["databases"] or status["witness"]  # a witness runs no resource managers
    for member in unlinked:
        is_planned = member["standing"] == "inactive" and not member["unplanned"]
        may_wait = may_have_databases and member["role"] != "witness" and not is_planned
        if may_wait or member["node_id"] in notes:
            yield member, notes.get(member["node_id"])

"""The doctor's check of the permissions that name members."""

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.diagnostics.finding import WARNING, Finding
from txvbcast.wire.status import NodeStatus


def of_permissions(api: Api, status: NodeStatus) -> list[Finding]:
    """Report each permission to announce for a node that is not a member. Only administrators can read the roles."""
    if status["state"] != "normal" or not status["quorum"]["ok"]:  # the member list may be outdated
        return []
    try:
        roles = api.get("/v1/roles").objects("roles")
    except CommandError:
        return []
    members = {each["node_id"] for each in status["members"]}
    return [
        _stray(role["name"], node_id)
        for role in roles
        for node_id in role.get("announce", ())
        if isinstance(node_id, int) and node_id not in members
    ]


def _stray(role: str, node_id: int) -> Finding:
    advice = (
        f"unless that node has yet to join, run vbcast role forbid {role} --announce {node_id}; if its host is now "
        f"another member, also run vbcast role allow {role} announce MEMBER"
    )
    return Finding(WARNING, f"role {role}", f"may announce for node {node_id}, which is not a member", advice)

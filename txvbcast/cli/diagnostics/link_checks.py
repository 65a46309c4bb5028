"""The doctor's account of the members to which a node has no link."""

import attrs

from txvbcast.cli.diagnostics.finding import OK, WARNING, Finding
from txvbcast.cli.output.status_text import connection_errors
from txvbcast.wire.status import ConnectionErrorStatus, MemberStatus, NodeStatus


def with_connection_errors(findings: list[Finding], status: NodeStatus) -> list[Finding]:
    """Add each member's last connection error to the finding about that member, or to a new one."""
    findings, errors = list(findings), connection_errors(status)
    for member in status["members"]:
        if (error := errors.get(member["node_id"])) is None:
            continue
        about = f"node {member['node_id']}"
        index = next((index for index, each in enumerate(findings) if each.about == about), len(findings))
        if index == len(findings):
            findings.append(Finding(WARNING, about, f"{member['name']} is not connected", "check that it is running"))
        known = findings[index]
        advice = "" if known.state == OK else f"{known.advice}; {_network_advice(member, error, status['node_id'])}"
        findings[index] = attrs.evolve(known, detail=f"{known.detail}; {error['reason']}", advice=advice)
    return findings


def _network_advice(member: MemberStatus, error: ConnectionErrorStatus, own_id: int) -> str:
    advice = f"firewalls must pass TCP and UDP to {member['peer']}, and to this node's peer port"
    if sources := " or ".join(error["source_hosts"]):
        advice += f"; without NAT, that host sees this node's connections come from the source address {sources}"
    if member["node_id"] > own_id:
        advice += f"; node {member['node_id']} opens this link, so also run vbcast doctor there"
    return advice

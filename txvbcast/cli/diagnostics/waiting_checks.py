"""The doctor's checks of nodes that wait at startup, for their databases or for a bootstrap permit."""

from collections.abc import Sequence
from pathlib import Path

import attrs

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.connection import waiting
from txvbcast.cli.diagnostics.finding import OK, PROBLEM, WARNING, Finding
from txvbcast.config.permit import NO_PERMIT, permit_advice
from txvbcast.wire.status import NodeStatus


def of_unreachable(failed: CommandError, named: Sequence[Api] | None) -> list[Finding]:
    """Return the findings about a node that has not returned its status.

    :param named: the node that the user has named, or None.
    """
    found = waiting.addressed(named) if failed.kind == "unreachable" else []
    if found and named is not None:
        return [Finding(PROBLEM, "node", *waiting.describe(each)) for each in found]
    advice = "start the node, or specify its HTTP address with --node"
    if found:
        advice = f"unless you mean a waiting node below, {advice}"
    elif waiting.is_port_closed(failed):
        advice += f"; {waiting.HINT}"
    others = [Finding(WARNING, "waiting node", *waiting.describe(each, may_be_unrelated=True)) for each in found]
    return [Finding(PROBLEM, "node", failed.message, advice), *others]


def of_awaited_permit(path: str) -> Finding:
    """Return the finding about a node that has no master, no data and no bootstrap permit."""
    return Finding(PROBLEM, "master", NO_PERMIT, permit_advice(Path(path)))


def with_waiting_members(findings: list[Finding], status: NodeStatus) -> list[Finding]:
    """Correct or extend the advice for members that are or may be waiting. A known problem takes precedence."""
    findings = list(findings)
    for member, note in waiting.missing_members(status):
        about = f"node {member['node_id']}"
        index = next((index for index, each in enumerate(findings) if each.about == about), len(findings))
        known = findings[index] if index < len(findings) else None
        if known is not None and known.state == PROBLEM:
            continue
        if note is not None:
            found = Finding(WARNING, about, *waiting.describe(note))
        elif known is None or known.state == OK:
            found = Finding(WARNING, about, f"{member['name']} is not connected", waiting.HINT)
        else:
            found = attrs.evolve(known, advice=f"{known.advice}; {waiting.HINT}")
        findings[index : index + 1] = [found]
    return findings

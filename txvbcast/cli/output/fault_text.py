"""Describe the fault that keeps a member inactive, and its remedy."""

from __future__ import annotations

from typing import Final

from txvbcast.events import DATABASE_FAULT, DISK_FAULT, UNNAMED_FAULT
from txvbcast.wire.status import MemberStatus, NodeStatus

_RETURNS: Final = "the node returns by itself once the database has caught up"
_ASK_MEMBER: Final = "run vbcast doctor against that node for the cause"

#: The cause and the advice for each fault.
_FAULTS: Final = {
    DISK_FAULT: (
        "its disk is stalled",
        "check the disk that holds its data_dir; the node returns by itself once the disk responds",
    ),
    DATABASE_FAULT: (
        "its database is unavailable or has not caught up",
        f"start its database if that is down; {_RETURNS}",
    ),
    UNNAMED_FAULT: ("its disk or database is stalled, unavailable or behind", _ASK_MEMBER),
}


def label(fault: str) -> str:
    """Name a fault in a table."""
    return f"fault: {fault.replace('_', ' ')}"


def explain(member: MemberStatus, status: NodeStatus) -> tuple[str, str]:
    """Return the cause of a member's fault, and the advice. A node knows more about its own databases."""
    fault = member["fault"] or ""
    if fault != DATABASE_FAULT or member["node_id"] != status["node_id"]:
        return _FAULTS.get(fault, (label(fault), _ASK_MEMBER))
    if any(each["outage"] for each in status["databases"]):
        return "its database is unavailable", f"start its database; {_RETURNS}"
    advice = f"{_RETURNS}; if that takes long, look for a lock or an overload in the database"
    return "its database has not caught up", advice

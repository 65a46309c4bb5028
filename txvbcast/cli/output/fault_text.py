"""Describe the fault or catch-up that keeps a member inactive, and its remedy."""

from typing import Final

from txvbcast.events import DATABASE_FAULT, DISK_FAULT
from txvbcast.wire.status import MemberStatus, NodeStatus

_RETURNS: Final = "the node returns by itself once the database has caught up"
_START: Final = f"start its database; {_RETURNS}"
_WAIT: Final = f"{_RETURNS}; if that takes long, look for a lock or an overload in the database"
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
}


def label(fault: str) -> str:
    """Name a fault in a table."""
    return f"fault: {fault.replace('_', ' ')}"


def unplanned_text(member: MemberStatus) -> str:
    """Describe an absence that has no countdown. Return an empty string for a planned change, or for no absence."""
    if member["fault"]:
        return label(member["fault"])
    if not member["unplanned"]:
        return ""
    return "database catching up" if member["linked"] else "not connected"


def new_disk_advice(status: NodeStatus) -> str:
    """Return the advice for a node that has heard from a master and waits for its databases; otherwise "".

    It has applied at most the bootstrap entry. It may name no master, but has the master's watermark ``everywhere``.
    A node that is only behind waits too if its requests for a snapshot are refused.
    """
    if status["state_on_disk"]["refused"]:
        return "this node waits for a copy of the data; remove the cause that the other nodes give for refusing it"
    if status["databases"] and status["applied"] <= 1 < status["everywhere"]:
        return "this node waits for a copy of the databases; if that lasts, run vbcast doctor on the other nodes"
    return ""


def own_advice(status: NodeStatus) -> str:
    """Return the advice for a node that its disk or database keeps absent, if it names no fault; otherwise "".

    The status names a fault only once the cluster has recorded the absence.
    """
    if status["disk"] and status["disk"]["standing_ms"]:
        return _FAULTS[DISK_FAULT][1]
    if any(each["outage"] for each in status["databases"]):
        return _START
    if advice := new_disk_advice(status):
        return advice
    is_catching_up = any(each["unplanned"] and each["node_id"] == status["node_id"] for each in status["members"])
    return _WAIT if is_catching_up else ""


def explain(member: MemberStatus, status: NodeStatus) -> tuple[str, str]:
    """Return the cause of a member's fault, and the advice. A node knows more about its own databases."""
    fault = member["fault"] or ""
    if fault != DATABASE_FAULT or member["node_id"] != status["node_id"]:
        return _FAULTS.get(fault, (label(fault), _ASK_MEMBER))
    if any(each["outage"] for each in status["databases"]):
        return "its database is unavailable", _START
    return "its database has not caught up", _WAIT

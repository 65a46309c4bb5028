"""Choose the wording and the level of the log line for each event."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.logger import LogLevel

from txvbcast.core.effects import Notify

#: The start of the log line for each kind of event. ``{node}`` is the node that the event is about.
SUMMARIES: Final[Mapping[str, str]] = {
    "node_inactive": "node {node} is inactive",
    "node_catching_up": "node {node} is catching up",
    "node_normal": "node {node} is normal",
    "node_failed": "node {node} has failed",
    "member_added": "node {node} was added to the cluster",
    "member_removed": "node {node} was removed from the cluster",
    "node_disk": "the disk of node {node} is no longer trusted",
    "master_changed": "node {node} became master",
    "quorum_lost": "lost the quorum",
    "quorum_regained": "regained the quorum",
    "state_differs": "detected diverged replicas",
    "own_standing": "detected an unannounced pause",
    "lease_held": "postponed lease expiry",
    "adapter_connected": "an adapter connected",
    "adapter_lost": "an adapter lost its connection",
    "adapter_refused": "rejected an adapter's report",
    "adapter_full": "an adapter reached its limit",
    "adapter_contradiction": "an adapter sent contradictory reports",
    "program_refused": "rejected a client",
    "disk_corrupt": "detected corruption on disk",
    "node_repaired": "repaired the data directory",
    "log_diverged": "the log of node {node} has diverged from this node's",
    "action_failed": "node {node} failed to apply an action",
    "action_dropped": "dropped a run of an action for node {node}",
}

#: The summaries of ``mastership`` events that report a new role.
_ROLES: Final[Mapping[object, str]] = {
    "follower": "became a follower",
    "probing": "probing for a master",
    "claiming": "starting an election",
    "starting": "won the election",
    "master": "serving as master",
    "handing_over": "giving up mastership",
}

#: Event fields that are left out of a log line's details, because the rest of the line already shows them.
_STATED: Final = frozenset({"standing", "state", "role", "before", "master", "epoch", "suspect"})

_WARNINGS: Final = frozenset({"action_failed", "action_dropped", "state_differs", "log_diverged"})


def describe(event: Notify, is_absent: bool = False) -> tuple[str, str]:
    """Return the summary that starts an event's log line, and the remaining details, which may be empty.

    :param is_absent: whether this node is in an announced absence.
    """
    details = {key: value for key, value in event.facts.items() if key not in _STATED and value not in (None, "")}
    return _summary(event, is_absent), ", ".join(f"{key}={value}" for key, value in details.items())


def _summary(event: Notify, is_absent: bool) -> str:
    facts = event.facts
    if event.kind == "mastership" and facts.get("role") in _ROLES:
        return _ROLES[facts["role"]]
    if event.kind == "mastership":
        return f"node {event.node_id} is suspected of failure" if "suspect" in facts else "staying master"
    if event.kind == "own_standing" and "state" in facts:
        return f"this node is {str(facts['state']).replace('_', ' ')}"
    if event.kind == "own_standing" and is_absent:
        return "resumed after an announced pause"
    if event.kind == "master_changed" and facts.get("before"):
        return f"node {event.node_id} replaced node {facts['before']} as master"
    return SUMMARIES.get(event.kind, "event about node {node}").format(node=event.node_id)


class EventLevels:
    """Chooses the log level for each of a node's events.

    A node without a master repeats its pre-vote (probe) indefinitely. Only the first round is logged at info level;
    further rounds are logged at debug level until the node hears from a master or the epoch changes.

    :param master_heard_s: returns the time at which this node last heard from a master.
    """

    def __init__(self, master_heard_s: Callable[[], float]) -> None:
        self._master_heard_s = master_heard_s
        self._last_probe: tuple[object, float] | None = None  # the epoch and master_heard_s when it began
        self._is_repeating = False

    def level_of(self, event: Notify) -> Any:
        """Return the ``LogLevel`` at which to log an event. Call this once for every event, in order."""
        if event.kind == "master_changed":
            self._last_probe = None
        if event.kind == "mastership" and self._is_repeated_probe(event.facts):
            return LogLevel.debug
        return LogLevel.warn if event.kind in _WARNINGS else LogLevel.info

    def _is_repeated_probe(self, facts: Mapping[str, object]) -> bool:
        if facts.get("role") == "probing":
            probe = facts.get("epoch"), self._master_heard_s()
            self._is_repeating, self._last_probe = probe == self._last_probe, probe
            return self._is_repeating
        return self._is_repeating and (facts.get("before"), facts.get("role")) == ("probing", "follower")

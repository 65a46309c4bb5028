"""Build the log line of an event. Its declared summary and level are adjusted where a kind has several meanings."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs
from twisted.logger import LogLevel

from txvbcast.core.base import epochs
from txvbcast.core.view import ReplicaView
from txvbcast.events import LOG_LINES, Event, LogLine, Mastership, RoleName, details_of

#: The summaries of ``mastership`` events that report a new role.
_ROLES: Final[Mapping[RoleName, str]] = {
    "follower": "became a follower",
    "probing": "probing for a master",
    "claiming": "starting an election",
    "starting": "won the election",
    "master": "serving as master",
    "handing_over": "giving up mastership",
}

#: Event fields that are left out of a log line's details, because the rest of the line already shows them.
_STATED: Final = frozenset({"standing", "state", "role", "before", "master", "epoch", "suspect"})


def describe(event: Event, is_absent: bool = False, is_new: bool = False) -> tuple[str, str]:
    """Return the summary that starts an event's log line, and the remaining details, which may be empty.

    :param is_absent: whether this node is in an announced absence.
    :param is_new: whether a quorum is missing only because the cluster has yet to be bootstrapped.
    """
    details = {key: value for key, value in details_of(event).items() if key not in _STATED and value not in (None, "")}
    summary = _line(event, is_absent, is_new).summary.format(node=event["node_id"])
    return summary, ", ".join(f"{key}={value}" for key, value in details.items())


def _line(event: Event, is_absent: bool, is_new: bool) -> LogLine:
    if event["kind"] == "quorum_lost" and is_new:
        return LogLine("waiting for all members of the new cluster to start")
    if event["kind"] == "mastership" and "role" in event:
        return LogLine(_ROLES[event["role"]])
    if event["kind"] == "mastership" and "suspect" in event:
        return LogLine("node {node} is suspected of failure")
    if event["kind"] == "own_standing" and "state" in event:
        return LogLine(f"this node is {event['state'].replace('_', ' ')}")
    if event["kind"] == "own_standing" and is_absent:
        return LogLine("resumed after an announced pause")
    if event["kind"] == "master_changed" and event.get("before"):
        return LogLine(f"node {{node}} replaced node {event['before']} as master")
    return LOG_LINES[event["kind"]]


class CorrelationIds:
    """Finds the absence or election that each of a node's events belongs to.

    The core keeps the ID of a member's latest absence after its end, when later events no longer belong to it.
    """

    def __init__(self) -> None:
        # This node's own state and its standing in the log become normal separately, in either order.
        self._own = _LoggedAbsence()
        self._members: defaultdict[int, _LoggedAbsence] = defaultdict(_LoggedAbsence)

    def fields_of(self, event: Event, view: ReplicaView) -> dict[str, str]:
        """Return the log fields with an event's IDs. Call this once for every event, in order."""
        node_id = event["node_id"]
        if event["kind"] in ("mastership", "master_changed"):
            return {"epoch": epochs.text(event.get("epoch", view.promised))}
        if event["kind"] in ("quorum_lost", "quorum_regained"):
            return {"epoch": epochs.text(view.promised)}
        if event["kind"] == "own_standing":
            return {"absence": self._own.on_change(view.absence_of(node_id), event.get("state", ""))}
        if event["kind"] in ("node_inactive", "node_catching_up", "node_normal"):
            standing = event["kind"].removeprefix("node_")  # the progress of a snapshot transfer has no such field
            return {"absence": self._members[node_id].on_change(view.absence_of(node_id), standing)}
        if event["kind"] == "node_failed":
            return {"absence": self._members[node_id].current}
        if event["kind"] == "member_removed":
            self._members.pop(node_id, None)
        return {"absence": view.absence_of(event["member"])} if event["kind"] == "lease_held" else {}


@attrs.define
class _LoggedAbsence:
    """The IDs of one member's current absence and of its last finished one, as far as this process has logged them."""

    current: str = ""
    finished: str = ""

    def on_change(self, latest: str, state: str) -> str:
        """Return the ID with which to log the member's new state, given the ID of its latest absence."""
        if latest == self.finished and state not in ("leaving", "inactive"):
            return ""
        self.current, self.finished = ("", latest) if state == "normal" else (latest, "")
        return latest


class EventLevels:
    """Chooses the log level for each of a node's events.

    A node without a master repeats its pre-vote (probe) indefinitely. Only the first round is logged at info level;
    further rounds are logged at debug level until the node hears from a master or the epoch changes.

    :param master_heard_s: returns the time at which this node last heard from a master.
    """

    def __init__(self, master_heard_s: Callable[[], float]) -> None:
        self._master_heard_s = master_heard_s
        self._last_probe: tuple[int | None, float] | None = None  # the epoch and master_heard_s when it began
        self._is_repeating = False

    def level_of(self, event: Event, is_absent: bool = False, is_new: bool = False) -> Any:
        """Return the ``LogLevel`` at which to log an event. Call this once for every event, in order."""
        if event["kind"] == "master_changed":
            self._last_probe = None
        if event["kind"] == "mastership" and self._is_repeated_probe(event):
            return LogLevel.debug
        return LogLevel.levelWithName(_line(event, is_absent, is_new).level)

    def _is_repeated_probe(self, event: Mastership) -> bool:
        if event.get("role") == "probing":
            probe = event.get("epoch"), self._master_heard_s()
            self._is_repeating, self._last_probe = probe == self._last_probe, probe
            return self._is_repeating
        return self._is_repeating and event.get("before") == "probing" and event.get("role") == "follower"

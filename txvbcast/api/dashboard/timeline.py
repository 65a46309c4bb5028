"""The dashboard's timeline of the last ten minutes: the node's throughput and latency, and each member's standing.

The data is limited in size and shared by all viewers.
"""

from collections import deque
from collections.abc import Container, Mapping
from typing import Any, Final

import msgspec

from txvbcast.api.dashboard.contact import Contact
from txvbcast.core.view import ReplicaView
from txvbcast.node.metrics import BOUNDS_S, NodeMetrics
from txvbcast.wire.status import MemberStatus, NodeStatus

#: The sampling interval, and how long samples are retained.
SAMPLE_S: Final = 0.25
PAST_S: Final = 600

#: Maximum number of standing periods and of completed absences to retain.
PERIODS_MAX: Final = 2000
ABSENCES_MAX: Final = 20

#: The latency reported for a flight that exceeds the last histogram bucket.
_LONGEST_MS: Final = 2 * BOUNDS_S[-1] * 1000

#: The states of a node that may have missed entries, so that its log does not tell which members are normal now.
_BEHIND: Final = ("returning", "catching_up")

#: One sample of the timeline: its time; the number of transactions applied since the previous sample; the number of
#: flights committed for this node's clients; their mean latency in microseconds; and an upper bound on their latency in
#: milliseconds.
Sample = tuple[int, int, int, int, float]


class WorkSamples:
    """Periodic samples of a node's throughput and commit latency.

    :ivar samples: the retained samples, oldest first.
    """

    def __init__(self, metrics: NodeMetrics) -> None:
        self.samples: deque[Sample] = deque(maxlen=round(PAST_S / SAMPLE_S))
        self._metrics = metrics
        self._applied = metrics.performed
        self._flights, self._sum_s = self._answered()
        self._new = 0

    def _answered(self) -> tuple[list[int], float]:
        """Return the latency histogram and the total latency, summed over all commit modes."""
        modes = self._metrics.committed.values()
        buckets = zip(*(mode.flights for mode in modes), strict=True)
        return list(map(sum, buckets)), sum(mode.sum_s for mode in modes)

    def sample(self, now_ms: int, takes_part: bool = True) -> None:
        """Record the throughput and commit latency since the previous sample.

        :param takes_part: False if the node is absent or catching up. The sample is then dropped, because it does not
            reflect the cluster's throughput.
        """
        applied = self._metrics.performed
        flights, sum_s = self._answered()
        is_idle = flights == self._flights
        answered = [] if is_idle else [now - before for now, before in zip(flights, self._flights, strict=True)]
        count = sum(answered)
        mean_us = round((sum_s - self._sum_s) / count * 1_000_000) if count else 0
        if takes_part:
            self.samples.append((now_ms, applied - self._applied, count, mean_us, _slowest_ms(answered)))
            self._new = min(self._new + 1, len(self.samples))
        self._applied, self._flights, self._sum_s = applied, flights, sum_s

    def take(self) -> list[Sample]:
        """Return the samples recorded since the previous call."""
        new, self._new = self._new, 0
        return [self.samples[index - new] for index in range(new)]


def _slowest_ms(answered: list[int]) -> float:
    """Return the upper bound of the highest non-empty latency bucket, in milliseconds."""
    slowest = max((index for index, count in enumerate(answered) if count), default=None)
    if slowest is None:
        return 0
    return BOUNDS_S[slowest] * 1000 if slowest < len(BOUNDS_S) else _LONGEST_MS


class StandingPeriod(msgspec.Struct):
    """A period in which a member's standing did not change.  Times are in milliseconds of the node's clock.

    :ivar fault: the fault that has caused the absence, or None.
    :ivar due_ms: when the absence is expected to end, or None. Nobody knows when a fault will end.
    :ivar until_ms: when the period ended, or None if it is still current.
    """

    member: int
    since_ms: int
    state: str
    is_master: bool
    kind: str
    fault: str | None
    due_ms: int | None
    until_ms: int | None = None


def state_of(member: MemberStatus, stopped: Container[int] = (), contact: Contact | None = None) -> str:
    """Return the state that the dashboard displays for a member.

    This is the member's standing, unless the member has not joined yet, runs on a disk that the cluster has not
    registered, is unreachable from this node, or was shut down cleanly. A member that is inactive with neither a
    planned change nor a fault is catching up, or else unreachable.

    :param stopped: the IDs of the members that shut down cleanly.
    :param contact: this node's contact with the member, if there is no master that could update the standing.
    """
    if not member["has_joined"]:
        return "joining"
    if not member["has_named_disk"]:
        return "other_disk"
    if member["standing"] in ("normal", "catching_up") and not member["linked"]:
        return "stopped" if member["node_id"] in stopped else "unlinked"
    if member["standing"] in ("normal", "catching_up") and contact == "unknown":
        return "unknown"
    if member["standing"] == "failed" and member["linked"] and contact == "heard":
        return "waiting"
    if member["standing"] == "failed" and member["node_id"] in stopped:
        return "stopped"
    if member["unplanned"] and not member["fault"]:
        return "catching_up" if member["linked"] else "unlinked"
    return member["standing"]


def without_silent_links(status: NodeStatus, contacts: Mapping[int, Contact]) -> NodeStatus:
    """Return ``status`` as it will be once the links to the silent members have timed out."""
    members: list[MemberStatus] = [
        {**member, "linked": False, "fault": None} if contacts.get(member["node_id"]) == "silent" else member
        for member in status["members"]
    ]
    return {**status, "members": members}


def master_of(status: NodeStatus) -> int | None:
    """Return the master's ID, or None if there is no master that can commit."""
    quorum = status["quorum"]
    return status["master"] if quorum["ok"] and not quorum["hindrance"] else None


class StandingTimeline:
    """The recent history of each member's standing, and the durations of completed absences.

    A member has no period for a time about which this node knows nothing.
    """

    def __init__(self) -> None:
        self._periods: deque[StandingPeriod] = deque(maxlen=PERIODS_MAX)
        self._now: dict[int, StandingPeriod] = {}
        self._changed: dict[int, StandingPeriod] = {}  # by identity: a period may change often between updates
        self._interrupted: dict[int, StandingPeriod] = {}
        self._away: dict[int, dict[str, Any]] = {}
        self.absences: deque[dict[str, Any]] = deque(maxlen=ABSENCES_MAX)

    def observe(self, status: NodeStatus, now_ms: int, unix_s: float, contacts: Mapping[int, Contact] = {}) -> None:
        """Compare the node's ``status`` with the previous one, and record each change of a member's standing."""
        master, is_behind = master_of(status), status["state"] in _BEHIND
        for member in status["members"]:
            state = state_of(member, status["stopped"], contacts.get(member["node_id"]))
            if state == "unknown" or (is_behind and state == "normal"):
                self._end(member["node_id"], now_ms)
            else:
                self._note(member, state, member["node_id"] == master, now_ms)
            self._note_absence(member, now_ms, unix_s)
        for gone in self._now.keys() - {member["node_id"] for member in status["members"]}:
            self._end(gone, now_ms)
            self._away.pop(gone, None)
        self._interrupted = {}

    def note_outcomes(self, view: ReplicaView) -> None:
        """Mark the absences that were cancelled or have failed. A member reports that only after it has returned."""
        for node_id, absence in self._away.items():
            absence["key"] = view.absence_key_of(node_id)
        reports = {node_id: report for node_id in view.member_ids if (report := view.reported_outcome_of(node_id))}
        for absence in self.absences if reports else ():
            key, outcome = reports.get(absence["member"], (None, ""))
            if absence["key"] == key and absence["outcome"] == "done" and not absence["unplanned"]:
                absence["outcome"] = outcome

    def interrupt(self, at_ms: int) -> None:
        """End all periods, because this node stopped running at ``at_ms``."""
        self._interrupted |= self._now
        for node_id in tuple(self._now):
            self._end(node_id, at_ms)

    def add_pause(self, node_id: int, since_ms: int, until_ms: int) -> None:
        """Record this node's own pause after :meth:`interrupt`. An announced one is part of the absence."""
        period = StandingPeriod(node_id, since_ms, "paused", False, "", None, None, until_ms)
        before = self._interrupted.get(node_id)
        if before is not None and before.state == "inactive":
            period = msgspec.structs.replace(before, since_ms=since_ms, until_ms=until_ms)
        self._periods.append(period)
        self._changed[id(period)] = period

    def _note(self, member: MemberStatus, state: str, is_master: bool, now_ms: int) -> None:
        node_id, fault = member["node_id"], member["fault"]
        kind = "" if member["unplanned"] else member["kind"] or ""
        due_ms = now_ms + (member["remaining_ms"] or 0) if kind and member["expected_ms"] and not fault else None
        shown = state, is_master, kind, fault
        period = self._now.get(node_id)
        is_late = due_ms == now_ms  # the status reports 0 ms remaining however overdue the absence is
        if period is None or (period.state, period.is_master, period.kind, period.fault) != shown:
            if is_late:
                before = period or self._interrupted.get(node_id)
                due_ms = min(before.due_ms, now_ms) if before and before.due_ms else None
            self._end(node_id, now_ms)
            period = self._now[node_id] = StandingPeriod(node_id, now_ms, *shown, due_ms)
            self._periods.append(period)
        elif is_late or not _has_moved(due_ms, period.due_ms):
            return
        period.due_ms = due_ms
        self._changed[id(period)] = period

    def _end(self, node_id: int, now_ms: int) -> None:
        period = self._now.pop(node_id, None)
        if period is not None:
            period.until_ms = now_ms
            self._changed[id(period)] = period

    def _note_absence(self, member: MemberStatus, now_ms: int, unix_s: float) -> None:
        """Record a member's absence. Its planned and unplanned parts are listed separately."""
        node_id, is_away, is_unplanned = member["node_id"], member["standing"] == "inactive", member["unplanned"]
        if node_id in self._away and (not is_away or self._away[node_id]["unplanned"] != is_unplanned):
            absence = self._away.pop(node_id)
            absence["actual_ms"] = now_ms - absence["actual_ms"]
            absence["outcome"] = "overdue" if member["standing"] == "failed" else "done"
            self.absences.append(absence)
        if is_away and node_id not in self._away:
            self._away[node_id] = {
                "member": node_id,
                "kind": member["kind"] or "",
                "source": member["source"] or "",
                "began": unix_s,
                "announced_ms": member["expected_ms"] or 0,
                "actual_ms": now_ms,
                "outcome": "",
                "key": (0, 0),
                "unplanned": is_unplanned,
                "fault": None,
                "catch_up": is_unplanned and member["linked"],
            }
        if is_away and is_unplanned and member["fault"]:
            self._away[node_id] |= {"fault": member["fault"], "catch_up": False}

    def take(self) -> list[StandingPeriod]:
        """Return the timeline periods that have begun, ended or changed since the previous call."""
        changed, self._changed = self._changed, {}
        return list(changed.values())

    def all(self, now_ms: int) -> list[StandingPeriod]:
        """Return all timeline periods within the displayed time window."""
        since_ms = now_ms - PAST_S * 1000
        past = [period for period in self._periods if period.until_ms is not None and period.until_ms > since_ms]
        return [*past, *self._now.values()]


def _has_moved(due_ms: int | None, before_ms: int | None) -> bool:
    """Return whether the expected end of an absence has changed, ignoring clock jitter."""
    if due_ms is None or before_ms is None:
        return due_ms is not before_ms
    return abs(due_ms - before_ms) > 50

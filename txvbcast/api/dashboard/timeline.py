"""The last minutes as the page shows them: what the node did, and how each member stood.

All of it is bounded, and there once for all viewers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from typing import Any, Final

import msgspec

from txvbcast.node.metrics import BOUNDS_S, NodeMetrics

#: The node's work is looked at this often, and kept for so long.
SAMPLE_S: Final = 0.25
PAST_S: Final = 600

#: So many changes of standing are kept, and so many absences that are over.
PERIODS_MAX: Final = 2000
ABSENCES_MAX: Final = 20

#: What a flight is taken for to have lasted that took longer than the last of the bounds.
_LONGEST_MS: Final = 2 * BOUNDS_S[-1] * 1000

#: When; how many transactions were performed since the sample before; how many flights of the node's own clients were
#: answered; how long these took on average, in microseconds; and what the slowest took at most, in milliseconds.
Sample = tuple[int, int, int, int, float]


class WorkSamples:
    """Samples of what a node counts of its work.

    :ivar samples: the oldest first; the latest ones are those that :meth:`take` has not given out yet.
    """

    def __init__(self, figures: NodeMetrics) -> None:
        self.samples: deque[Sample] = deque(maxlen=round(PAST_S / SAMPLE_S))
        self._figures = figures
        self._performed = figures.performed
        self._flights, self._sum_s = self._answered()
        self._new = 0

    def _answered(self) -> tuple[list[int], float]:
        """Of all modes: how many flights took how long, and the sum."""
        modes = self._figures.committed.values()
        return [sum(counts) for counts in zip(*(mode.flights for mode in modes), strict=True)], sum(
            mode.sum_s for mode in modes
        )

    def sample(self, now_ms: int, takes_part: bool = True) -> None:
        """Look at what was done since the last time.

        :param takes_part: if it does not, the node was away or makes up for that: this says nothing of the cluster.
        """
        performed = self._figures.performed
        flights, sum_s = self._answered()
        answered = [now - before for now, before in zip(flights, self._flights, strict=True)]
        count = sum(answered)
        mean_us = round((sum_s - self._sum_s) / count * 1_000_000) if count else 0
        if takes_part:
            self.samples.append((now_ms, performed - self._performed, count, mean_us, _slowest_ms(answered)))
            self._new = min(self._new + 1, len(self.samples))
        self._performed, self._flights, self._sum_s = performed, flights, sum_s

    def take(self) -> list[Sample]:
        """Those that came since the last call."""
        new, self._new = self._new, 0
        return [self.samples[place - new] for place in range(new)]


def _slowest_ms(answered: list[int]) -> float:
    """The bound under which all of them were."""
    slowest = max((place for place, count in enumerate(answered) if count), default=None)
    if slowest is None:
        return 0
    return BOUNDS_S[slowest] * 1000 if slowest < len(BOUNDS_S) else _LONGEST_MS


class StandingPeriod(msgspec.Struct):
    """For how long a member stood in one way.  Moments are milliseconds of the node's clock.

    :ivar due_ms: when an absence should be over; until_ms: None: it is still so.
    """

    member: int
    since_ms: int
    state: str
    is_master: bool
    kind: str
    due_ms: int | None
    until_ms: int | None = None


def state_of(member: dict[str, Any], stopped: Container[int] = ()) -> str:
    """How a member of the status stands: what the log says of it counts only for the disk that the log names.

    :param stopped: the members that have ended in order.
    """
    if member.get("has_joined") is False:
        return "joining"
    if member.get("has_named_disk") is False:
        return "other_disk"
    if member["standing"] == "normal" and member.get("linked") is False:
        return "unlinked"
    if member["standing"] == "failed" and member["node_id"] in stopped:
        return "stopped"
    return str(member["standing"])


def master_of(status: dict[str, Any]) -> int | None:
    """The master, if it can decide anything."""
    quorum = status["quorum"]
    return status["master"] if quorum["ok"] and not quorum["hindrance"] else None


class StandingTimeline:
    """How the members stood, and how long those were away who are back."""

    def __init__(self) -> None:
        self._periods: deque[StandingPeriod] = deque(maxlen=PERIODS_MAX)
        self._now: dict[int, StandingPeriod] = {}
        self._changed: dict[int, StandingPeriod] = {}  # by identity: one may change often before it is told
        self._away: dict[int, dict[str, Any]] = {}
        self.absences: deque[dict[str, Any]] = deque(maxlen=ABSENCES_MAX)

    def look(self, status: dict[str, Any], now_ms: int, unix_s: float) -> None:
        """Note what is other than before."""
        master = master_of(status)
        for member in status["members"]:
            self._note(member, state_of(member, status.get("stopped", ())), member["node_id"] == master, now_ms)
            self._note_absence(member, now_ms, unix_s)
        for gone in self._now.keys() - {member["node_id"] for member in status["members"]}:
            self._end(gone, now_ms)
            self._away.pop(gone, None)

    def _note(self, member: dict[str, Any], state: str, is_master: bool, now_ms: int) -> None:
        node_id, kind = member["node_id"], member["kind"] or ""
        due_ms = now_ms + member["remaining_ms"] if member["kind"] and member["expected_ms"] else None
        period = self._now.get(node_id)
        is_late = due_ms == now_ms  # by how much is not said
        if period is None or (period.state, period.is_master, period.kind) != (state, is_master, kind):
            self._end(node_id, now_ms)
            period = self._now[node_id] = StandingPeriod(node_id, now_ms, state, is_master, kind, due_ms)
            self._periods.append(period)
        elif is_late or not _is_later(due_ms, period.due_ms):
            return
        period.due_ms = due_ms
        self._changed[id(period)] = period

    def _end(self, node_id: int, now_ms: int) -> None:
        period = self._now.pop(node_id, None)
        if period is not None:
            period.until_ms = now_ms
            self._changed[id(period)] = period

    def _note_absence(self, member: dict[str, Any], now_ms: int, unix_s: float) -> None:
        node_id, is_away = member["node_id"], member["standing"] == "inactive"
        if is_away and node_id not in self._away:
            self._away[node_id] = {
                "member": node_id,
                "kind": member["kind"] or "",
                "source": member.get("source") or "",
                "began": unix_s,
                "announced_ms": member["expected_ms"] or 0,
                "actual_ms": now_ms,
                "outcome": "",
            }
        elif not is_away and node_id in self._away:
            absence = self._away.pop(node_id)
            absence["actual_ms"] = now_ms - absence["actual_ms"]
            absence["outcome"] = "overdue" if member["standing"] == "failed" else "done"
            self.absences.append(absence)

    def take(self) -> list[StandingPeriod]:
        """Those that have begun, ended or changed since the last call."""
        changed, self._changed = self._changed, {}
        return list(changed.values())

    def all(self, now_ms: int) -> list[StandingPeriod]:
        """Those of the time that is shown."""
        since_ms = now_ms - PAST_S * 1000
        past = [period for period in self._periods if period.until_ms is not None and period.until_ms > since_ms]
        return [*past, *self._now.values()]


def _is_later(due_ms: int | None, before_ms: int | None) -> bool:
    """Whether an absence is to end at another time: what the clocks make of one estimate differs a little each time."""
    if due_ms is None or before_ms is None:
        return due_ms is not before_ms
    return abs(due_ms - before_ms) > 50

"""Record this node's unannounced pauses, and count them beside the announced ones."""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Any, Final

from txvbcast.core.absences.absence_stats import count_pauses
from txvbcast.core.base.inputs import PastAbsence
from txvbcast.events import Event, StateName
from txvbcast.node.absence.absence_records import PAUSES_KEPT, UNANNOUNCED
from txvbcast.node.metrics import NodeMetrics

DAY_S: Final = 86_400
RECENT_DAYS: Final = 30
#: Signs of a pause that are closer together than this count as one pause.
SAME_PAUSE_S: Final = 60.0
#: Signs of a pause that appear this soon after an announced absence belong to that absence.
AFTERMATH_S: Final = 10.0
#: An adapter that polls may report a pause this long after the node has returned from its absence.
LATE_REPORT_S: Final = 2.0
#: Further pauses of one day are not stored, because they would displace those of earlier days.
STORED_PER_DAY_MAX: Final = 12


class PauseHistory:
    """The Unix times at which this node noticed an unannounced pause.

    :param stored: the records that the store held at startup.
    :param metrics: the counters in which each pause is counted.
    """

    def __init__(
        self,
        node_id: int,
        stored: Iterable[PastAbsence],
        persist: Callable[[PastAbsence], None],
        metrics: NodeMetrics,
    ) -> None:
        self._node_id = node_id
        self._persist = persist
        self._metrics = metrics
        self._times = deque((each.began_unix_s for each in stored if each.outcome == UNANNOUNCED), maxlen=PAUSES_KEPT)
        self._was_normal = self._is_absent = False
        self._returned_s = self._counted_s = -math.inf

    def is_announced(self, now_s: float) -> bool:
        """Return whether a pause that is noticed at this Unix time belongs to an announced absence."""
        return self._is_absent or abs(now_s - self._returned_s) <= LATE_REPORT_S

    def on_event(self, event: Event) -> None:
        """Record a pause if the event is a sign of one.

        A guest whose clock stopped with it notices only that it was marked as failed. That also happens if its network
        was cut. A failure from before the node was first normal is that of an earlier process.
        """
        now_s = event["time_s"]
        if event["kind"] == "own_standing" and "state" in event:
            self._on_state(event["state"], now_s)
            return
        is_sign = event["kind"] in ("own_standing", "node_failed") and event["node_id"] == self._node_id
        if is_sign and self._was_normal and not self.is_announced(now_s):
            self.count(now_s)
            self._record(now_s)

    def _on_state(self, state: StateName, now_s: float) -> None:
        if state in ("leaving", "inactive"):
            self._is_absent = True
        elif state == "normal":
            if self._is_absent:
                self._returned_s = now_s
            self._was_normal, self._is_absent = True, False

    def count(self, now_s: float) -> None:
        """Count a pause in the metrics. A stalled disk gets no record in the history of pauses."""
        if abs(now_s - self._counted_s) >= SAME_PAUSE_S:
            self._counted_s = now_s
            self._metrics.unannounced_pauses += 1

    def _record(self, now_s: float) -> None:
        times = self._times
        if times and abs(now_s - times[-1]) < SAME_PAUSE_S:
            return
        if sum(0 <= now_s - each < DAY_S for each in times) < STORED_PER_DAY_MAX:
            self._persist(PastAbsence(self._node_id, "custom", "pause", now_s, 0, 0, 0, "", False, "", UNANNOUNCED))
        times.append(now_s)

    def recent(self, absences: Iterable[PastAbsence], now_s: float) -> dict[str, Any]:
        """Return the number of recent announced pauses and the times of the unannounced ones, as a JSON object.

        :param absences: the completed absences, of any member.
        """
        since_s = now_s - RECENT_DAYS * DAY_S
        own = [each for each in absences if each.member == self._node_id and each.began_unix_s >= since_s]
        stalls = [each.began_unix_s for each in own if each.stalled_disk]
        announced = sorted(
            (each.began_unix_s, each.began_unix_s + each.actual_s + AFTERMATH_S)
            for each in own
            if not each.stalled_disk and each.outcome in ("done", "overdue")
        )
        covered_until = list(accumulate((end_s for _, end_s in announced), max, initial=since_s))
        unannounced: list[float] = []
        for at_s in sorted([*self._times, *stalls]):
            is_covered = at_s <= covered_until[bisect_right(announced, at_s, key=lambda each: each[0])]
            if not is_covered and (not unannounced or at_s - unannounced[-1] >= SAME_PAUSE_S):
                unannounced.append(at_s)
        return {"days": RECENT_DAYS, "announced": count_pauses(own), "unannounced": unannounced}

"""Record this node's unannounced pauses, and count them beside the announced ones."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Any, Final

from txvbcast.core.inputs import PastAbsence
from txvbcast.node.absence.absence_records import PAUSES_KEPT, UNANNOUNCED
from txvbcast.node.event_log import Event

#: The source of the absence that a node announces once its disk has stalled, which is a pause without notice.
STALLED_DISK: Final = "disk"

DAY_S: Final = 86_400
RECENT_DAYS: Final = 30
#: Signs of a pause that are closer together than this count as one pause.
SAME_PAUSE_S: Final = 60.0
#: Signs of a pause that appear this soon after an announced absence belong to that absence.
AFTERMATH_S: Final = 10.0
#: Further pauses of one day are not stored, because they would displace those of earlier days.
STORED_PER_DAY_MAX: Final = 12


class PauseHistory:
    """The Unix times at which this node noticed an unannounced pause.

    :param stored: the records that the store held at startup.
    :param is_announced: returns whether this node is in an announced absence.
    """

    def __init__(
        self,
        node_id: int,
        stored: Iterable[PastAbsence],
        persist: Callable[[PastAbsence], None],
        is_announced: Callable[[], bool],
    ) -> None:
        self._node_id = node_id
        self._persist = persist
        self._is_announced = is_announced
        self._times = deque((each.began_unix_s for each in stored if each.outcome == UNANNOUNCED), maxlen=PAUSES_KEPT)
        self._was_normal = False

    def on_event(self, event: Event) -> None:
        """Record a pause if the event is a sign of one.

        A guest whose clock stopped with it notices only that it was marked as failed. That also happens if its network
        was cut. A failure from before the node was first normal is that of an earlier process.
        """
        if event["kind"] == "own_standing":
            self._was_normal = self._was_normal or event.get("state") == "normal"
            is_sign = "state" not in event
        else:
            is_sign = event["kind"] == "node_failed" and event["node_id"] == self._node_id
        now_s, times = event["time_s"], self._times
        if not is_sign or not self._was_normal or not isinstance(now_s, float) or self._is_announced():
            return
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
        stalls = [each.began_unix_s for each in own if each.source == STALLED_DISK]
        announced = sorted(
            (each.began_unix_s, each.began_unix_s + each.actual_s + AFTERMATH_S)
            for each in own
            if each.source != STALLED_DISK and each.outcome in ("done", "overdue")
        )
        covered_until = list(accumulate((end_s for _, end_s in announced), max, initial=since_s))
        unannounced: list[float] = []
        for at_s in sorted([*self._times, *stalls]):
            is_covered = at_s <= covered_until[bisect_right(announced, at_s, key=lambda each: each[0])]
            if not is_covered and (not unannounced or at_s - unannounced[-1] >= SAME_PAUSE_S):
                unannounced.append(at_s)
        return {"days": RECENT_DAYS, "announced": len(announced), "unannounced": unannounced}

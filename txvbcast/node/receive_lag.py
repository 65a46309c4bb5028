"""Measure for how long this node has lacked an entry that it knows to be committed.

A normal member can fall far behind without losing its standing, because heartbeats are datagrams and pass a congested
link. Its clients' requests then time out, so it reports that it is not ready. Nothing in the protocol depends on this.

Entries that a snapshot replaces count as received when the snapshot is complete.
"""

from collections import deque
from typing import Final, NamedTuple

from txvbcast.core.view import ReplicaView
from txvbcast.wire.status import ReceiveLagStatus

#: A node is far behind after this many seconds, or this many heartbeat timeouts if that is longer. Clients commonly
#: time out after 5 s. A shorter limit would take nodes out of a load balancer that still serve.
LIMIT_S: Final = 5.0
LIMIT_TIMEOUTS: Final = 2
#: At most this much of a tick's delay counts, because a longer one may be a stop of the node. CPU time cannot tell, as
#: a guest is charged for the pauses of its VM. A smaller value would hide the lag of a busy node. It is a rough choice.
LATE_S_MAX: Final = 0.1
#: The number of marks that are kept. Beyond it, the lag is understated by a few percent. The value is a rough choice.
MARKS_MAX: Final = 256


class _Mark(NamedTuple):
    """A commit watermark that the node had not reached when it learned of it, and the counted time at that moment."""

    seq: int
    counted_s: float


class ReceiveLag:
    """The age of the oldest committed entry that this node has not received, as of the latest tick.

    The age is in *counted time*, which stands still while the node is stopped or waits for its own disk.
    """

    def __init__(self, view: ReplicaView) -> None:
        self._view = view
        self._marks: deque[_Mark] = deque()
        self._counted_s = 0.0
        self._ticked_s = 0.0

    def on_tick(self, now_s: float) -> None:
        """Drop the marks that the node has reached, and add one if it has learned of further commits."""
        view, marks = self._view, self._marks
        elapsed_s, self._ticked_s = now_s - self._ticked_s, now_s
        committed = view.master_committed
        if not marks and committed <= view.committed:
            return
        if view.master and not view.awaits_data:
            marks.clear()  # a recovery may have given up the marked entries
            return
        if not view.waits_for_own_disk:
            self._counted_s += min(elapsed_s, view.tick_s + LATE_S_MAX)
        received = view.received
        while marks and marks[0].seq <= received:
            marks.popleft()
        if committed > (marks[-1].seq if marks else received):
            marks.append(_Mark(committed, self._counted_s))
            if len(marks) > MARKS_MAX:
                del marks[min(range(1, MARKS_MAX), key=self._error_without)]

    def _error_without(self, index: int) -> float:
        """Return by what fraction the lag may be understated if the entries of a mark get the time of the next one."""
        before_s, after_s = self._marks[index - 1].counted_s, self._marks[index + 1].counted_s
        return (after_s - before_s) / (self._counted_s - before_s + self._view.tick_s)

    def to_json(self) -> ReceiveLagStatus:
        """Return the field ``receive_lag`` of the node's status."""
        view, received = self._view, self._view.received
        marks = [mark for mark in self._marks if mark.seq > received]
        return {
            "entries": view.entries_to_receive(marks[-1].seq) if marks else 0,
            "lag_ms": round(1000 * (self._counted_s - marks[0].counted_s)) if marks else 0,
            "limit_ms": round(1000 * max(LIMIT_S, LIMIT_TIMEOUTS * view.config.heartbeat.timeout_s)),
        }

    def reason(self) -> str:
        """Return how far behind this node is, or an empty string if its lag is below the limit."""
        return far_behind(self.to_json())


def far_behind(lag: ReceiveLagStatus) -> str:
    """Describe a lag that has reached its limit. Return an empty string for any other."""
    if lag["lag_ms"] < lag["limit_ms"]:
        return ""
    entries = f"{lag['entries']} committed {'entry' if lag['entries'] == 1 else 'entries'}"
    return f"this node is far behind: it has been waiting for {entries}, the oldest for {lag['lag_ms'] / 1000:.1f} s"

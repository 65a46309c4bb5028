"""Keep mastership away from a member that repeatedly has unannounced pauses, disk stalls or link faults."""

from math import inf

import attrs

from txvbcast.core.elections.backoff import next_backoff_s
from txvbcast.wire.messages import Standing, StandingEntry


@attrs.define(eq=False)
class PauseBackoff:
    """One member's recent unannounced pauses, according to the log.

    A pause is a failure or a disk stall of a normal member that then returns with the same incarnation. The member
    itself may not know of it, because its clock may have stopped too. Every node counts, since any of them may be the
    master afterwards.

    :ivar standing: the member's standing in the latest entry about it.
    :ivar incarnation: its incarnation in that entry.
    :ivar has_failed: whether it has failed while it was normal, and has not returned yet.
    :ivar backoff_s: for how long its latest pause counts; 0 for the first of a series.
    :ivar returned_s: when that pause ended.
    :ivar applies: whether the member has neither restarted nor announced an absence since then.
    """

    standing: Standing = Standing.NORMAL
    incarnation: int = 0
    has_failed: bool = False
    backoff_s: float = 0.0
    returned_s: float = -inf
    applies: bool = False

    def on_entry(self, entry: StandingEntry, now_s: float, is_recent: bool, stalled_disk: bool = False) -> None:
        """Handle an applied entry about the member.

        :param is_recent: False if this node is replaying or catching up, so that the entry may be of any age.
        :param stalled_disk: whether a stalled disk is the only reason for the member's latest absence.
        """
        if entry.incarnation != self.incarnation or (entry.standing is Standing.INACTIVE and not stalled_disk):
            self.has_failed = self.applies = False
        elif entry.standing in (Standing.FAILED, Standing.INACTIVE):
            self.has_failed |= self.standing is Standing.NORMAL
        else:
            self.has_failed &= is_recent
            self.on_returned(now_s)
        self.standing, self.incarnation = entry.standing, entry.incarnation

    def on_returned(self, now_s: float) -> None:
        """Count the member's failure, if it had one, because it is back."""
        if self.has_failed:
            self.backoff_s, self.returned_s = next_backoff_s(self.backoff_s, now_s - self.returned_s), now_s
            self.has_failed, self.applies = False, True

    def is_recurring(self, now_s: float) -> bool:
        """Return whether another pause must be expected, so that the member counts as unhealthy."""
        return self.applies and now_s < self.returned_s + self.backoff_s

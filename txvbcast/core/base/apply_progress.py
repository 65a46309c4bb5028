"""How far the node's resource managers lag behind the core, and the limits on that backlog.

The core *dispatches* a committed entry by returning ``Apply``. Fences, membership and standing follow the dispatched
log, so they wait for no manager. The node usually *applies* the entry before the core's next step. If a manager works
in slices or waits for its database, the node reports its progress instead.
"""

from typing import Final

import attrs

from txvbcast.core.base.inputs import ApplyProgressed

#: The limit on the backlog. Above half of it, the node rejects its clients' new transactions. Above all of it, the node
#: applies entries without pausing or, if it waits for a database, stops following the log. A master goes on
#: ordering up to twice the limit, so that nobody waits while it records its absence and hands over.
BACKLOG_BYTES_MAX: Final = 256 << 20
#: Above this size, a node that is catching up asks for no more entries.
FETCH_BYTES_MAX: Final = 32 << 20
#: Managers that lag by this long are behind. A shorter lag is ordinary under load. The value is a rough choice.
BEHIND_S: Final = 1.0


@attrs.define(eq=False)
class ApplyProgress:
    """The node's latest report of its backlog.

    The lag is timed in rounds. A round ends once the managers have applied what was dispatched when it began.

    :ivar applied: the last seq that the managers have applied, or None if the node has no backlog.
    :ivar waiting_bytes: the size of the backlog; 0 without one.
    :ivar exhausted_since_s: since when the backlog has exceeded twice its limit, or None if it does not.
    """

    bytes_max: int = attrs.Factory(lambda: BACKLOG_BYTES_MAX)
    applied: int | None = None
    waiting_bytes: int = 0
    is_full: bool = False
    exhausted_since_s: float | None = None
    _round_seq: int = 0
    _round_began_s: float = 0.0
    _previous_round_s: float = 0.0

    def update(self, report: ApplyProgressed, dispatched: int, now_s: float) -> None:
        """Record a report from the node."""
        if report.applied is not None and (self.applied is None or report.applied >= self._round_seq):
            self._previous_round_s = 0.0 if self.applied is None else now_s - self._round_began_s
            # A snapshot can keep the managers busy although they have applied every entry.
            self._round_seq, self._round_began_s = max(dispatched, report.applied + 1), now_s
        self.applied, self.waiting_bytes = report.applied, report.waiting_bytes
        self.is_full = report.waiting_bytes > self.bytes_max
        if report.waiting_bytes <= 2 * self.bytes_max:
            self.exhausted_since_s = None
        elif self.exhausted_since_s is None:
            self.exhausted_since_s = now_s

    def on_stopped(self, stop_s: float) -> None:
        """Leave a stop of this node out of the lag, because it says nothing about the managers."""
        self._round_began_s += stop_s

    def lag_s(self, now_s: float) -> float:
        """Return for about how long a dispatched entry waits until it is applied."""
        return 0.0 if self.applied is None else max(self._previous_round_s, now_s - self._round_began_s)

    @property
    def is_overloaded(self) -> bool:
        """Whether the node rejects new transactions."""
        return 2 * self.waiting_bytes > self.bytes_max

    @property
    def may_fetch(self) -> bool:
        """Whether a follower may ask for more entries."""
        return self.waiting_bytes <= FETCH_BYTES_MAX and not self.is_full

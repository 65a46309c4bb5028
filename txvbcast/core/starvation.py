"""Hand over mastership if the master alone is short of CPU.

The master's own load may cause the shortage, which would then follow the role from node to node. The handover is
therefore sticky, and a sticky master never makes it. Safety does not depend on this module.
"""

from __future__ import annotations

from math import inf

import attrs
from msgspec import UNSET, UnsetType

from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.election import Election
from txvbcast.core.inputs import Slowness
from txvbcast.core.journal import Journal
from txvbcast.core.liveness import Liveness
from txvbcast.core.master_term import MasterTerm
from txvbcast.wire.messages import SLOW_CPU, SLOW_DISK, SLOW_LINK, STARVATION_LEVEL, HandoverWhy

#: A member's report counts for this many heartbeat timeouts.
REPORT_TIMEOUTS = 2
#: The delay after an attempt, which doubles with each further one. An attempt stops ordering while it lasts.
BACKOFF_S_MIN, BACKOFF_S_MAX = 5.0, 600.0
#: An attempt has succeeded if its successor is the master this much later.
SUCCEEDED_AFTER_S = 30.0
#: A pending handback, which is not sticky, has precedence for this long.
HANDBACK_FIRST_S = 5.0
#: A starved master is slow to notice that its successor has the log. It waits longer by this multiple of its timers'
#: delay, up to this many heartbeat timeouts.
EXTRA_DELAYS, EXTRA_TIMEOUTS_MAX = 8, 3


@attrs.frozen
class Attempt:
    """A handover that a starved master has planned. ``backoff_s`` must pass before the next one."""

    to: int
    at_s: float
    backoff_s: float


@attrs.define(eq=False)
class Starvation:
    """A node's report of its own slowness and, on the master, the decision to leave for lack of CPU.

    :ivar measured: this node's latest measurements, or None if it has too few.
    :ivar report: the ``slow`` field of this node's heartbeat replies.
    :ivar attempt: the latest attempt, until it has succeeded. It outlasts the term, which a failed one may end.
    """

    context: ReplicaContext
    journal: Journal
    liveness: Liveness
    election: Election
    measured: Slowness | None = None
    report: int | UnsetType = UNSET
    attempt: Attempt | None = None

    def on_measured(self, measured: Slowness | None) -> None:
        """Replace this node's measurements, and forget an attempt that has succeeded or is long past."""
        self.measured = measured if self.journal.table.level >= STARVATION_LEVEL else None
        self.report = UNSET if self.measured is None else self._flags(self.measured)
        if self.attempt is not None:
            has_moved = self.election.follower.master == self.attempt.to and self.election.has_live_master()
            if self.context.now_s - self.attempt.at_s > (SUCCEEDED_AFTER_S if has_moved else 2 * BACKOFF_S_MAX):
                self.attempt = None

    def _flags(self, measured: Slowness) -> int:
        # A starved master makes its links look slow from the other end, so it judges them itself.
        peers = set(self.journal.table.voters) - {self.context.me, self.election.follower.master}
        sound = self.liveness.working - measured.slow_links - measured.lossy_links
        return SLOW_CPU * measured.cpu | SLOW_DISK * measured.disk | SLOW_LINK * bool(peers - sound)

    def on_tick(self, term: MasterTerm) -> None:
        """Plan the handover if this master is starved, and a healthy voter can take over."""
        measured, before = self.measured, self.attempt
        if measured is None or not measured.starved_ms or not self._may_leave(term) or not self._is_alone(term):
            return
        fit = [k for k in self._other_voters if k not in measured.slow_links and self._is_fit(term, k)]
        if not fit:
            return
        to = min(fit, key=lambda k: (before is not None and k <= before.to, k))  # after a failure, try the next
        backoff_s = min(2 * before.backoff_s, BACKOFF_S_MAX) if before else BACKOFF_S_MIN
        self.attempt = Attempt(to, self.context.now_s, backoff_s)
        self.context.reach(CoverageProbe.STARVED_MASTER_LEAVES)
        extra_s_max = EXTRA_TIMEOUTS_MAX * self.context.config.heartbeat.timeout_s
        extra_s = min(EXTRA_DELAYS * measured.starved_ms / 1000, extra_s_max)
        self.election.plan_handover(to, HandoverWhy.STARVED, extra_s)

    @property
    def _other_voters(self) -> list[int]:
        return [node_id for node_id in self.journal.table.voters if node_id != self.context.me]

    def _may_leave(self, term: MasterTerm) -> bool:
        now_s = self.context.now_s
        if term.sticky or not self.context.config.master.leave_when_starved:
            return False
        if self.attempt is not None and now_s < self.attempt.at_s + self.attempt.backoff_s:
            return False
        if term.handback is not None and now_s < term.handback.all_back_since_s + HANDBACK_FIRST_S:
            return False
        return term.opened and not term.blocked_reason and self.election.are_voters_present

    def _reported(self, term: MasterTerm, node_id: int) -> int:
        """Return a member's ``slow`` flags. Without a recent report, all of them count as set."""
        flags, at_s = term.reports.slow.get(node_id, (0, -inf))
        is_recent = self.context.now_s - at_s <= REPORT_TIMEOUTS * self.liveness.timeout_s
        return flags if is_recent else SLOW_CPU | SLOW_DISK | SLOW_LINK

    def _is_alone(self, term: MasterTerm) -> bool:
        return not any(self._reported(term, node_id) & SLOW_CPU for node_id in self._other_voters)

    def _is_fit(self, term: MasterTerm, node_id: int) -> bool:
        pauses = self.election.backoffs.get(node_id)
        if self._reported(term, node_id) or (pauses is not None and pauses.delays_handback(self.context.now_s)):
            return False
        is_current = term.stored.get(node_id, -1) >= min(self.journal.committed, term.pace.tail_before)
        return is_current and node_id not in self.context.backlogged and self.election.can_take_over(node_id)

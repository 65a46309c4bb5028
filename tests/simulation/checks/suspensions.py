"""Invariant 31: recount the time for which announced absences suspend the leases."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import attrs

from txvbcast.core.base.effects import Effect, Send, SendDatagram
from txvbcast.core.base.inputs import Input
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entry, Inactive, Standing

#: The documented kinds of absence that suspend no lease.
TAKEOVER_KINDS: Final = ("reboot", "redeploy")
#: A master has noticed the pause of a member that is being copied after this long.
NOTICED_S: Final = 1.0
#: The time by which a deposed master's deadlines may lack an absence that its successor has recorded.
TOLERANCE_S: Final = 0.25

AbsenceKey = tuple[int, int]


@attrs.frozen
class Renewal:
    """The time at which a client sent a successful request for a lease, and the total suspension up to then."""

    asked_s: float
    suspended_s: float


@attrs.define
class _Member:
    """The absences of one member. Each key is that of the latest absence with the given property.

    :ivar over: it has ended according to the log.
    :ivar copy: it was announced as a copy, which suspends leases only while the member is paused.
    :ivar exempt: it suspends no lease.
    """

    is_inactive: bool = False
    over: AbsenceKey = (0, 0)
    copy: AbsenceKey = (0, 0)
    exempt: AbsenceKey = (0, 0)
    frozen_s: float | None = None

    def suspends_from_s(self) -> float | None:
        """Return the earliest time at which this member certainly suspends the leases, or None if it does not."""
        if not self.is_inactive or self.exempt > self.over:
            return None
        if self.copy <= self.over:
            return 0.0
        return None if self.frozen_s is None else self.frozen_s + NOTICED_S


class Suspensions(SimObserver):
    """Measures the least time for which leases must have been suspended, from the announcements and the committed log.

    The result holds on machines of any speed, because a late expiry only adds to a lease's age.
    """

    def __init__(self) -> None:
        self._members: dict[int, _Member] = defaultdict(_Member)
        self._total_s = self._counted_s = 0.0
        self._seq = 0

    def now(self) -> Renewal:
        """Return the record of a request that is sent now."""
        self._count()
        return Renewal(self._counted_s, self._total_s)

    def check_expiry(self, lease: int, ttl_s: float, renewal: Renewal) -> None:
        """Check a lease that expires now.

        :raises Violation: if it has not aged by its TTL since ``renewal``, apart from the suspensions.
        """
        is_skipped = bool(self.world.reverted_disks)  # a reverted master has forgotten the suspensions
        now = self.now()
        held_s = min(now.suspended_s - renewal.suspended_s, self.world.leases_config.hold_max_s)
        if held_s:
            self.world.count_check("suspended lease", is_skipped)
        if held_s and not is_skipped and now.asked_s - renewal.asked_s - held_s < ttl_s - TOLERANCE_S:
            raise Violation(
                f"invariant 31: lease {lease} of {ttl_s} s expired {now.asked_s - renewal.asked_s:.2f} s after its "
                f"renewal, although announced absences suspended it for {held_s:.2f} s"
            )

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if (type(effect) is Send or type(effect) is SendDatagram) and type(effect.message) is Inactive:
                message = effect.message
                is_exempt = bool(message.stalled_disk) or message.kind in TAKEOVER_KINDS
                is_copy = bool(message.traits and message.traits.copying)
                self._note(message.member, (message.incarnation, message.change_id), is_copy, is_exempt)

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        if entry.seq <= self._seq or entry.flight is not None:
            return
        self._seq = entry.seq
        self._count()
        if (standing := entry.standing) is not None:
            member, key = self._members[standing.node_id], (standing.incarnation, standing.change_id)
            member.is_inactive = standing.standing is Standing.INACTIVE
            if member.is_inactive:
                is_copy = bool(standing.traits and standing.traits.copying)
                self._note(standing.node_id, key, is_copy, standing.kind in TAKEOVER_KINDS)
            elif standing.standing is not Standing.FAILED:
                member.over = max(member.over, key)
        elif entry.members:
            for node_id in (*(row.node_id for row in entry.members.rows), *(entry.members.removed or ())):
                self._members[node_id].is_inactive = False

    def on_freeze(self, node: SimNode) -> None:
        self._count()
        self._members[node.node_id].frozen_s = self._counted_s

    def on_thaw(self, node: SimNode) -> None:
        self._count()
        self._members[node.node_id].frozen_s = None

    on_death = on_thaw

    def _note(self, node_id: int, key: AbsenceKey, is_copy: bool, is_exempt: bool) -> None:
        self._count()
        member = self._members[node_id]
        if is_copy:
            member.copy = max(member.copy, key)
        if is_exempt:
            member.exempt = max(member.exempt, key)

    def _count(self) -> None:
        """Add the suspension since the last call. Call this before any change to the members."""
        now_s = self.world.clock.seconds()
        starts_s = [from_s for each in self._members.values() if (from_s := each.suspends_from_s()) is not None]
        self._total_s += max(0.0, now_s - max(self._counted_s, min(starts_s, default=now_s)))
        self._counted_s = now_s

"""Measure how closely a member follows a log that keeps growing.

The first six constants define when a returning member has caught up. If they are too strict, a member with a slow disk
or link never becomes normal under steady writes. If they are too lax, a member with a backlog becomes normal, the next
absence is confirmed, and writes wait for that backlog. Each value is a rough choice between these two failures.
"""

from typing import Protocol

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.membership_table import Member
from txvbcast.wire.messages import Standing

#: A round is no longer than another if it exceeds it by at most this fraction. Sync times vary, so rounds are never
#: exactly equal. A larger fraction would hide a member that slowly loses ground.
EQUAL_FRACTION = 0.125
#: The least such tolerance, in heartbeat timeouts. Rounds are timed in whole ticks, so a fraction of a short round
#: would be less than the error of the measurement.
EQUAL_TIMEOUTS = 0.5
#: The number of earlier rounds with which a round is compared. One is too few, because two consecutive rounds are
#: rarely equal if sync times vary. Many would span so wide a range that any round lies within it.
ROUNDS_KEPT = 4
#: A member whose round takes more heartbeat timeouts than this is too far behind, however steady its pace is. A write
#: that needs this member would wait as long as a round. The limit is generous (26 s with the ``lan`` preset), because
#: the next two constants already exclude most backlogs.
ROUND_TIMEOUTS_MAX = 64
#: A slow disk or CPU acknowledges the log in a few large steps: the write in progress, and then all that has queued
#: meanwhile. A backlog takes many small ones. A round may therefore last this many of its longest steps.
ROUND_STEPS_MAX = 4
#: A round may last this many heartbeat timeouts longer, because a distant member lags by its round trips even if its
#: steps are short. Any longer round was spent on a backlog.
BACKLOG_TIMEOUTS = 2
#: An election takes four syncs. A member that needs more of a heartbeat timeout than this for one entry is slow.
SLOW_TIMEOUTS = 0.25
#: Such an observation, or a member's report of its health, is recent for this many heartbeat timeouts. It must outlast
#: the gap to the next one, or a slow member would look healthy in between. A longer time would delay the handback to a
#: member that has recovered. The value is a rough choice.
REMEMBERED_TIMEOUTS = 3


class TermProgress(Protocol):
    """A master's log, and the seq up to which each member has stored it."""

    context: ReplicaContext
    journal: Journal
    stored: dict[int, int]


@attrs.define(eq=False)
class StoreDelays:
    """A check of which normal members store entries too slowly for a quick election. It times one entry at a time.

    :ivar samples: by member, the seq that is being timed, and since when.
    :ivar slow_until_s: until when each slow member counts as such.
    """

    samples: dict[int, tuple[int, float]] = attrs.field(factory=dict)
    slow_until_s: dict[int, float] = attrs.field(factory=dict)

    def on_tick(self, term: TermProgress) -> None:
        """Check each sampled entry, and sample the end of the log for a member that has stored its entry."""
        now_s, timeout_s = term.context.now_s, term.context.config.heartbeat.timeout_s
        normal, tail = term.journal.table.normal, term.journal.tail
        samples, self.samples = self.samples, {}
        self.slow_until_s = {k: self.slow_until_s[k] for k in normal & self.slow_until_s.keys()}
        for node_id in normal:
            stored, (seq, since_s) = term.stored.get(node_id, 0), samples.get(node_id, (0, now_s))
            if stored < seq:
                self.samples[node_id] = seq, since_s
                if now_s - since_s >= SLOW_TIMEOUTS * timeout_s:
                    self.slow_until_s[node_id] = now_s + REMEMBERED_TIMEOUTS * timeout_s
            elif stored < tail:
                self.samples[node_id] = tail, now_s

    def is_slow(self, node_id: int, now_s: float) -> bool:
        """Return whether a member has recently been too slow."""
        return now_s < self.slow_until_s.get(node_id, now_s)


@attrs.define(eq=False)
class CatchUpRound:
    """The time that a member takes to store the log up to ``target``, which was its end at ``began_s``.

    :ivar status: the member's standing and absence. Rounds count only while these stay the same.
    :ivar stored: the seq that the member has stored, which last rose at ``stored_s``.
    :ivar longest_step_s: the longest time in this round for which that seq did not rise.
    :ivar previous_s: the durations of the member's latest complete rounds, since the last one spent on a backlog.
    :ivar is_steady: whether the last of them was neither longer nor shorter than all the others.
    """

    target: int
    began_s: float
    status: tuple[Standing, tuple[int, int]]
    stored: int
    stored_s: float
    longest_step_s: float = 0.0
    previous_s: tuple[float, ...] = ()
    is_steady: bool = False

    def is_of(self, member: Member) -> bool:
        """Return whether this round began in the member's present standing and absence."""
        return self.status == (member.standing, member.absence)


@attrs.define(eq=False)
class Pace:
    """The master's record of how the members that are not normal follow its log.

    Under steady writes, a member with a slower disk or link never has the end of the log. It has caught up once its
    slowness explains its lag, and it neither gains nor loses ground, which would make each round shorter or longer than
    all recent ones.

    :ivar tail_before: the last seq as of the previous tick.
    """

    context: ReplicaContext
    tail_before: int = 0
    tail_now: int = 0
    rounds: dict[int, CatchUpRound] = attrs.field(factory=dict)

    def on_tick(self, term: TermProgress) -> None:
        """Begin a new round for each lagging member that has completed one."""
        self.tail_before, self.tail_now = self.tail_now, term.journal.tail
        self.rounds = {
            node_id: self._advance(term.journal, node_id, term.stored.get(node_id, -1))
            for node_id in term.journal.table.away
            if term.stored.get(node_id, -1) < self.tail_before
        }

    def _advance(self, journal: Journal, node_id: int, stored: int) -> CatchUpRound:
        now_s, heartbeat = self.context.now_s, self.context.config.heartbeat
        current, member = self.rounds.get(node_id), journal.table[node_id]
        following = CatchUpRound(self.tail_now, now_s, (member.standing, member.absence), stored, now_s)
        if current is None or not current.is_of(member):
            return following
        if stored > current.stored:
            if current.stored >= journal.begin:  # otherwise this step may have been a snapshot
                current.longest_step_s = max(current.longest_step_s, now_s - current.stored_s)
            current.stored, current.stored_s = stored, now_s
        took_s = now_s - current.began_s
        tolerance_s = max(EQUAL_FRACTION * took_s, EQUAL_TIMEOUTS * heartbeat.timeout_s)
        is_losing = all(took_s > each + tolerance_s for each in current.previous_s)
        is_losing |= took_s > ROUND_TIMEOUTS_MAX * heartbeat.timeout_s
        if stored < current.target:
            current.is_steady &= not is_losing
            return current
        explained_s = ROUND_STEPS_MAX * current.longest_step_s + BACKLOG_TIMEOUTS * heartbeat.timeout_s
        if took_s <= explained_s or stored >= journal.committed:
            is_gaining = all(took_s < each - heartbeat.interval_s for each in current.previous_s)
            following.previous_s = (*current.previous_s, took_s)[-ROUNDS_KEPT:]
            following.is_steady = not is_losing and not is_gaining
        return following

    def has_caught_up(self, term: TermProgress, node_id: int) -> bool:
        """Return whether a member has stored the log as of the previous tick, or keeps pace with it."""
        current = self.rounds.get(node_id)
        keeps_pace = current is not None and current.is_steady and current.is_of(term.journal.table[node_id])
        return keeps_pace or term.stored.get(node_id, -1) >= self.tail_before

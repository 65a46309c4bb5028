"""Measure how closely a member follows a log that keeps growing."""

from __future__ import annotations

from typing import Protocol

import attrs

from txvbcast.core.context import ReplicaContext
from txvbcast.core.journal import Journal

#: Two rounds are equally long if they differ by at most this fraction, or by at most this many heartbeat timeouts.
EQUAL_FRACTION = 0.125
EQUAL_TIMEOUTS = 0.5
#: The number of earlier rounds with which a round is compared.
ROUNDS_KEPT = 4
#: A member whose round takes more heartbeat timeouts than this is too far behind, however steady its pace is.
ROUND_TIMEOUTS_MAX = 64
#: An election takes four syncs. A member that needs more of a heartbeat timeout than this for one entry is slow, and
#: counts as such for this many timeouts.
SLOW_TIMEOUTS = 0.25
REMEMBERED_TIMEOUTS = 3


class TermProgress(Protocol):
    """A master's log, and the seq up to which each member has stored it."""

    context: ReplicaContext
    journal: Journal
    stored: dict[int, int]


@attrs.define(eq=False)
class StoreDelay:
    """A check of whether a member stores entries too slowly for a quick election. It times one entry at a time."""

    seq: int = 0
    sampled_s: float = 0.0
    slow_until_s: float = 0.0

    def on_tick(self, term: TermProgress, node_id: int) -> None:
        """Check the sampled entry, and sample the end of the log once the member has stored that."""
        now_s, timeout_s = term.context.now_s, term.context.config.heartbeat.timeout_s
        if term.stored.get(node_id, 0) >= self.seq:
            self.seq, self.sampled_s = term.journal.tail, now_s
        elif now_s - self.sampled_s >= SLOW_TIMEOUTS * timeout_s:
            self.slow_until_s = now_s + REMEMBERED_TIMEOUTS * timeout_s


@attrs.define(eq=False)
class CatchUpRound:
    """The time that a member takes to store the log up to ``target``, which was its end at ``began_s``.

    :ivar previous_s: the durations of the member's latest complete rounds.
    :ivar is_steady: whether the last of them was neither longer nor shorter than all the others.
    """

    target: int
    began_s: float
    previous_s: tuple[float, ...] = ()
    is_steady: bool = False


@attrs.define(eq=False)
class Pace:
    """The master's record of how the members that are not normal follow its log.

    Under steady writes, a member with a slower disk or link never has the end of the log. It has caught up once it
    neither gains nor loses ground, which would make each round shorter or longer than all recent ones.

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
            node_id: self._advance(self.rounds.get(node_id), term.stored.get(node_id, -1))
            for node_id in term.journal.table.away
            if term.stored.get(node_id, -1) < self.tail_before
        }

    def _advance(self, current: CatchUpRound | None, stored: int) -> CatchUpRound:
        now_s, timeout_s = self.context.now_s, self.context.config.heartbeat.timeout_s
        if current is None:
            return CatchUpRound(self.tail_now, now_s)
        took_s = now_s - current.began_s
        tolerance_s = max(EQUAL_FRACTION * took_s, EQUAL_TIMEOUTS * timeout_s)
        is_losing = all(took_s > each + tolerance_s for each in current.previous_s)
        is_losing |= took_s > ROUND_TIMEOUTS_MAX * timeout_s
        if stored >= current.target:
            is_gaining = all(took_s < each - tolerance_s for each in current.previous_s)
            previous_s = (*current.previous_s, took_s)[-ROUNDS_KEPT:]
            return CatchUpRound(self.tail_now, now_s, previous_s, not is_losing and not is_gaining)
        current.is_steady &= not is_losing
        return current

    def has_caught_up(self, term: TermProgress, node_id: int) -> bool:
        """Return whether a member has stored the log as of the previous tick, or keeps pace with it."""
        current = self.rounds.get(node_id)
        return term.stored.get(node_id, -1) >= self.tail_before or (current is not None and current.is_steady)

"""Decide whether a returning member has caught up with a log that keeps growing."""

from __future__ import annotations

import attrs

from txvbcast.core.context import ReplicaContext
from txvbcast.core.master_term import MasterTerm
from txvbcast.wire.messages import Standing

#: Two rounds are equally long if they differ by at most this fraction, or by at most this many heartbeat timeouts.
EQUAL_FRACTION = 0.125
EQUAL_TIMEOUTS = 0.5


@attrs.define(eq=False)
class CatchUpRound:
    """The time that a member takes to store the log up to ``target``, which was its end at ``began_s``.

    :ivar previous_s: the duration of the member's previous round, if it had one.
    :ivar is_steady: whether that round took as long as the one before it.
    """

    target: int
    began_s: float
    previous_s: float | None = None
    is_steady: bool = False


@attrs.define(eq=False)
class Pace:
    """The master's record of how the members that are not normal follow its log.

    Under steady writes, a member with a slower disk or link never has the end of the log. It has caught up once it
    neither gains nor loses ground, as shown by two equally long rounds.

    :ivar tail_before: the last seq as of the previous tick.
    """

    context: ReplicaContext
    tail_before: int = 0
    tail_now: int = 0
    rounds: dict[int, CatchUpRound] = attrs.field(factory=dict)

    def reset(self, tail: int) -> None:
        """Discard all observations."""
        self.tail_before = self.tail_now = tail
        self.rounds.clear()

    def on_tick(self, term: MasterTerm) -> None:
        """Begin a new round for each lagging member that has completed one."""
        self.tail_before, self.tail_now = self.tail_now, term.journal.tail
        self.rounds = {
            node_id: self._advance(self.rounds.get(node_id), term.stored.get(node_id, -1))
            for node_id in term.journal.table.ids_of(Standing.INACTIVE, Standing.CATCHING_UP)
            if term.stored.get(node_id, -1) < self.tail_before
        }

    def _advance(self, current: CatchUpRound | None, stored: int) -> CatchUpRound:
        now_s = self.context.now_s
        if current is None:
            return CatchUpRound(self.tail_now, now_s)
        took_s = now_s - current.began_s
        tolerance_s = max(EQUAL_FRACTION * took_s, EQUAL_TIMEOUTS * self.context.config.heartbeat.timeout_s)
        growth_s = float("inf") if current.previous_s is None else took_s - current.previous_s
        if stored >= current.target:
            return CatchUpRound(self.tail_now, now_s, took_s, abs(growth_s) <= tolerance_s)
        current.is_steady &= growth_s <= tolerance_s
        return current

    def has_caught_up(self, term: MasterTerm, node_id: int) -> bool:
        """Return whether a member has stored the log as of the previous tick, or keeps pace with it."""
        current = self.rounds.get(node_id)
        return term.stored.get(node_id, -1) >= self.tail_before or (current is not None and current.is_steady)

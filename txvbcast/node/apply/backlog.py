"""Apply a long log entry in slices, and hold back the effects that must follow it.

The protocol core counts an entry as applied once it has returned ``Apply``, and knows nothing of slices. Heartbeats,
replication, elections and announcements therefore continue. The effects that use the resource managers or report their
state wait here, and are executed in their original order, so the managers receive the same calls as without slices.

A pending call of a manager with a database holds them back in the same way, but no slice can hurry it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs

from txvbcast.core.base import effects
from txvbcast.core.base.journal import payload_bytes
from txvbcast.runtime.steps import Steps
from txvbcast.wire.labels import INTERNAL_PREFIX
from txvbcast.wire.users import USERS_MANAGER

#: The effects that wait until all earlier entries are applied.
HELD_EFFECTS: Final = (
    effects.Apply,
    effects.LevelReached,
    effects.Prepare,
    effects.Release,
    effects.TakeSnapshot,
    effects.ReplyCommitted,
    effects.ReplyUnlessApplied,
    effects.ForgetResults,
    effects.ReadReady,
    effects.StopAllowed,
)
#: The limit on the size of the waiting effects. Above half of it, the node rejects its clients' new transactions. Above
#: all of it, the node applies entries without pausing or, if it waits for a database, stops following the log.
BACKLOG_BYTES_MAX: Final = 256 << 20
#: Above this size, a node that is catching up asks for no more entries.
FETCH_BYTES_MAX: Final = 32 << 20
#: The size counted for each effect and each of its transactions, in addition to the payloads.
EFFECT_BYTES: Final = 512
TRANSACTION_BYTES: Final = 64
#: A slice works off this much more of the backlog than has arrived since the previous slice.
SLICE_BYTES: Final = 64 << 10


@attrs.frozen
class Restoration:
    """The steps that restore the resource managers from a received snapshot, which ends at entry ``seq``."""

    seq: int
    steps: Steps[None]
    size_bytes: int


class ApplyBacklog:
    """The entry that is partly applied, and the effects that are waiting for it.

    :param handlers: the function that executes each type of effect.
    :param is_blocked: returns whether the steps in progress wait for a database.
    :ivar is_active: whether an entry is partly applied or effects are waiting.
    :ivar applied: while the backlog is active, the seq of the last entry that the resource managers' readers see.
    :ivar bytes_max: the limit on the size of the waiting effects.
    :ivar user_change_seq: the latest entry or snapshot in the backlog that may change the users, also once applied.
    """

    def __init__(self, handlers: Mapping[type, Callable[[Any], None]], is_blocked: Callable[[], bool]) -> None:
        self.is_blocked = is_blocked
        self.is_active = False
        self.applied = 0
        self.bytes_max = BACKLOG_BYTES_MAX
        self.size_bytes = 0
        self.user_change_seq = 0
        self._handlers = handlers
        self._steps: Steps[None] | None = None
        self._steps_seq = 0  # the value of applied once the steps have ended
        self._waiting: deque[effects.Effect | Restoration] = deque()
        self._left_bytes = 0  # the size after the previous slice

    @property
    def overload(self) -> str:
        """The reason to reject new transactions, or an empty string."""
        if 2 * self.size_bytes <= self.bytes_max:
            return ""
        return f"too many committed transactions are waiting while this node applies log entry {self.applied + 1}"

    @property
    def is_full(self) -> bool:
        """Whether the limit is exceeded, which only a database can cause."""
        return self.size_bytes > self.bytes_max

    def begin(self, applied: int, seq: int, steps: Steps[None]) -> None:
        """Take over any remaining ``steps`` that bring the managers from entry ``applied`` to entry ``seq``."""
        self.is_active, self.applied, self._steps_seq, self._steps = True, applied, seq, steps

    def hold(self, effect: effects.Effect | Restoration) -> None:
        """Queue an effect. If that exceeds the limit, work off the backlog as far as necessary and possible."""
        if type(effect) is effects.ReadReady and self.is_full:
            return  # the read times out; unlike entries, reads keep arriving at the limit
        self.note_user_change(effect)
        self._waiting.append(effect)
        self.size_bytes += _size(effect)
        while self.is_full and not self.is_blocked():
            self.run_slice()

    def note_user_change(self, effect: effects.Effect | Restoration) -> None:
        """Advance :attr:`user_change_seq` if ``effect`` may change the users."""
        if type(effect) is Restoration:
            self.user_change_seq = max(self.user_change_seq, effect.seq)
        elif type(effect) is effects.Apply and (flight := effect.entry.flight) is not None:
            names = {label.rm.removeprefix(INTERNAL_PREFIX) for label in flight.labels}
            if USERS_MANAGER in names and not effect.skipped:
                self.user_change_seq = max(self.user_change_seq, effect.entry.seq)

    def run_slice(self) -> None:
        """Run one step of the partly applied entry and, if that completes it, some of the waiting effects."""
        goal_bytes = self._left_bytes - SLICE_BYTES
        self._left_bytes = self.size_bytes
        if self._steps is not None:
            # The last step notifies the managers' listeners, which then see the entry.
            before, self.applied = self.applied, self._steps_seq
            for _ in self._steps:
                self.applied = before
                return
            self._steps = None
        while self._waiting and self._steps is None:
            effect = self._waiting[0]
            if type(effect) is effects.Apply:
                if self.size_bytes <= goal_bytes:
                    break
                self.applied = effect.entry.seq
            self.size_bytes -= _size(self._waiting.popleft())
            if type(effect) is Restoration:
                self.begin(self.applied, effect.seq, effect.steps)
            else:
                self._handlers[type(effect)](effect)
        self._left_bytes = self.size_bytes
        self.is_active = self._steps is not None or bool(self._waiting)

    def finish(self) -> None:
        """Work off the backlog without pausing, until it is empty or waits for a database."""
        while self.is_active and not self.is_blocked():
            self.run_slice()

    def abandon(self) -> None:
        """Discard the backlog of a node that has halted. :attr:`applied` keeps its value."""
        self._waiting.clear()
        self._steps, self.size_bytes = None, 0


def _size(effect: effects.Effect | Restoration) -> int:
    if type(effect) is Restoration:
        return effect.size_bytes
    if type(effect) is effects.Apply and effect.entry.flight is not None:
        return EFFECT_BYTES + payload_bytes(effect.entry) + TRANSACTION_BYTES * len(effect.entry.flight.items)
    if type(effect) is effects.Prepare:
        return EFFECT_BYTES + sum(map(len, effect.flight.items))
    return EFFECT_BYTES

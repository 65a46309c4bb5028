"""The state machine of a guest's absence for one kind of VM change. ``absence.py`` sends each state's requests."""

from collections.abc import Mapping
from enum import Enum
from math import inf
from typing import Literal, Protocol

import attrs
from automat import TypeMachine, TypeMachineBuilder

from txvbcast.events import ChangeOutcome


class WatcherState(Enum):
    """The states of a watcher's absence. An operation is in progress from ``begun`` to ``closed``."""

    IDLE = "idle"
    BEGUN = "begun"  # the member's standing is not known yet
    ANNOUNCING = "announcing"
    HELD = "held"
    CLOSED = "closed"  # the operation gets no further announcements or extensions, although it lasts
    ENDING = "ending"
    ENDED = "ended"  # the member has yet to return


@attrs.define(eq=False)
class GuestOperation:
    """A VM change in progress on a guest.

    :ivar is_copy: whether the guest keeps running for all but a moment.
    :ivar is_extended: whether the watcher extends the absence. A guest that stays paused must become overdue.
    :ivar before: what the watcher knew of the guest: that it was ``here`` or ``gone``, or ``nothing`` yet.
    :ivar late_until_s: until when it is announced even if the member is listed as failed.
    """

    facts: Mapping[str, object]
    began_s: float
    is_copy: bool
    is_extended: bool
    before: Literal["here", "gone", "nothing"]
    late_until_s: float = -inf


class WatcherInputs(Protocol):
    """The inputs of the machine."""

    def begin(self, operation: GuestOperation) -> None:
        """An operation begins, or is found in progress. It continues the absence of one that it overlaps."""

    def admit(self) -> None:
        """The member's standing allows an announcement."""

    def announced(self, key: str) -> None:
        """A node has accepted the announcement."""

    def lapsed(self) -> None:
        """The announcement may be lost, because its node has failed or an earlier end was late, or it must wait."""

    def close(self) -> None:
        """The absence is overdue or was ended, or the member was away before its guest was paused."""

    def end(self, outcome: ChangeOutcome, now_s: float) -> None:
        """The last operation is over, or an absence without an operation may exist."""

    def accepted(self, now_s: float) -> None:
        """A node has accepted an end that was sent after the last response to an announcement."""

    def forget(self) -> None:
        """The member is no longer inactive, the end is an hour old, or a guest that was started paused never ran."""


@attrs.define(eq=False)
class AbsenceLife:
    """The machine's data.

    :ivar key: the key of the announcement, in ``held``.
    :ivar round: a counter that makes the responses to earlier requests void.
    :ivar since_s: when ``ending`` or ``ended`` was entered.
    """

    state: WatcherState = WatcherState.IDLE
    operation: GuestOperation | None = None
    key: str = ""
    round: int = 0
    outcome: ChangeOutcome = "done"
    since_s: float = -inf

    def enter(self, state: WatcherState) -> None:
        """Record a new state, in which no response to an earlier request counts."""
        self.state, self.round = state, self.round + 1


def _watcher_machine() -> TypeMachine[WatcherInputs, AbsenceLife]:
    builder = TypeMachineBuilder(WatcherInputs, AbsenceLife)
    idle, begun, announcing, held, closed, ending, ended = (builder.state(state.value) for state in WatcherState)

    def on_begun(inputs: WatcherInputs, life: AbsenceLife, operation: GuestOperation) -> None:
        life.operation = operation
        life.enter(WatcherState.BEGUN)

    def on_over(inputs: WatcherInputs, life: AbsenceLife, outcome: ChangeOutcome, now_s: float) -> None:
        life.operation, life.outcome, life.since_s = None, outcome, now_s
        life.enter(WatcherState.ENDING)

    for state in (idle, begun, closed, ending, ended):
        state.upon(WatcherInputs.begin).to(begun)(on_begun)
    for state in (idle, begun, announcing, held, closed, ending, ended):
        state.upon(WatcherInputs.end).to(ending)(on_over)

    @announcing.upon(WatcherInputs.begin).loop()
    @held.upon(WatcherInputs.begin).loop()
    def on_continued(inputs: WatcherInputs, life: AbsenceLife, operation: GuestOperation) -> None:
        life.operation = operation

    @begun.upon(WatcherInputs.admit).to(announcing)
    @announcing.upon(WatcherInputs.lapsed).loop()
    @held.upon(WatcherInputs.lapsed).to(announcing)
    def on_unannounced(inputs: WatcherInputs, life: AbsenceLife) -> None:
        life.enter(WatcherState.ANNOUNCING)

    @announcing.upon(WatcherInputs.announced).to(held)
    def on_announced(inputs: WatcherInputs, life: AbsenceLife, key: str) -> None:
        assert life.operation is not None
        life.key, life.operation.late_until_s = key, -inf
        life.enter(WatcherState.HELD)

    @begun.upon(WatcherInputs.close).to(closed)
    @announcing.upon(WatcherInputs.close).to(closed)
    @held.upon(WatcherInputs.close).to(closed)
    def on_closed(inputs: WatcherInputs, life: AbsenceLife) -> None:
        life.enter(WatcherState.CLOSED)

    @ending.upon(WatcherInputs.accepted).to(ended)
    def on_accepted(inputs: WatcherInputs, life: AbsenceLife, now_s: float) -> None:
        life.since_s = now_s
        life.enter(WatcherState.ENDED)

    @closed.upon(WatcherInputs.forget).to(idle)
    @ending.upon(WatcherInputs.forget).to(idle)
    @ended.upon(WatcherInputs.forget).to(idle)
    def on_forgotten(inputs: WatcherInputs, life: AbsenceLife) -> None:
        life.operation = None
        life.enter(WatcherState.IDLE)

    return builder.build()


WatcherMachine = _watcher_machine()

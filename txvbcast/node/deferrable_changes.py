"""Changes of which somebody has spoken, and which are announced in their turn."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

import attrs
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txvbcast import errors
from txvbcast.config import CHANGE_OUTCOMES
from txvbcast.interfaces import Clearance
from txvbcast.node.absence_records import ChangeReceipt
from txvbcast.node.event_log import EventLog
from txvbcast.runtime.clock import Clock, Timer

#: How long an asker waits for the cluster's word who does not say.
WAIT_S = 5.0


@attrs.frozen
class Notice:
    """What somebody says of a change that is about to happen, or happens.

    :ivar facts: see :data:`txvbcast.interfaces.FACTS`; source: who says so.
    :ivar holdable: the change can be held back, for ``hold_s`` at most; what is negative or no number is 0.
    :ivar member: whom it happens to: this node, if None.
    :ivar expected_s: how long it takes, by an operator's word; None leaves it to the estimator.
    """

    kind: str
    facts: Mapping[str, object]
    source: str
    holdable: bool
    hold_s: float | None = None
    member: int | None = None
    expected_s: float | None = None


class Announcer(Protocol):
    """Announces changes to the cluster; :class:`txvbcast.node.absences.Absences` does.

    :ivar held: changes whose platforms still wait to be let go.
    """

    clock: Clock
    events: EventLog
    held: list[DeferrableChange]

    @property
    def retry_s(self) -> float:
        """A change that waits for its turn asks again after this long, unless something happens before."""

    def begin(
        self,
        kind: str,
        expected_s: float | None,
        facts: Mapping[str, object],
        holdable: bool,
        source: str,
        wait_s: float,
        member: int,
        opened: Callable[[int], None],
        /,
    ) -> Deferred[ChangeReceipt]:
        """Announce a change at once."""

    def update(self, change_id: int, expected_s: float | None, facts: Mapping[str, object], /) -> None:
        """A new estimate."""

    def end(self, change_id: int, outcome: str, /) -> None:
        """The change is over."""

    def is_in_progress(self, change_id: int, /) -> bool:
        """Whether that change has begun and not ended."""

    def expected_s(self, change_id: int, /) -> float:
        """How long it is expected to take, from its beginning on."""

    def refusal(self, member: int, expected_s: float | None, /) -> str:
        """Why the cluster cannot spare that member now; empty when it can."""

    def came_before(self, member: int, /) -> str:
        """Whose absence comes before that member's, if that makes too many at once; else empty."""


@attrs.define(eq=False)
class DeferrableChange:
    """A change that an adapter or an operator speaks of.

    One that can be held is announced in its turn: when nobody else is away whom the cluster waits for, and
    the quorum stands it.  When two members have asked at once, the log says who came first, and the
    other takes its announcement back and waits.  The bound always wins: then it is announced and let go,
    whatever the cluster says.  One that cannot be held is announced at once.
    """

    absences: Announcer
    notice: Notice
    facts: dict[str, object]
    member: int
    bound_s: float
    change_id: int | None = None
    _retry_s: float = 0.0
    _answer: Clearance | None = None
    _announced: bool = False
    _outcome: str = ""
    _waiting: list[Deferred[Clearance]] = attrs.field(factory=list)
    _bound: Timer | None = None
    _next: Timer | None = None
    _unsubscribe: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Announce it, now or in its turn."""
        if not self.notice.holdable:
            self._announce(0.0)
            return
        clock = self.absences.clock
        self._bound = clock.callLater(max(0.0, self.bound_s - clock.seconds()), self._on_bound)
        self._unsubscribe = self.absences.events.subscribe(lambda event: self._look_after(0.0))
        self._look()

    @property
    def over(self) -> bool:
        """Whether it has ended: by its source's word, or by its time."""
        if self._outcome:
            return True
        return self.change_id is not None and not self.absences.is_in_progress(self.change_id)

    @property
    def announced_s(self) -> float:
        """How long it is expected to take, in seconds; 0 until it is announced."""
        return 0.0 if self.change_id is None else self.absences.expected_s(self.change_id)

    @property
    def confirmed(self) -> bool:
        """Whether the cluster has taken note of it."""
        return self._answer is not None and self._answer.confirmed

    @property
    def unsafe(self) -> str:
        """Why the cluster cannot afford it, else empty."""
        return "" if self._answer is None else self._answer.unsafe

    @property
    def go(self) -> Deferred[Clearance]:
        """A new Deferred that fires when the platform may be let go; see :class:`txvbcast.interfaces.IChangeSink`."""
        waiting: Deferred[Clearance] = Deferred()
        if self._answer is not None:
            waiting.callback(self._answer)
        else:
            self._waiting.append(waiting)
        return waiting

    def update(self, facts: Mapping[str, object]) -> None:
        """New facts; they replace those of the same names."""
        self.facts.update(facts)
        if self.change_id is not None and not self.over:
            self.absences.update(self.change_id, None, facts)

    def end(self, outcome: str) -> None:
        """It is over: ``done``, ``cancelled`` or ``failed``."""
        check_outcome(outcome)
        if self.change_id is not None and not self.over:
            self.absences.end(self.change_id, outcome)
        self._outcome = outcome
        self._let_go(Clearance(confirmed=False, unsafe="the change is over"))

    # --- its turn ---------------------------------------------------------------------------

    def _look_after(self, delay_s: float) -> None:
        # Events come in the middle of a step of the core, which must be over before the next begins.
        cancel(self._next)
        if self._answer is None:
            self._next = self.absences.clock.callLater(delay_s, self._look)

    def _look(self) -> None:
        """Announce it, if it is its turn."""
        if self._announced or self._answer is not None:
            return
        now_s = self.absences.clock.seconds()
        if now_s < self._retry_s or self.absences.refusal(self.member, self.notice.expected_s):
            self._look_after(self.absences.retry_s)
        else:
            self._announce(self.bound_s - now_s)

    def _announce(self, wait_s: float) -> None:
        in_time = wait_s > 0
        notice = self.notice
        self._announced = True
        begun = self.absences.begin(
            notice.kind,
            notice.expected_s,
            self.facts,
            notice.holdable and in_time,
            notice.source,
            wait_s if in_time else WAIT_S,
            self.member,
            self._on_opened,
        )
        begun.addCallbacks(self._on_answer, self._on_stopped)

    def _on_opened(self, change_id: int) -> None:
        self.change_id = change_id
        if self._outcome:  # it was over sooner than the core, which was busy, could name it
            self.absences.end(change_id, self._outcome)

    def _on_stopped(self, failure: Failure) -> None:
        failure.trap(errors.NoQuorum)
        self.stop()

    def _on_answer(self, change: ChangeReceipt) -> None:
        if self._answer is not None or change.change_id != self.change_id:
            return
        in_time = self.notice.holdable and self.absences.clock.seconds() < self.bound_s
        if in_time and (change.unsafe or self.absences.came_before(self.member)):
            self._take_back(change.change_id)
        else:
            self._let_go(Clearance(change.confirmed, change.unsafe))

    def _take_back(self, change_id: int) -> None:
        self.change_id, self._announced = None, False
        self._retry_s = self.absences.clock.seconds() + self.absences.retry_s
        if self.absences.is_in_progress(change_id):
            self.absences.end(change_id, "cancelled")
        self._look_after(self.absences.retry_s)

    def _on_bound(self) -> None:
        refused = ""
        if not self._announced:
            refused = self.absences.refusal(self.member, self.notice.expected_s)
            self._announce(0.0)
        self._let_go(Clearance(confirmed=False, unsafe=refused))

    def stop(self) -> None:
        """The node does nothing more: nobody waits any longer."""
        self._let_go(Clearance(confirmed=False, unsafe=errors.NODE_STOPPED))

    def _let_go(self, answer: Clearance) -> None:
        if self._answer is not None:
            return
        self._answer = answer
        self.absences.held.remove(self)
        self._unsubscribe()
        cancel(self._bound)
        cancel(self._next)
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            # Not in the middle of a step of the core: whoever hears it may begin the next change at once.
            self.absences.clock.callLater(0.0, each.callback, answer)


def check_outcome(outcome: str) -> None:
    """:raises ValueError: a change cannot end like that."""
    if outcome not in CHANGE_OUTCOMES:
        raise ValueError(f"{outcome!r} is not an outcome of a change; there are: {', '.join(CHANGE_OUTCOMES)}")


def cancel(timer: Timer | None) -> None:
    """Call off what has not come yet."""
    if timer is not None and timer.active():
        timer.cancel()

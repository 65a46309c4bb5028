"""Defer a VM change, such as a migration, until the cluster can tolerate another absence or a deadline passes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import Protocol

import attrs
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txvbcast import errors
from txvbcast.config import CHANGE_OUTCOMES
from txvbcast.interfaces import Clearance
from txvbcast.node.absence.absence_records import ChangeReceipt
from txvbcast.node.event_log import EventLog
from txvbcast.runtime.clock import Clock, Timer

#: Default time to wait for the cluster's response to an announcement.
WAIT_S = 5.0


@attrs.frozen
class Notice:
    """A report of a VM change that is imminent or in progress.

    :ivar facts: input for the estimator; see :data:`txvbcast.interfaces.FACTS`.
    :ivar source: the adapter, operator or application that reported the change.
    :ivar holdable: whether the change can be deferred.
    :ivar hold_s: the longest deferral. A negative value or NaN counts as 0.
    :ivar member: the affected member, or None for this node.
    :ivar expected_s: the duration that an operator gave, or None to use the estimator.
    :ivar keep_vote: whether to ask that no member loses its vote while the change lasts.
    :ivar copying: whether the guest is only being copied, and keeps running for all but a moment.
    :ivar during_copies: whether responsive members that are only being copied occupy no slot for this change.
    """

    kind: str
    facts: Mapping[str, object]
    source: str
    holdable: bool
    hold_s: float | None = None
    member: int | None = None
    expected_s: float | None = None
    keep_vote: bool = False
    copying: bool = False
    during_copies: bool = False


class Announcer(Protocol):
    """The interface for announcing VM changes, implemented by :class:`txvbcast.node.absence.absences.Absences`.

    :ivar held: the changes that are still waiting for permission to proceed.
    """

    clock: Clock
    events: EventLog
    held: list[DeferrableChange]

    @property
    def retry_s(self) -> float:
        """The time in seconds for which a VM change waits after it has withdrawn its announcement."""

    @property
    def poll_s(self) -> float:
        """The interval in seconds at which a deferred VM change checks the absence slots."""

    def stagger_s(self, member: int, /) -> float:
        """Return how long a queued absence of ``member`` leaves a free slot to the members that go before it."""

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
        keep_vote: bool,
        copying: bool,
        /,
    ) -> Deferred[ChangeReceipt]:
        """Announce a change immediately."""

    def update(self, change_id: int, expected_s: float | None, facts: Mapping[str, object], /) -> None:
        """Update the estimate of a change in progress."""

    def end(self, change_id: int, outcome: str, /) -> None:
        """End a change with the given outcome."""

    def is_in_progress(self, change_id: int, /) -> bool:
        """Return whether the change has begun and not ended."""

    def expected_s(self, change_id: int, /) -> float:
        """Return the expected total duration of a change in seconds."""

    def refusal(self, member: int, expected_s: float | None, /) -> str:
        """Return why the cluster cannot tolerate the member's absence now, or an empty string if it can."""

    def came_before(self, member: int, /) -> str:
        """Return why ``member`` must postpone its absence, or an empty string if it may proceed.

        It must wait if ``inactivity.at_once`` other members are already inactive, and their absences were logged first.
        """


@attrs.define(eq=False)
class DeferrableChange:
    """A VM change that an adapter, operator or application has reported.

    A deferrable change is announced when an absence slot is free and the cluster can keep its quorum. If two members
    announce at the same time, the log order decides: the later one withdraws its announcement and waits. At the
    deadline, the change is announced and cleared to proceed regardless of the cluster's response. A change that is not
    deferrable is announced immediately.

    :ivar change_id: the ID for ending the change, or None while it is not announced.
    """

    absences: Announcer
    notice: Notice
    facts: dict[str, object]
    member: int
    deadline_s: float
    change_id: int | None = None
    _retry_s: float = 0.0
    _free_since_s: float = -inf  # a change that finds a free slot at once is not staggered
    _clearance: Clearance | None = None
    _announced: bool = False
    _outcome: str = ""
    _waiting: list[Deferred[Clearance]] = attrs.field(factory=list)
    _deadline: Timer | None = None
    _next: Timer | None = None
    _unsubscribe: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Announce the VM change now, or queue it until the cluster can tolerate another absence."""
        if not self.notice.holdable:
            self._announce(0.0)
            return
        clock = self.absences.clock
        self._deadline = clock.callLater(max(0.0, self.deadline_s - clock.seconds()), self._on_deadline)
        self._unsubscribe = self.absences.events.subscribe(lambda event: self._check_slot_in(0.0))
        self._check_slot()

    @property
    def over(self) -> bool:
        """Whether the change has ended, because its source ended it or its time has expired."""
        if self._outcome:
            return True
        return self.change_id is not None and not self.absences.is_in_progress(self.change_id)

    @property
    def announced_s(self) -> float:
        """The expected duration in seconds, or 0 until the change is announced."""
        return 0.0 if self.change_id is None else self.absences.expected_s(self.change_id)

    @property
    def confirmed(self) -> bool:
        """Whether the cluster has confirmed the absence."""
        return self._clearance is not None and self._clearance.confirmed

    @property
    def unsafe(self) -> str:
        """The reason why the cluster cannot tolerate the absence, or an empty string."""
        return "" if self._clearance is None else self._clearance.unsafe

    @property
    def go(self) -> Deferred[Clearance]:
        """A new Deferred that fires when the VM change may proceed. See :class:`txvbcast.interfaces.IChangeSink`."""
        waiting: Deferred[Clearance] = Deferred()
        if self._clearance is not None:
            waiting.callback(self._clearance)
        else:
            self._waiting.append(waiting)
        return waiting

    def update(self, facts: Mapping[str, object]) -> None:
        """Update the estimate with new facts, which replace earlier ones of the same name."""
        self.facts.update(facts)
        if self.change_id is not None and not self.over:
            self.absences.update(self.change_id, None, facts)

    def end(self, outcome: str) -> None:
        """End the change with the outcome ``done``, ``cancelled`` or ``failed``.

        :raises ValueError: the outcome is unknown.
        """
        check_outcome(outcome)
        if self.change_id is not None and not self.over:
            self.absences.end(self.change_id, outcome)
        self._outcome = outcome
        self._clear(Clearance(confirmed=False, unsafe="the change has ended"))

    # --- waiting for an absence slot--------------------------------------------------------

    def _check_slot_in(self, delay_s: float) -> None:
        # Events are emitted during a step of the core, which must finish before the next step begins.
        cancel(self._next)
        if self._clearance is None:
            self._next = self.absences.clock.callLater(delay_s, self._check_slot)

    def _check_slot(self) -> None:
        """Announce the VM change when its turn has come, and withdraw it if another absence has taken the slot."""
        absences, now_s = self.absences, self.absences.clock.seconds()
        self._check_slot_in(absences.poll_s)
        if self._announced:
            # There may never be a response: a master without a successor does not log its own absence.
            if self.change_id is not None and absences.came_before(self.member):
                self._withdraw(self.change_id)
        elif now_s < self._retry_s or absences.refusal(self.member, self.notice.expected_s):
            self._free_since_s = inf
        else:
            self._free_since_s = min(self._free_since_s, now_s)
            left_s = self.deadline_s - now_s
            if now_s - self._free_since_s >= min(absences.stagger_s(self.member), left_s - absences.retry_s):
                self._announce(left_s)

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
            notice.keep_vote,
            notice.copying,
        )
        begun.addCallbacks(self._on_receipt, self._on_stopped)

    def _on_opened(self, change_id: int) -> None:
        self.change_id = change_id
        if self._outcome:  # the change ended before the busy core assigned its ID
            self.absences.end(change_id, self._outcome)

    def _on_stopped(self, failure: Failure) -> None:
        failure.trap(errors.NoQuorum)
        self.stop()

    def _on_receipt(self, change: ChangeReceipt) -> None:
        if self._clearance is not None or change.change_id != self.change_id:
            return
        in_time = self.notice.holdable and self.absences.clock.seconds() < self.deadline_s
        if in_time and (change.unsafe or self.absences.came_before(self.member)):
            self._withdraw(change.change_id)
        else:
            self._clear(Clearance(change.confirmed, change.unsafe))

    def _withdraw(self, change_id: int) -> None:
        self.change_id, self._announced = None, False
        self._retry_s = self.absences.clock.seconds() + self.absences.retry_s
        if self.absences.is_in_progress(change_id):
            self.absences.end(change_id, "cancelled")

    def _on_deadline(self) -> None:
        refused = ""
        if not self._announced:
            refused = self.absences.refusal(self.member, self.notice.expected_s)
            self._announce(0.0)
        self._clear(Clearance(confirmed=False, unsafe=refused))

    def stop(self) -> None:
        """Unblock the callers that are waiting for permission to proceed, because the node has halted."""
        self._clear(Clearance(confirmed=False, unsafe=errors.NODE_STOPPED))

    def _clear(self, clearance: Clearance) -> None:
        if self._clearance is not None:
            return
        self._clearance = clearance
        self.absences.held.remove(self)
        self._unsubscribe()
        cancel(self._deadline)
        cancel(self._next)
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            # Fire outside the core's step, because the callback may begin the next change immediately.
            self.absences.clock.callLater(0.0, each.callback, clearance)


def check_outcome(outcome: str) -> None:
    """Raise ValueError if ``outcome`` is not a valid outcome of a change."""
    if outcome not in CHANGE_OUTCOMES:
        raise ValueError(f"unknown change outcome {outcome!r}; expected one of: {', '.join(CHANGE_OUTCOMES)}")


def cancel(timer: Timer | None) -> None:
    """Cancel a timer if it is still pending."""
    if timer is not None and timer.active():
        timer.cancel()

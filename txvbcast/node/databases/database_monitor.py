"""Keep a node absent while the database of a resource manager is unavailable or catching up.

Votes wait for all earlier entries, so such a node would hold up every 2PC and 3PC transaction. It announces the same
absence as for a stalled disk. If all nodes do so, the master stands in, and the other managers continue.

Changes of users wait for the database too, so the monitor also reports when this node's users are outdated.
"""

from collections.abc import Callable
from typing import Final, Protocol

from txvbcast.core.base.apply_progress import BEHIND_S
from txvbcast.core.base.notice import Notice
from txvbcast.core.view import ReplicaView
from txvbcast.events import CATCH_UP, DATABASE_FAULT, Event
from txvbcast.node.absence.absences import Absences
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.extension import Extension
from txvbcast.node.absence.policy import STALL
from txvbcast.node.databases.hosts import NodeManagers, WaitingEntries
from txvbcast.node.event_log import EventLog
from txvbcast.runtime.clock import Clock, Timer

#: The interval between checks.
POLL_INTERVAL_S: Final = 0.25
#: Managers that lag by less have caught up, since a busy node always has a pending call.
CAUGHT_UP_S: Final = 0.25
#: The estimate of the absence, which is renewed for as long as necessary.
STEP_S: Final = 10.0


class DatabaseHost(Protocol):
    """The parts of the driver that :class:`DatabaseMonitor` uses."""

    view: ReplicaView
    absences: Absences
    events: EventLog
    halted: bool

    @property
    def resource_managers(self) -> NodeManagers:
        """The node's resource managers."""

    @property
    def backlog(self) -> WaitingEntries:
        """The entries that wait for the resource managers."""

    @property
    def applied(self) -> int:
        """The seq of the last entry that the resource managers have applied."""


class DatabaseMonitor:
    """Announces, extends and ends the absence of one node.

    :param poll_differences: called in each check, to react to differences between the members' databases.
    :ivar on_users_checked: called after each check, with whether this node's users are outdated.
    """

    def __init__(self, driver: DatabaseHost, poll_differences: Callable[[], None], clock: Clock) -> None:
        self.on_users_checked: Callable[[bool], None] = lambda are_outdated: None
        self._driver = driver
        self._poll_differences = poll_differences
        self._clock = clock
        self._databases = driver.resource_managers.databases
        self._absence: Absence | None = None
        self._timer: Timer | None = None
        self._is_needed = False
        self._had_fault = False  # since the absence became necessary
        self._returned_seq = 0  # the dispatched seq when this node last became normal
        self._awaited_user_change = 0  # an entry that may change the users
        self._user_wait_s = 0.0  # for how long it has waited, counted in polls so as to leave out pauses

    def start(self) -> None:
        """Start watching the databases, if there are any."""
        if self._databases.calls:
            self._databases.listeners.append(self._on_change)
            self._driver.events.subscribe(self._on_event)
            self._timer = self._clock.callLater(0.0, self._poll)

    def stop(self) -> None:
        """Stop watching. An absence in progress ends with the process."""
        timer, self._timer = self._timer, None
        if timer is not None and timer.active():
            timer.cancel()

    @property
    def _has_fault(self) -> bool:
        return bool(self._databases.outage or self._driver.view.apply_progress.is_overloaded)

    @property
    def _cannot_vote(self) -> bool:
        is_restoring = self._driver.applied < self._driver.view.log_begin
        return self._has_fault or is_restoring

    def _on_change(self) -> None:
        if self._timer is not None and not self._is_needed and self._cannot_vote:
            self.stop()
            self._timer = self._clock.callLater(0.0, self._poll)  # the report may come from within a protocol step

    def _on_event(self, event: Event) -> None:
        if event["kind"] == "node_normal" and event["node_id"] == self._driver.view.node_id:
            self._returned_seq = self._driver.view.dispatched
            self._on_change()

    def _poll(self) -> None:
        if self._driver.halted:
            return
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)
        for calls in self._databases.calls.values():
            calls.on_poll(self._clock.seconds())
        self._poll_differences()
        self._check_users()
        self._assess()
        if self._absence is None or self._absence.over:
            if self._is_needed:
                fault = DATABASE_FAULT if self._had_fault else CATCH_UP
                notice = Notice("storage", {}, "database", holdable=False, expected_s=STEP_S, policy=STALL, fault=fault)
                self._absence = self._driver.absences.hold(notice)
        elif self._is_needed:
            if self._had_fault:
                self._absence.report_fault(DATABASE_FAULT, STEP_S)
            self._absence.extend(Extension(STEP_S, lead_s=STEP_S / 2, is_exact=True))
        else:
            self._absence.end("done")

    def _check_users(self) -> None:
        """Report whether a change of users has waited for long, or may be among entries that this node lacks.

        The managers' lag cannot decide this. Under a steady lag, it would refuse writes from each change's arrival on.
        """
        applied, backlog = self._driver.applied, self._driver.backlog
        is_progressing = applied >= self._awaited_user_change and self._user_wait_s < BEHIND_S
        if is_progressing or applied >= backlog.user_change_seq:
            self._awaited_user_change, self._user_wait_s = backlog.user_change_seq, 0.0
        else:
            self._user_wait_s += POLL_INTERVAL_S
        self.on_users_checked(self._user_wait_s >= BEHIND_S or self._driver.view.apply_progress.is_overloaded)

    def _assess(self) -> None:
        """Decide whether this node must be absent. The core would make it a voter as soon as it has the log."""
        view = self._driver.view
        is_returning = not view.is_normal or self._driver.applied < self._returned_seq
        if self._cannot_vote or (is_returning and view.apply_lag_s >= BEHIND_S):
            self._is_needed = True
        elif view.apply_lag_s < CAUGHT_UP_S:
            self._is_needed = False
        self._had_fault = self._is_needed and (self._had_fault or self._has_fault)

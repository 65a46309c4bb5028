"""The timer for a replica's ticks."""

from collections.abc import Callable
from math import inf
from typing import Final

import attrs

from txvbcast.core.base.context import TICK
from txvbcast.core.base.inputs import Input, Received, TimerFired
from txvbcast.core.replica import Replica
from txvbcast.core.view import ReplicaView
from txvbcast.node.link_monitor import LinkMonitor
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.work_meter import WorkMeter
from txvbcast.wire.messages import Heartbeat, HeartbeatReply

_TICK_FIRED: Final = TimerFired(TICK)


@attrs.define(eq=False)
class Ticker:
    """Schedules a replica's ticks, and tells whether a late tick is due to the node's own work or to a pause.

    An idle node omits the tick between two heartbeats. The next tick checks every deadline, so a wrong omission
    delays a deadline by only one tick.

    :ivar step: passes an input to the replica.
    :ivar periodic: the clock for regular ticks, which may fire early to share a wakeup.
    :ivar wall_s: returns the wall-clock time.
    """

    replica: Replica
    view: ReplicaView
    step: Callable[[Input], None]
    link_monitor: LinkMonitor
    work: WorkMeter
    clock: Clock
    periodic: Clock
    wall_s: Callable[[], float]
    _timer: Timer | None = None
    _step_s: float = 0.0  # when the current step began
    _omitted_due_s: float | None = None
    _late_after_s: float = inf  # the next tick is late after this time
    _late_s: float = -inf  # when a tick last came late

    def schedule(self, delay_s: float) -> None:
        """Check the links, and set the timer for the next tick that may have work."""
        if self._step_s > self._late_after_s:
            self._late_s = self._step_s
        saved_s = delay_s if self.replica.may_omit_tick else 0.0
        self._omitted_due_s = self._step_s + saved_s if saved_s else None
        self.link_monitor.on_tick(self.clock.seconds(), saved_s)
        self._start(self.periodic, delay_s + saved_s)

    def stop(self) -> None:
        """Cancel the next tick."""
        timer, self._timer = self._timer, None
        if timer is not None and timer.active():
            timer.cancel()

    @property
    def has_lost_timer(self) -> bool:
        """Whether the ticks have ended without a call to :meth:`stop`. This is valid only between steps."""
        return self._timer is not None and not self._timer.active()

    def was_recently_late(self) -> bool:
        """Return whether the next tick is overdue, or one was within the heartbeat timeout. Input may have piled up."""
        now_s = self.clock.seconds()
        return now_s > self._late_after_s or now_s - self._late_s < self.view.config.heartbeat.timeout_s

    def before_step(self, now_s: float, event: Input) -> bool:
        """Account for an omitted tick before the replica receives ``event``.

        :returns: whether the replica would mistake this process's own work, or its wait for a CPU, for a pause.
        """
        self._step_s, view = now_s, self.view
        if now_s > view.paused_after_s:
            self._omitted_due_s = None  # the pause may have begun before that tick
            was_busy = self.work.was_busy(now_s, view.paused_after_s)
            self.work.expect(now_s, view.tick_s)
            return was_busy
        if self._omitted_due_s is not None:
            self._review_omitted(self._omitted_due_s, event)
        return False

    def _review_omitted(self, due_s: float, event: Input) -> None:
        """Count an omitted tick once its time has passed, or set its timer if ``event`` may give it work."""
        if self._step_s >= due_s:
            self._omitted_due_s = None
            self.replica.omit_tick(due_s)
        elif type(event) is not Received or type(event.message) not in (Heartbeat, HeartbeatReply):
            self._omitted_due_s = None
            self._start(self.clock, due_s - self._step_s)

    def _start(self, clock: Clock, delay_s: float) -> None:
        self.work.expect(self._step_s, delay_s)
        self._late_after_s = self._step_s + delay_s + self.view.tick_s
        self.stop()
        self._timer = clock.callLater(delay_s, self._fire)

    def _fire(self) -> None:
        self.link_monitor.report_arrivals()
        # A recovery needs the present time, and the monotonic clock of a reverted VM lags behind it.
        self.step(_TICK_FIRED if self.view.master else TimerFired(TICK, self.wall_s()))

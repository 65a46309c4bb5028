"""Execute the effects that change the resource managers: apply entries, and take and install snapshots.

Such an effect usually ends at once. If a manager works in slices or waits for its database, the loop continues from a
timer. The effects that depend on it wait in the :class:`~txvbcast.node.apply.backlog.ApplyBacklog`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred

from txvbcast.core.base import effects, inputs
from txvbcast.core.base.inputs import Input
from txvbcast.core.view import ReplicaView
from txvbcast.node.apply.backlog import FETCH_BYTES_MAX, HELD_EFFECTS, ApplyBacklog, Restoration
from txvbcast.node.corruption_check import CorruptionCheck
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.node.metrics import NodeMetrics
from txvbcast.node.snapshots.snapshotter import Snapshotter
from txvbcast.node.submissions import Submissions
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.steps import Steps, begin
from txvbcast.wire.messages import Fetch

#: The delay after which a failed snapshot is repeated, even if the log does not grow.
SNAPSHOT_RETRY_S: Final = 30.0

Handlers = Mapping[type, Callable[[Any], None]]


class ApplyHost(Protocol):
    """The parts of the driver that :class:`ApplyLoop` uses."""

    view: ReplicaView
    resource_managers: ResourceManagers
    node_metrics: NodeMetrics
    snapshotter: Snapshotter
    submissions: Submissions
    slice_pause_s: float
    halted: bool


class ApplyLoop:
    """The resource managers' progress through the log of one node.

    :param other_handlers: the handlers of the effects that this class does not execute itself.
    :param step: passes an input to the replica.
    :param work_off: calls a function that executes effects outside a step of the replica.
    :ivar handlers: the function that executes each type of effect, or holds it back during a backlog.
    :ivar backlog: the log entry that is being applied in slices, and the effects that wait for it.
    :ivar last_applied: the managers' position outside a backlog, which the core's step may have passed.
    """

    def __init__(
        self,
        host: ApplyHost,
        other_handlers: Handlers,
        check: CorruptionCheck,
        clock: Clock,
        step: Callable[[Input], None],
        work_off: Callable[[Callable[[], None]], None],
    ) -> None:
        self._host = host
        self._check = check
        self._clock = clock
        self._step = step
        self._work_off = work_off
        self._managers = host.resource_managers
        self._has_databases = bool(self._managers.databases.calls)
        self._direct: Handlers = {**other_handlers, effects.Apply: self._apply, effects.TakeSnapshot: self._snapshot}
        self._holding: Handlers = {
            **self._direct,
            **dict.fromkeys(HELD_EFFECTS, self._hold),
            effects.Send: self._send_during_backlog,
        }
        self.handlers: Handlers = self._direct
        self.backlog = ApplyBacklog(self._direct, self._managers.databases.is_awaited)
        self.last_applied = 0
        self._slice_timer: Timer | None = None
        self._snapshot_retry: Timer | None = None
        self._held_fetch: effects.Send | None = None
        self._held_token = 0  # the latest completed write that the core does not know of
        self._awaits_database = False
        self._drained: Deferred[None] | None = None

    def halt(self) -> None:
        """Discard the backlog, and begin no further call of the databases that this loop has used."""
        _cancel(self._slice_timer)
        _cancel(self._snapshot_retry)
        self._slice_timer = None
        self.backlog.abandon()
        if self._on_database_change in self._managers.databases.listeners:  # not in a placeholder's driver
            self._managers.databases.halt()
        self._end_drain()

    @property
    def has_lost_timer(self) -> bool:
        """Whether a backlog is left that no timer is going to work off."""
        return self.backlog.is_active and self._slice_timer is not None and not self._slice_timer.active()

    def on_persisted(self, token: int) -> None:
        """Report a durable write to the core, unless a database has filled the backlog."""
        if self._has_databases and self.backlog.is_full:  # the core stops following the log, as with a stalled disk
            self._held_token = token
        else:
            self._held_token = 0
            self._step(inputs.Persisted(token))

    # --- replaying -------------------------------------------------------------------------

    def begin_replay(self, snapshot: Loaded | None) -> None:
        """Start following the managers with a database, and begin to restore them from ``snapshot``."""
        self._managers.databases.listeners.append(self._on_database_change)
        if snapshot is not None:
            self._begin_backlog(0, 0, self._managers.restore_databases(snapshot))

    async def drain(self) -> bool:
        """Wait until the backlog is empty, and return whether the node is still running."""
        self._work_off(self.backlog.finish)
        if self.backlog.is_active and not self._host.halted:
            self._drained = Deferred()
            await self._drained
        return not self._host.halted

    def _end_drain(self) -> None:
        drained, self._drained = self._drained, None
        if drained is not None:
            drained.callback(None)

    # --- entries and snapshots -------------------------------------------------------------

    def _apply(self, effect: effects.Apply) -> None:
        seq = effect.entry.seq
        self.last_applied = seq
        result = self._managers.apply(effect.entry, effect.skipped)
        if isinstance(result, ApplyResult):
            self._on_applied(effect, result)
            return
        self.backlog.note_user_change(effect)
        self._begin_backlog(seq - 1, seq, self._apply_rest(effect, result))

    def _apply_rest(self, effect: effects.Apply, steps: Steps[ApplyResult]) -> Steps[None]:
        self._on_applied(effect, (yield from steps))

    def _on_applied(self, effect: effects.Apply, result: ApplyResult) -> None:
        flight, host = effect.entry.flight, self._host
        if flight is None or effect.skipped:
            return
        host.node_metrics.performed += len(flight.items)
        if result.starts_check:
            self._check.begin(self._managers.checksum(effect.entry.seq))
        if host.view.is_own(flight.id):
            host.submissions.keep_results(flight.id, result)

    def install(self, seq: int) -> None:
        """Replace the managers' data with the received snapshot at ``seq``."""
        # The snapshot's files cannot wait in the backlog, because the next write to the log store refers to them.
        self.backlog.finish()
        if self._host.halted:
            return
        if self._has_databases:
            steps, size_bytes = self._host.snapshotter.install_in_steps(seq)
            steps = self._install_rest(seq, steps)
            restoration = Restoration(seq, steps, size_bytes)
            if self.backlog.is_active:
                self.backlog.hold(restoration)
            else:
                self.backlog.note_user_change(restoration)
                self._begin_backlog(self.last_applied, seq, steps)
        else:
            self._check.abandon()
            self._host.snapshotter.install(seq)

    def _install_rest(self, seq: int, steps: Steps[None]) -> Steps[None]:
        self._check.abandon()
        yield from steps
        self.last_applied = seq

    def _snapshot(self, effect: effects.TakeSnapshot) -> None:
        if rest := begin(self._snapshot_steps(effect)):
            self._begin_backlog(effect.prefix.seq, effect.prefix.seq, rest)

    def _snapshot_steps(self, effect: effects.TakeSnapshot) -> Steps[None]:
        yield from self._host.snapshotter.take_in_steps(effect.prefix)
        _cancel(self._snapshot_retry)
        if self._managers.snapshot_problem and not self._host.halted:
            self._snapshot_retry = self._clock.callLater(SNAPSHOT_RETRY_S, self._step, inputs.SnapshotWanted())

    # --- the backlog -----------------------------------------------------------------------

    def _begin_backlog(self, applied: int, seq: int, steps: Steps[None]) -> None:
        self.backlog.begin(applied, seq, steps)
        if self.handlers is self._direct:
            self.handlers = self._holding
            self._schedule_slice()

    def _hold(self, effect: effects.Effect) -> None:
        if self.backlog.is_active:
            self.backlog.hold(effect)
        else:  # the backlog was worked off ahead of its timer
            self._direct[type(effect)](effect)

    def _send_during_backlog(self, effect: effects.Send) -> None:
        """Send a message, but hold back a follower's request for entries while the backlog is large."""
        if isinstance(effect.message, Fetch):
            self._held_fetch = None  # the latest request replaces earlier ones
            if self.backlog.size_bytes > FETCH_BYTES_MAX and self._host.view.is_fetching:
                self._held_fetch = effect
                return
        self._direct[effects.Send](effect)

    def _schedule_slice(self) -> None:
        self._awaits_database = self.backlog.is_blocked()  # the timer then only expires requests
        delay_s = self._host.view.tick_s if self._awaits_database else self._host.slice_pause_s
        self._slice_timer = self._clock.callLater(delay_s, self._on_slice_timer)

    def _on_database_change(self) -> None:
        if self._awaits_database and not self._host.halted and not self.backlog.is_blocked():
            self._awaits_database = False
            _cancel(self._slice_timer)
            self._slice_timer = self._clock.callLater(0.0, self._on_slice_timer)

    def _on_slice_timer(self) -> None:
        self._awaits_database = False
        self._work_off(self._run_slice)
        if not self.backlog.is_active:
            self._end_drain()

    def _run_slice(self) -> None:
        if not self.backlog.is_blocked():
            self.backlog.run_slice()
        if self._held_token:
            self.on_persisted(self._held_token)
        self._host.submissions.expire_overdue()
        if self._held_fetch is not None and not self._host.halted:
            self._send_during_backlog(self._held_fetch)
        if not self.backlog.is_active:
            self.handlers = self._direct
        elif not self._host.halted:
            self._schedule_slice()


def _cancel(timer: Timer | None) -> None:
    if timer is not None and timer.active():
        timer.cancel()

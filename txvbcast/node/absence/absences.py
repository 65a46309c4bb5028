"""The API through which adapters, operators and applications announce that a node will be absent.

It begins, updates and ends VM changes in the protocol core, and keeps a record of each. It also reports whether the
cluster can tolerate a member's absence, and queues deferrable changes until ``inactivity.at_once`` allows another
absent member.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import attrs
import msgspec
from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import Logger

from txvbcast import errors
from txvbcast.config import CHANGE_KINDS
from txvbcast.config.units import DURATION_S_MAX, format_duration
from txvbcast.core import effects, inputs
from txvbcast.core.inputs import Input, PastAbsence
from txvbcast.core.membership_table import leave_step, unsafe_now
from txvbcast.core.restarts import BEGUN, concluded, unfinished
from txvbcast.core.view import ReplicaView
from txvbcast.core.vm_changes import is_from
from txvbcast.node.absence.absence_records import ABSENCES_KEPT, ChangeReceipt, ChangeRecord
from txvbcast.node.absence.deferrable_changes import WAIT_S, DeferrableChange, Notice, cancel, check_outcome
from txvbcast.node.event_log import EventLog
from txvbcast.runtime.clock import Clock
from txvbcast.wire import arguments
from txvbcast.wire.messages import SAFEGUARDS_LEVEL, SELF, Standing

log = Logger("txvbcast.node.absences")

#: Queued absences are staggered by this many poll intervals: one to notice the free slot, and the rest to announce.
STAGGER_POLLS = 3

#: Draining clients delays a confirmation by at most this fraction of the absence's expected duration. That duration
#: runs from the announcement, so a longer drain could use up ``inactivity.margin``.
DRAIN_FRACTION = 0.25


@attrs.frozen
class _Opening:
    """A VM change that is waiting for the protocol core to assign its ID."""

    answer: Deferred[ChangeReceipt]
    wait_s: float
    opened: Callable[[int], None]


class Absences:
    """The VM changes that this node has announced, for itself or on behalf of other members.

    :param step: passes an input to the replica.
    :param learn: passes a past absence to the replica's estimator.
    :param wall_s: returns the wall-clock time in seconds, for display.
    :param remember: persists the record of a change that has begun or ended.
    :ivar held: the changes that are still waiting for permission to proceed.
    :ivar wait_for_drain: see :meth:`txvbcast.node.absence.drain.Drain.wait`.
    :ivar drain_delay_s: returns ``etcd.drain_delay``.
    :ivar on_own_estimate: called with the remaining seconds of this node's absence whenever that estimate changes, and
        with None when the absence ends.
    """

    def __init__(
        self,
        view: ReplicaView,
        step: Callable[[Input], None],
        learn: Callable[[PastAbsence], None],
        clock: Clock,
        wall_s: Callable[[], float],
        events: EventLog,
        remember: Callable[[PastAbsence], None],
    ) -> None:
        self.clock = clock
        self.events = events
        self._view = view
        self._learn = learn
        self._step = step
        self._wall_s = wall_s
        self._remember = remember
        self._tickets = itertools.count(1)
        self.held: list[DeferrableChange] = []
        self._opening: dict[int, _Opening] = {}
        self._records: deque[ChangeRecord] = deque(maxlen=ABSENCES_KEPT)
        self._halted = False
        self.wait_for_drain: Callable[[int, float, float], Deferred[None]] = lambda *arguments: succeed(None)
        self.drain_delay_s: Callable[[], float] = lambda: 0.0
        self.on_own_estimate: Callable[[float | None], None] = lambda expected_s: None
        self._deadlines_s: dict[int, float] = {}  # the caller's deadline for each change that awaits a response

    @property
    def retry_s(self) -> float:
        """The time in seconds for which a VM change waits after it has withdrawn its announcement."""
        return self._view.config.heartbeat.timeout_s

    @property
    def poll_s(self) -> float:
        """The interval in seconds at which a deferred VM change checks the absence slots."""
        return self._view.config.heartbeat.interval_s

    def stagger_s(self, member: int) -> float:
        """Return how long a queued absence of ``member`` leaves a free slot to the members that go before it.

        They go in the order of their IDs, but the master goes last, so that it hands over to a member that is done.
        """
        master, members = self._view.master, self._view.members
        before = sum((other.id == master, other.id) < (member == master, member) for other in members)
        return before * STAGGER_POLLS * self.poll_s

    # --- changes ---------------------------------------------------------------------------

    def hold(self, notice: Notice) -> DeferrableChange:
        """Announce a VM change. A deferrable change first waits until the cluster can tolerate another absence.

        :raises ValueError: the kind or member is unknown, or the expected time is not positive.
        """
        self._check(notice.kind, notice.expected_s, notice.source)
        hold_s = WAIT_S if notice.hold_s is None else notice.hold_s
        deadline_s = self.clock.seconds() + _at_least_0(hold_s)
        held = DeferrableChange(self, notice, dict(notice.facts), self._known_member(notice.member), deadline_s)
        self.held.append(held)
        held.start()
        return held

    def begin(
        self,
        kind: str,
        expected_s: float | None = None,
        facts: Mapping[str, object] | None = None,
        holdable: bool = True,
        source: str = "operator",
        wait_s: float = WAIT_S,
        member: int | None = None,
        opened: Callable[[int], None] = lambda change_id: None,
        keep_vote: bool = False,
        copying: bool = False,
    ) -> Deferred[ChangeReceipt]:
        """Announce immediately that a VM change makes a member inactive.

        :param expected_s: the expected duration, or None to use the estimator.
        :param holdable: whether the change can wait for the response, so that this node first completes its outstanding
            transactions.
        :param wait_s: the time after which the result is returned unconfirmed.
        :param member: the member for a proxy announcement, or None for this node.
        :param opened: called with the change ID. This happens before the method returns, unless the protocol core is
            busy with another input.
        :returns: a Deferred that fires with the cluster's response, or fails with :class:`~txvbcast.errors.NoQuorum` if
            the node stops first. A confirmation also waits until the member has drained its etcd clients.
        :raises ValueError: the kind or member is unknown, or a time is not positive.
        """
        self._check(kind, expected_s, source)
        arguments.seconds("the time to wait", wait_s)
        node = self._known_member(member)
        if self._halted:
            return fail(errors.NoQuorum(errors.NODE_STOPPED))
        ticket = next(self._tickets)
        deferred: Deferred[ChangeReceipt] = Deferred()
        self._opening[ticket] = _Opening(deferred, wait_s, opened)
        facts = dict(facts or {})
        if node == self._view.node_id:
            self._step(inputs.ChangeBegan(ticket, kind, expected_s, facts, holdable, source, keep_vote, copying))
        else:
            self._step(inputs.MemberAbsent(ticket, node, kind, expected_s, facts, source, keep_vote, copying))
        return deferred

    def update(self, change_id: int, expected_s: float | None, facts: Mapping[str, object] | None = None) -> None:
        """Update the estimate of a change in progress, to ``expected_s`` from now or from new ``facts``.

        :raises KeyError: no such change is in progress.
        :raises ValueError: the expected time is not positive.
        """
        self.record_of(change_id)
        if expected_s is not None:
            arguments.seconds("the expected time", expected_s)
        self._step(inputs.ChangeUpdated(change_id, expected_s, dict(facts or {})))

    def end(self, change_id: int, outcome: str = "done") -> None:
        """End a change with the outcome ``done``, ``cancelled`` or ``failed``.

        :raises KeyError: no such change is in progress.
        :raises ValueError: the outcome is unknown.
        """
        check_outcome(outcome)
        self.record_of(change_id)
        self._step(inputs.ChangeEnded(change_id, outcome))

    def end_from(self, member: int | None, source: str, outcome: str = "done") -> bool | None:
        """End a member's queued and announced changes from ``source``, whichever node has announced them.

        :param member: the member, or None for this node.
        :returns: whether there was such a change, or None if only the member knows, and the request was sent to it.
        :raises ValueError: the member or the outcome is unknown.
        :raises Unsafe: only the member knows, and it may not understand the request.
        """
        check_outcome(outcome)
        view, node = self._view, self._known_member(member)
        queued = [each for each in self.held if each.member == node and each.notice.source == source]
        for held in queued:
            held.end(outcome)
        begun = [each for each in self._records if each.member == node and each.outcome is None]
        matching = [each for each in begun if is_from(each.source, source)]
        for record in matching:
            self._step(inputs.ChangeEnded(record.change_id, outcome))
        if queued or matching or node == view.node_id or view.standing_of(node) is not Standing.INACTIVE:
            return bool(queued or matching)
        announced = view.absence_source_of(node)
        is_known = announced != SELF and is_from(announced, source)
        if not is_known and view.applied_table.level < SAFEGUARDS_LEVEL:
            if announced != SELF:
                return False
            raise errors.Unsafe(
                f"node {node} has announced its absence itself; until all members are upgraded, end it on that node"
            )
        self._step(inputs.MemberChangesEnded(node, source, outcome))
        return is_known or None

    def is_in_progress(self, change_id: int) -> bool:
        """Return whether the change has begun and not ended."""
        return any(record.change_id == change_id and record.outcome is None for record in self._records)

    def expected_s(self, change_id: int) -> float:
        """Return the expected total duration of a change in seconds, or 0 if there is no record of it."""
        return next((record.expected_s for record in self._records if record.change_id == change_id), 0.0)

    def record_of(self, change_id: int) -> ChangeRecord:
        """Return the record of a change in progress.

        :raises KeyError: no such change is in progress.
        """
        for record in self._records:
            if record.change_id == change_id and record.outcome is None:
                return record
        raise KeyError(change_id)

    def _check(self, kind: str, expected_s: float | None, source: str) -> None:
        arguments.text("source", source)
        if kind not in CHANGE_KINDS:
            raise ValueError(f"unknown kind of change {kind!r}; expected one of: {', '.join(CHANGE_KINDS)}")
        if expected_s is not None:
            arguments.seconds("the expected time", expected_s)

    def _known_member(self, member: int | None) -> int:
        if member is None or member == self._view.node_id:
            return self._view.node_id
        ids = [known.id for known in self._view.members]
        if member not in ids:
            raise ValueError(f"node {member} is not a member; the members are: {', '.join(map(str, ids))}")
        return member

    # --- admission ------- -------------------------------------------------------------------

    def refusal(self, member: int | None = None, expected_s: float | None = None) -> str:
        """Return why the cluster cannot tolerate a member's absence now, or an empty string if it can.

        :param member: the member, or None for this node.
        :param expected_s: the expected duration of the absence in seconds.
        """
        view, config = self._view, self._view.config
        node = self._known_member(member)
        if not view.master:
            return "no master is known, so the absence cannot be checked"
        if view.master != node and view.standing_of(view.master) is Standing.INACTIVE:
            return f"the master, node {view.master}, is absent, and no member has taken over"
        if expected_s is not None and expected_s > config.inactivity.max_s:
            longest = format_duration(config.inactivity.max_s)
            return f"{format_duration(expected_s)} is longer than inactivity.max ({longest}), the limit for an absence"
        unsafe = leave_step(view.table, node, config.quorum.planned_floor).unsafe
        if unsafe:
            return unsafe
        absent = [
            f"node {other.id} is {view.standing_of(other.id).value}{_for(view.absence_kind_of(other.id))}"
            for other in view.members
            if other.id != node and view.standing_of(other.id) in (Standing.INACTIVE, Standing.CATCHING_UP)
        ]
        return self._slots_full(absent)

    def came_before(self, member: int) -> str:
        """Return why ``member`` must postpone its absence, or an empty string if it may proceed.

        It must wait if ``inactivity.at_once`` other members are already inactive, and their absences were logged first.
        """
        table = self._view.table
        own = table[member]
        since = own.since if own.standing is Standing.INACTIVE else self._view.tail + 1
        absent = [
            f"node {other.node_id} is inactive{_for(other.kind)}"
            for other in table.members
            if other.node_id != member and other.standing is Standing.INACTIVE and other.since < since
        ]
        return self._slots_full(absent)

    def _slots_full(self, absent: list[str]) -> str:
        at_once = self._view.config.inactivity.at_once
        if len(absent) < at_once:
            return ""
        return f"{', '.join(absent)}; inactivity.at_once allows only {at_once} absent at a time"

    # --- records -----------------------------------------------------------------------------

    def documents(self) -> list[dict[str, object]]:
        """Return the changes announced since this node started, oldest first, as JSON objects.

        Durations are in milliseconds, and ``began`` is in Unix seconds.
        """
        return [record.to_json(self.clock.seconds()) for record in self._records]

    def in_progress(self) -> list[dict[str, object]]:
        """Return the changes that have not ended, as JSON objects."""
        return [record.to_json(self.clock.seconds()) for record in self._records if record.outcome is None]

    def is_announced(self, member: int) -> bool:
        """Return whether ``member``, which may be this node, is in an announced absence."""
        if member == self._view.node_id:
            return bool(self._own_in_progress())
        return self._view.standing_of(member) is Standing.INACTIVE

    def _own_in_progress(self) -> list[ChangeRecord]:
        return [record for record in self._records if record.member == self._view.node_id and record.outcome is None]

    def _report_estimate(self, changed: ChangeRecord, now_s: float) -> None:
        if changed.member == self._view.node_id:
            left_s = [max(0.0, each.expected_s - (now_s - each.began_s)) for each in self._own_in_progress()]
            self.on_own_estimate(max(left_s, default=None))

    # --- effects from the core --------------------------------------------------------------------

    def on_opened(self, effect: effects.ChangeOpened) -> None:
        """Record a VM change to which the protocol core has assigned an ID.

        Ticket 0 means that there is no local requester, because another node announced the change for this node.
        """
        opening = self._opening.pop(effect.ticket, None)
        length_s = effect.expected_s
        record = ChangeRecord(
            change_id=effect.change_id,
            member=effect.member,
            kind=effect.kind,
            source=effect.source,
            announced_s=length_s,
            expected_s=length_s,
            basis=effect.basis,
            began_s=self.clock.seconds(),
            began_unix_s=self._wall_s(),
            name=self._view.absence_of(effect.member),
        )
        self._records.append(record)
        self._report_estimate(record, record.began_s)
        if record.member == self._view.node_id:
            self._remember(msgspec.structs.replace(record.past(), outcome=BEGUN))
        if opening is not None:
            record.waiting = opening.answer
            record.timeout = self.clock.callLater(opening.wait_s, self._settle, record)
            self._deadlines_s[effect.change_id] = record.began_s + opening.wait_s
            opening.opened(effect.change_id)

    def on_estimated(self, effect: effects.ChangeEstimated) -> None:
        """Record a new estimate of a change's remaining time."""
        for record in self._records:
            if record.change_id == effect.change_id:
                now_s = self.clock.seconds()
                record.expected_s = now_s - record.began_s + effect.expected_s
                record.basis = effect.basis
                self._report_estimate(record, now_s)

    def on_answered(self, effect: effects.ChangeAnswered) -> None:
        """Record the cluster's response to an announcement, and pass it to the caller.

        A confirmation waits for the drain. Its limit starts only now, because calls cannot finish during a handover.
        """
        left_s = self._deadlines_s.pop(effect.change_id, 0.0) - self.clock.seconds()
        for record in self._records:
            if record.change_id == effect.change_id:
                record.confirmed, record.unsafe = effect.confirmed, effect.unsafe
                if effect.confirmed and left_s > 0:
                    delay_s = self._allow_for_delay(record, left_s)
                    limit_s = min(DRAIN_FRACTION * record.announced_s, (left_s - delay_s) / 2)
                    drained = self.wait_for_drain(record.member, limit_s, delay_s)
                    drained.addCallback(lambda _, record: self._settle(record), record)
                else:
                    self._settle(record)

    def _allow_for_delay(self, record: ChangeRecord, left_s: float) -> float:
        """Return the rest of ``etcd.drain_delay`` that fits before the deadline, and prolong a short absence by it.

        :param left_s: the time until the announcer's deadline.
        """
        passed_s = self.clock.seconds() - record.began_s
        wanted_s = max(0.0, self.drain_delay_s() - passed_s)
        delay_s = min(wanted_s, left_s / 2)
        if delay_s < wanted_s:
            log.warn(
                "shortening etcd.drain_delay by {cut_s:.1f} s to meet the deadline of absence {change_id}; a load "
                "balancer may still use node {member}, so let the announcer wait longer",
                cut_s=wanted_s - delay_s,
                change_id=record.change_id,
                member=record.member,
            )
        # An update replaces the estimator, so it is not made for a delay that fits into the margin.
        if delay_s > DRAIN_FRACTION * record.expected_s:
            self._step(inputs.ChangeUpdated(record.change_id, record.expected_s + delay_s, {}))
        return delay_s

    def _settle(self, record: ChangeRecord) -> None:
        cancel(record.timeout)
        waiting, record.waiting = record.waiting, None
        if waiting is not None:
            waiting.callback(ChangeReceipt(record.change_id, record.expected_s, record.confirmed, record.unsafe))

    def on_closed(self, effect: effects.ChangeClosed) -> None:
        """Log and persist a change that has ended."""
        for record in self._records:
            if record.change_id == effect.change_id:
                record.outcome = effect.outcome
                record.actual_s = self.clock.seconds() - record.began_s
                self._report_estimate(record, self.clock.seconds())
                self._log(record)
                if record.member == self._view.node_id or record.confirmed:
                    # An unconfirmed proxy announcement is not an absence: the member has announced its own.
                    self._remember(record.past())

    def resume(self, records: Sequence[PastAbsence]) -> None:
        """Complete the records of absences that spanned this node's restart. Call this after replaying the log.

        :param records: the stored records, oldest first.
        """
        view = self._view
        if view.table[view.node_id].standing is not Standing.INACTIVE:
            return  # the absences had already ended, or never reached the cluster
        unsafe = unsafe_now(view.table)
        for begun in unfinished(records):
            past = concluded(begun, self._wall_s(), view.config.inactivity.margin, unsafe)
            self._learn(past)
            self._remember(past)

    def _log(self, record: ChangeRecord) -> None:
        log.info(
            "absence {record.change_id} of node {record.member} ({record.kind}, by {record.source}) ended: "
            "{record.outcome}; announced {announced_s:.1f} s, took {actual_s:.1f} s",
            record=record,
            announced_s=record.announced_s,
            actual_s=record.actual_s,
            absence=record.name,
        )

    def halt(self) -> None:
        """Fail or unblock all callers that are waiting on an absence announcement, because the node has halted."""
        self._halted = True
        for held in tuple(self.held):
            held.stop()
        opening, self._opening = self._opening, {}
        for each in opening.values():
            each.answer.errback(errors.NoQuorum(errors.NODE_STOPPED))
        for record in self._records:
            self._settle(record)


def _at_least_0(seconds: float) -> float:
    return min(seconds, DURATION_S_MAX) if seconds > 0 else 0.0


def _for(kind: str) -> str:
    return f" ({kind})" if kind else ""

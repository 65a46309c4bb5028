"""This node's absences, as adapters, operators and applications see them.

Begins, refines and ends changes in the core; keeps the record of each; says whether the cluster can
spare a member now, and lets changes that can be held wait for their turn.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import attrs
import msgspec
from twisted.internet.defer import Deferred, fail
from twisted.logger import Logger

from txvbcast import errors
from txvbcast.config import CHANGE_KINDS
from txvbcast.config.units import DURATION_S_MAX, format_duration
from txvbcast.core import effects, inputs
from txvbcast.core.inputs import Input, PastAbsence
from txvbcast.core.membership_table import leave_step, unsafe_now
from txvbcast.core.replica import Replica
from txvbcast.core.restarts import BEGUN, concluded, unfinished
from txvbcast.core.status import absence_of
from txvbcast.node.absence_records import ABSENCES_KEPT, ChangeReceipt, ChangeRecord
from txvbcast.node.deferrable_changes import WAIT_S, DeferrableChange, Notice, cancel, check_outcome
from txvbcast.node.event_log import EventLog
from txvbcast.runtime.clock import Clock
from txvbcast.wire import arguments
from txvbcast.wire.messages import Standing

log = Logger()


@attrs.frozen
class _Opening:
    """A change that the core has not named yet, and who waits for that."""

    answer: Deferred[ChangeReceipt]
    wait_s: float
    opened: Callable[[int], None]


class Absences:
    """The changes that this node has announced, its own and those of others.

    :param step: hands an input to the core.
    :param remember: keeps the record of a change that has ended, or begun.
    :param wall_s: seconds of the wall clock, for people.
    :ivar held: changes whose platforms still wait to be let go.
    """

    def __init__(
        self,
        replica: Replica,
        step: Callable[[Input], None],
        clock: Clock,
        wall_s: Callable[[], float],
        events: EventLog,
        remember: Callable[[PastAbsence], None],
    ) -> None:
        self.clock = clock
        self.events = events
        self._replica = replica
        self._step = step
        self._wall_s = wall_s
        self._remember = remember
        self._tickets = itertools.count(1)
        self.held: list[DeferrableChange] = []
        self._opening: dict[int, _Opening] = {}
        self._records: deque[ChangeRecord] = deque(maxlen=ABSENCES_KEPT)
        self._halted = False

    @property
    def retry_s(self) -> float:
        """A change that waits for its turn asks again after this long, unless something happens before."""
        return self._replica.context.config.heartbeat.timeout_s

    # --- changes ---------------------------------------------------------------------------

    def hold(self, notice: Notice) -> DeferrableChange:
        """Announce a change: in its turn if it can be held, at once if not.

        :raises ValueError: an unknown kind or member, or an expected time that is not positive.
        """
        self._check(notice.kind, notice.expected_s, notice.source)
        hold_s = WAIT_S if notice.hold_s is None else notice.hold_s
        bound_s = self.clock.seconds() + _at_least_0(hold_s)
        held = DeferrableChange(self, notice, dict(notice.facts), self._known_member(notice.member), bound_s)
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
    ) -> Deferred[ChangeReceipt]:
        """Announce at once that a change makes a member inactive.

        :param expected_s: how long; None leaves it to the estimator.
        :param holdable: the change waits for the answer, so own flights are decided first.
        :param wait_s: answer unconfirmed after this long.
        :param member: this node, unless a third party speaks of another.
        :param opened: hears the name of the change, before this returns unless the core is busy.
        :returns: fails with :class:`~txvbcast.errors.NoQuorum` if the node stops first.
        :raises ValueError: an unknown kind or member, or a time that is not positive.
        """
        self._check(kind, expected_s, source)
        arguments.seconds("the time to wait", wait_s)
        who = self._known_member(member)
        if self._halted:
            return fail(errors.NoQuorum(errors.NODE_STOPPED))
        ticket = next(self._tickets)
        deferred: Deferred[ChangeReceipt] = Deferred()
        self._opening[ticket] = _Opening(deferred, wait_s, opened)
        facts = dict(facts or {})
        if who == self._replica.context.me:
            self._step(inputs.ChangeBegan(ticket, kind, expected_s, facts, holdable, source))
        else:
            self._step(inputs.MemberAbsent(ticket, who, kind, expected_s, facts, source))
        return deferred

    def update(self, change_id: int, expected_s: float | None, facts: Mapping[str, object] | None = None) -> None:
        """A new estimate for a change under way: ``expected_s`` from now on, or what new facts lead to.

        :raises KeyError: there is no such change under way.
        :raises ValueError: an expected time that is not positive.
        """
        self._in_progress(change_id)
        if expected_s is not None:
            arguments.seconds("the expected time", expected_s)
        self._step(inputs.ChangeUpdated(change_id, expected_s, dict(facts or {})))

    def end(self, change_id: int, outcome: str = "done") -> None:
        """A change is over: ``done``, ``cancelled`` or ``failed``.

        :raises KeyError: there is no such change under way.
        :raises ValueError: no such outcome.
        """
        check_outcome(outcome)
        self._in_progress(change_id)
        self._step(inputs.ChangeEnded(change_id, outcome))

    def is_in_progress(self, change_id: int) -> bool:
        """Whether that change has begun and not ended."""
        return any(record.change_id == change_id and record.outcome is None for record in self._records)

    def expected_s(self, change_id: int) -> float:
        """How long a change is expected to take, from its beginning on; 0 when it is not remembered."""
        return next((record.expected_s for record in self._records if record.change_id == change_id), 0.0)

    def _in_progress(self, change_id: int) -> ChangeRecord:
        for record in self._records:
            if record.change_id == change_id and record.outcome is None:
                return record
        raise KeyError(change_id)

    def _check(self, kind: str, expected_s: float | None, source: str) -> None:
        arguments.text("source", source)
        if kind not in CHANGE_KINDS:
            raise ValueError(f"{kind!r} is not a kind of change; there are: {', '.join(CHANGE_KINDS)}")
        if expected_s is not None:
            arguments.seconds("the expected time", expected_s)

    def _known_member(self, member: int | None) -> int:
        context = self._replica.context
        if member is None or member == context.me:
            return context.me
        if not context.is_member(member):
            ids = ", ".join(str(known.id) for known in context.members)
            raise ValueError(f"node {member} is not a member; the members are: {ids}")
        return member

    # --- may it be absent? -------------------------------------------------------------------

    def refusal(self, member: int | None = None, expected_s: float | None = None) -> str:
        """Whether the cluster can spare a member now: empty for yes, else the reason why not.

        :param member: this node, if None.
        :param expected_s: for how long, in seconds.
        """
        replica, config = self._replica, self._replica.context.config
        who = self._known_member(member)
        if not replica.master:
            return "no master is known, so nobody can say"
        if expected_s is not None and expected_s > config.inactivity.max_s:
            longest = format_duration(config.inactivity.max_s)
            return (
                f"{format_duration(expected_s)} is longer than inactivity.max ({longest}), and not believed for longer"
            )
        unsafe = leave_step(replica.journal.table, who, config.quorum.planned_floor).unsafe
        if unsafe:
            return unsafe
        away = [
            f"node {node_id} is {peer.core.standing.value}{_for(peer.core.kind)}"
            for node_id, peer in sorted(replica.peers.items())
            if node_id != who and peer.core.standing in (Standing.INACTIVE, Standing.CATCHING_UP)
        ]
        return self._crowded(away)

    def came_before(self, member: int) -> str:
        """Whose absence the log has from before that of ``member``, if that makes too many at once; else empty."""
        table = self._replica.journal.table
        own = table[member]
        since = own.since if own.standing is Standing.INACTIVE else self._replica.journal.tail + 1
        away = [
            f"node {other.node_id} is inactive{_for(other.kind)}"
            for other in table.members
            if other.node_id != member and other.standing is Standing.INACTIVE and other.since < since
        ]
        return self._crowded(away)

    def _crowded(self, away: list[str]) -> str:
        at_once = self._replica.context.config.inactivity.at_once
        if len(away) < at_once:
            return ""
        return f"{', '.join(away)}; inactivity.at_once lets {at_once} be away at a time"

    # --- records -----------------------------------------------------------------------------

    def documents(self) -> list[dict[str, object]]:
        """The changes announced here since this node has started, the latest last.

        Times in milliseconds, ``began`` in unix seconds.
        """
        return [record.to_json(self.clock.seconds()) for record in self._records]

    def in_progress(self) -> list[dict[str, object]]:
        """Those of them that are not over."""
        return [record.to_json(self.clock.seconds()) for record in self._records if record.outcome is None]

    # --- what the core says --------------------------------------------------------------------

    def on_opened(self, effect: effects.ChangeOpened) -> None:
        """A change has its name; one with ticket 0 was begun by a third party's word about this node."""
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
            name=absence_of(self._replica, effect.member),
        )
        self._records.append(record)
        if record.member == self._replica.context.me:
            self._remember(msgspec.structs.replace(record.past(), outcome=BEGUN))
        if opening is not None:
            record.waiting = opening.answer
            record.timeout = self.clock.callLater(opening.wait_s, self._settle, record)
            opening.opened(effect.change_id)

    def on_estimated(self, effect: effects.ChangeEstimated) -> None:
        """There is a new estimate, from now on."""
        for record in self._records:
            if record.change_id == effect.change_id:
                record.expected_s = self.clock.seconds() - record.began_s + effect.expected_s
                record.basis = effect.basis

    def on_answered(self, effect: effects.ChangeAnswered) -> None:
        """The cluster has spoken."""
        for record in self._records:
            if record.change_id == effect.change_id:
                record.confirmed, record.unsafe = effect.confirmed, effect.unsafe
                self._settle(record)

    def _settle(self, record: ChangeRecord) -> None:
        cancel(record.timeout)
        waiting, record.waiting = record.waiting, None
        if waiting is not None:
            waiting.callback(ChangeReceipt(record.change_id, record.expected_s, record.confirmed, record.unsafe))

    def on_closed(self, effect: effects.ChangeClosed) -> None:
        """A change is over: it is logged and kept."""
        for record in self._records:
            if record.change_id == effect.change_id:
                record.outcome = effect.outcome
                record.actual_s = self.clock.seconds() - record.began_s
                self._log(record)
                if record.member == self._replica.context.me or record.confirmed:
                    # A third party's word without effect is not an absence: the member has given its own.
                    self._remember(record.past())

    def resume(self, records: Sequence[PastAbsence]) -> None:
        """Conclude the absences in which the last process of this node has ended, once the log is there again.

        :param records: what the store has kept, oldest first.
        """
        replica = self._replica
        if replica.journal.table[replica.context.me].standing is not Standing.INACTIVE:
            return  # they were over before, or the cluster has never heard of them
        unsafe = unsafe_now(replica.journal.table)
        for begun in unfinished(records):
            past = concluded(begun, self._wall_s(), replica.context.config.inactivity.margin, unsafe)
            replica.context.learn(past.kind, past.source, past.actual_s, past.outcome)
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
        """The node does nothing more: whoever waits hears it."""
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

"""Invariants 62 and 63: with group commit, a client depends on its own node, and not on the master.

Neither check limits the time that a node takes, so both hold under every fault.
"""

from collections.abc import Sequence
from itertools import count
from math import inf

import attrs

from tests.simulation.bookings.groups import GroupedBookings
from tests.simulation.bookings.history import PAYMENTS, BookingAttempt, BookingRequest
from txvbcast.core.base.context import TICK
from txvbcast.core.base.effects import Effect, Send, SubmissionSlice
from txvbcast.core.base.inputs import Input, Submitted, TimerFired
from txvbcast.errors import Committed
from txvbcast.node.managers.dedup import DEDUP_LIMITS
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entry, Forward, Mode, Propose, Standing


def _is_normal(node: SimNode) -> bool:
    replica = node.driver.replica
    return replica.own.is_normal and node.node_id in replica.journal.dispatched_table.normal


class OwnResults(SimObserver):
    """Invariant 62: a node that was normal throughout an attempt reports the result of its own manager, if it has one.

    The copies return equal results, as invariant 60 demands. But only a node's own is the very same object.

    :ivar checked: the number of results to which the invariant has applied.
    """

    def __init__(self) -> None:
        self.checked = 0
        self._absent_s: dict[int, float] = {}

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if not _is_normal(node):
            self._absent_s[node.node_id] = self.world.clock.seconds()

    def on_result(self, node_id: int, request: BookingRequest, attempt: BookingAttempt) -> None:
        """Check the response to a call of a node."""
        answer, node = attempt.answer, self.world.nodes[node_id]
        if not isinstance(answer, Committed) or attempt.began_s <= self._absent_s.get(node_id, 0.0):
            return
        if len(request.attempts) > 1 and self.world.dedup_limits != DEDUP_LIMITS:
            return  # this node may have dropped the result of an earlier attempt
        for manager in node.managers:
            if isinstance(manager, GroupedBookings) and (own := manager.results.get((answer.seq, answer.result))):
                self.checked += 1
                if own is not answer.result:
                    problem = f"invariant 62: node {node_id} has reported another node's result instead of its own"
                    self.world.violated(Violation(f"{problem}\n{request}"))


@attrs.define(eq=False)
class _Forwarded:
    """A payment that a master has, and that its node has neither answered nor sent again.

    :ivar dispatched: the seq that the node had dispatched when it forwarded the payment.
    :ivar due_s: one heartbeat interval after the node has applied that master's absence, by the node's clock.
    :ivar due: the number of the first submission after the first tick from then on, or None.
    """

    master: int
    mode: Mode
    dispatched: int
    due_s: float = inf
    due: int | None = None


@attrs.define(eq=False)
class _Payments:
    """The payments of one process. Each has the number of its first submission there."""

    numbers: dict[bytes, int] = attrs.field(factory=dict)
    by_ticket: dict[tuple[int, int], bytes] = attrs.field(factory=dict)
    forwarded: dict[bytes, _Forwarded] = attrs.field(factory=dict)


class Pauses(SimObserver):
    """Invariant 63: a normal node's payments wait only briefly for a master whose absence it has applied.

    The wait ends at the first tick that is a heartbeat interval later. Payments have no rivals, and leave their queue
    in order. So by the time the node sends one that was submitted after that tick, it must have answered the earlier
    ones or sent them again.
    """

    def __init__(self) -> None:
        self._payments: dict[int, _Payments] = {}
        self._numbers = count()

    def on_life(self, node: SimNode) -> None:
        self._payments[node.node_id] = _Payments()

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        payments = self._payments[node.node_id]
        if isinstance(event, Submitted) and event.queueing and event.labels[0].rm == PAYMENTS:
            for offset, payload in enumerate(event.items, event.offset):
                payments.by_ticket[event.ticket, offset] = payload
                payments.numbers.setdefault(payload, next(self._numbers))
        elif isinstance(event, TimerFired) and event.key == TICK:
            for each in payments.forwarded.values():
                if each.due is None and node.driver.replica.context.now_s >= each.due_s:
                    each.due = next(self._numbers)
        for effect in effects:
            if isinstance(effect, Send) and isinstance(message := effect.message, Forward):
                self._on_sent(node, message.items, message.mode)
                for payload in message.items if message.queued_ms and message.labels[0].rm == PAYMENTS else ():
                    payments.forwarded[payload] = _Forwarded(effect.to, message.mode, node.driver.view.dispatched)
            elif isinstance(effect, Send) and isinstance(effect.message, Propose):
                self._on_sent(node, effect.message.flight.items, effect.message.flight.mode)
            elif payments.forwarded:
                for answered in _slices_of(effect):
                    payments.forwarded.pop(payments.by_ticket.get((answered.ticket, answered.offset), b""), None)
        if payments.forwarded and not _is_normal(node):
            payments.forwarded.clear()

    def _on_sent(self, node: SimNode, payloads: Sequence[bytes], mode: Mode) -> None:
        payments = self._payments[node.node_id]
        for payload in payloads:
            payments.forwarded.pop(payload, None)
        youngest = max([payments.numbers.get(payload, -1) for payload in payloads])
        for payload, each in payments.forwarded.items() if _is_normal(node) else ():
            if each.due is not None and each.mode is mode and youngest >= each.due:
                raise Violation(
                    f"invariant 63: node {node.node_id} still waits for the absent node {each.master} to answer "
                    f"{payload!r}, although it has sent a later payment"
                )

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        forwarded = self._payments[node.node_id].forwarded
        if entry.flight is not None and not dead:
            for payload in entry.flight.items:
                if payload in forwarded and forwarded[payload].mode is Mode.THREE_PHASE:
                    del forwarded[payload]  # it waits for all normal members
        elif entry.standing is not None and entry.standing.standing is not Standing.NORMAL:
            context = node.driver.replica.context
            for each in forwarded.values():
                if each.master == entry.standing.node_id and each.dispatched < entry.seq:
                    each.due_s = min(each.due_s, context.now_s + context.config.heartbeat.interval_s)


def _slices_of(effect: Effect) -> Sequence[SubmissionSlice]:
    """Return the transactions that an effect answers."""
    one = getattr(effect, "tx_slice", None)
    return getattr(effect, "tx_slices", ()) if one is None else (one,)

"""Records of a run: cheap counters for summaries, and a detailed trace for event lists and diagrams."""

import itertools
import math
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from tests.simulation.reports.formatting import entry_text, message_text
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Effect, Notify, Send, SendDatagram
from txvbcast.core.base.inputs import Input
from txvbcast.sim.base.outcomes import ClientRead, Outcome
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entry, Heartbeat, HeartbeatReply, Message

#: Kinds of event that report a change in a member's status.
STANDINGS: Final = ("node_normal", "node_inactive", "node_catching_up", "node_failed")
#: Maximum number of messages, and of other events, in a trace. The latest ones are kept.
KEPT_MAX = 100_000

_HEARTBEATS = (Heartbeat, HeartbeatReply)


class TraceCounters(SimObserver):
    """An observer that counts the faults, transaction outcomes, member status changes and epochs of a run.

    :ivar faults: the number of injected faults of each kind.
    """

    def __init__(self) -> None:
        self.faults: Counter[str] = Counter()

    def on_fault(self, what: str) -> None:
        """Count a fault under the first word of its description."""
        self.faults[what.split()[0]] += 1

    @property
    def outcomes(self) -> Counter[str]:
        """The number of transactions with each outcome."""
        return Counter(outcome.kind for outcome in self.world.outcomes)

    @property
    def standings(self) -> Counter[str]:
        """The number of times that any node reported a member as normal, inactive, catching up or failed, by event
        kind.
        """
        kinds = (event["kind"] for _, _, event in self.world.events)
        return Counter(str(kind) for kind in kinds if kind in STANDINGS)

    @property
    def epochs(self) -> int:
        """The number of epochs whose master was recognized by at least one node."""
        return len({event["epoch"] for _, _, event in self.world.events if event["kind"] == "master_changed"})


@attrs.define(eq=False)
class TracedMessage:
    """A message recorded in a trace.

    :ivar order: the position in the trace of its delivery or, if it has not arrived, of its sending.
    :ivar received_s: the delivery time, or None if it has not arrived.
    """

    order: int
    sender: int
    to: int
    sent_s: float
    message: Message
    by_link: bool
    received_s: float | None = None


@attrs.frozen
class TraceEvent:
    """An event on a node or, if ``node_id`` is 0, in the cluster as a whole.

    :ivar kind: fault, cut, life, death, frozen, thawed, applied, submitted, answered, read, or the kind of a
        :class:`~txvbcast.core.base.effects.Notify`.
    :ivar about: the ID of the node that a notification concerns, or 0.
    :ivar label: a short label, such as the applied seq or a client's outcome.
    """

    order: int
    at_s: float
    node_id: int
    kind: str
    text: str
    about: int = 0
    label: str = ""


@attrs.frozen
class Phase:
    """A node's state from ``at_s`` until the state next changes.

    :ivar incarnation: the node's incarnation, or 0 while it is down.
    :ivar own: its absence state, such as ``normal``, ``leaving`` or ``inactive``.
    :ivar role: its election role, such as ``follower`` or ``master``.
    :ivar epoch: its log epoch.
    """

    at_s: float
    incarnation: int
    frozen: bool
    own: str
    role: str
    epoch: int


class Trace(SimObserver):
    """An observer that records a run from ``from_s`` to ``to_s``. If there are too many events, it keeps the latest.

    :param heartbeats: whether to record heartbeats.
    :ivar traced_messages: the messages, in the order in which they were sent.
    :ivar trace_events: all other events, in order.
    :ivar phases: the successive states of each node.
    :ivar cuts: each change of the network partitions, as its time and the (sender, receiver) pairs that are cut.
    """

    def __init__(self, from_s: float = 0.0, to_s: float = math.inf, heartbeats: bool = False) -> None:
        self.from_s = from_s
        self.to_s = to_s
        self.heartbeats = heartbeats
        self.traced_messages: deque[TracedMessage] = deque()
        self.trace_events: deque[TraceEvent] = deque(maxlen=KEPT_MAX)
        self.phases: dict[int, deque[Phase]] = {}
        self.cuts: deque[tuple[float, frozenset[tuple[int, int]]]] = deque([(0.0, frozenset())], maxlen=KEPT_MAX)
        self._in_progress: dict[tuple[int, int, float, bool, Message], list[TracedMessage]] = {}
        self._order = itertools.count()

    def lines(self, count: int) -> list[str]:
        """Format the last ``count`` events as lines with time, node and description, omitting heartbeats."""
        traced_messages = (each for each in self.traced_messages if not isinstance(each.message, _HEARTBEATS))
        events: list[TraceEvent | TracedMessage] = [*self.trace_events, *traced_messages]
        events.sort(key=lambda event: event.order)
        return [self._line(event) for event in events[max(0, len(events) - count) :]]

    def _line(self, event: TraceEvent | TracedMessage) -> str:
        if isinstance(event, TraceEvent):
            at_s, node_id, text = event.at_s, event.node_id, event.text
        elif event.received_s is not None:
            at_s, node_id, text = event.received_s, event.to, f"<- {event.sender} {message_text(event.message)}"
        else:
            fate = "lost" if self.lost(event) else "has not arrived"
            text = f"-> {event.to} ({fate}) {message_text(event.message)}"
            at_s, node_id = event.sent_s, event.sender
        return f"{at_s:12.6f}  {node_id or '-'}  {text}"

    # --- hooks --------------------------------------------------------------------------

    def on_life(self, node: SimNode) -> None:
        self._record(node.node_id, "life", f"starts incarnation {node.incarnation}")

    def on_freeze(self, node: SimNode) -> None:
        self._record(node.node_id, "frozen", "is frozen")
        self._update_phase(node)

    def on_thaw(self, node: SimNode) -> None:
        self._record(node.node_id, "thawed", "resumes")
        self._update_phase(node)

    def on_death(self, node: SimNode) -> None:
        self._record(node.node_id, "death", "is killed")
        self._update_phase(node)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        """Record the node's state, and the messages and notifications that the step produced."""
        self._update_phase(node)
        self._update_cuts()
        for effect in effects:
            if isinstance(effect, (Send, SendDatagram)):
                self._send(node.node_id, effect.to, effect.message, isinstance(effect, Send))
            elif isinstance(effect, Notify):
                self._record_notification(node.node_id, effect)

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        """Record the delivery of a message or of a duplicate."""
        if not self._wanted(message):
            return
        waiting = self._in_progress.get((sender, to, sent_s, by_link, message))
        if waiting:
            traced = waiting.pop(0)  # even if the traced time range has ended
        elif self._open:
            traced = self._keep(sender, to, sent_s, message, by_link)
        else:
            return
        traced.received_s = self.world.clock.seconds()
        traced.order = next(self._order)

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        text = f"applies {entry_text(entry)}{', which is fenced' if dead else ''}"
        self._record(node.node_id, "applied", text, label=str(entry.seq))

    def on_submitted(self, outcome: Outcome) -> None:
        text = f"a client submits {outcome.payload.decode(errors='replace')} ({outcome.mode.value})"
        self._record(outcome.node_id, "submitted", text)

    def on_answer(self, outcome: Outcome) -> None:
        text = f"the client of {outcome.payload.decode(errors='replace')} receives {outcome.kind}"
        self._record(outcome.node_id, "answered", text, label=outcome.kind)

    def on_read(self, read: ClientRead) -> None:
        found = "fails" if read.failed else f"finds {read.value!r} at {read.seq}"
        self._record(
            read.node_id, "read", f"a read of {read.key!r} {found}", label="failed" if read.failed else "served"
        )

    def on_fault(self, what: str) -> None:
        self._record(0, "fault", what)

    def lost(self, traced: TracedMessage) -> bool:
        """Return whether a message can no longer arrive, as far as is known at the end of the run."""
        if traced.received_s is not None:
            return False
        network, way = self.world.network, (traced.sender, traced.to)
        cut = next((cut for since_s, cut in reversed(self.cuts) if since_s <= traced.sent_s), frozenset())
        latest_s = traced.sent_s + network.conditions.delay_max_s + network.slow_s.get(way, 0.0)
        if not traced.by_link:
            latest_s += network.conditions.late_s
        due = max(latest_s, network.clogged.get(way, 0.0)) < self.world.clock.seconds()
        return way in cut or (due and self.world.nodes[traced.to].able)

    # --- recording -------------------------------------------------------------------------

    @property
    def _open(self) -> bool:
        return self.from_s <= self.world.clock.seconds() <= self.to_s

    def _wanted(self, message: Message) -> bool:
        return self.heartbeats or not isinstance(message, _HEARTBEATS)

    def _record(self, node_id: int, kind: str, text: str, about: int = 0, label: str = "") -> None:
        if self._open:
            now_s = self.world.clock.seconds()
            self.trace_events.append(TraceEvent(next(self._order), now_s, node_id, kind, text, about, label))

    def _record_notification(self, node_id: int, notice: Notify) -> None:
        event, reason = notice.event, notice.reason
        about = notice.node_id
        if event["kind"] in STANDINGS:
            subject = "itself" if about == node_id else f"node {about}"
            text = f"sees {subject} {notice.kind.removeprefix('node_')}: {reason}"
        elif event["kind"] == "master_changed":
            text = f"follows node {about}, {reason}"
        elif event["kind"] == "mastership" and "role" in event:
            text = f"is {event['role']}, promised {epochs.text(event['epoch'])}: {reason}"
        elif event["kind"] == "mastership" and "suspect" in event:
            text = f"suspects node {about}: {reason}"
        elif event["kind"] == "own_standing" and "state" in event:
            text = f"becomes {event['state']}: {reason}"
        else:
            text = f"{notice.kind.replace('_', ' ')}: {reason}"
        self._record(node_id, notice.kind, text, about)

    def _send(self, sender: int, to: int, message: Message, by_link: bool) -> None:
        if self._open and self._wanted(message):
            traced = self._keep(sender, to, self.world.clock.seconds(), message, by_link)
            self._in_progress.setdefault(self._key(traced), []).append(traced)

    def _keep(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> TracedMessage:
        traced = TracedMessage(next(self._order), sender, to, sent_s, message, by_link)
        self.traced_messages.append(traced)
        if len(self.traced_messages) > KEPT_MAX:
            self._in_progress.pop(self._key(self.traced_messages.popleft()), None)
        return traced

    @staticmethod
    def _key(traced: TracedMessage) -> tuple[int, int, float, bool, Message]:
        return traced.sender, traced.to, traced.sent_s, traced.by_link, traced.message

    def _update_phase(self, node: SimNode) -> None:
        """Append the node's current state to its timeline, if the state has changed."""
        now_s = self.world.clock.seconds()
        if now_s > self.to_s:
            return
        replica = node.driver.replica
        incarnation = node.incarnation if node.running else 0
        role = replica.mastership.role.value
        phase = Phase(now_s, incarnation, node.frozen, replica.own.state.value, role, replica.journal.log_epoch)
        phases = self.phases.setdefault(node.node_id, deque(maxlen=KEPT_MAX))
        if phases and attrs.evolve(phases[-1], at_s=now_s) == phase:
            return
        if now_s < self.from_s:
            phases.clear()
        phases.append(phase)

    def _update_cuts(self) -> None:
        now_s, cut = self.world.clock.seconds(), self.world.network.cut
        if now_s <= self.to_s and self.cuts[-1][1] != cut:
            if now_s < self.from_s:
                self.cuts.clear()
            self.cuts.append((now_s, frozenset(cut)))
            self._record(0, "cut", cut_text(cut, list(self.world.nodes)))


def cut_text(cut: set[tuple[int, int]], nodes: Sequence[int]) -> str:
    """Describe which nodes cannot reach each other."""
    if not cut:
        return "every node can reach every other"
    sides = list(_sides(cut, nodes))
    across = {(one, other) for one in nodes for other in nodes if not any({one, other} <= side for side in sides)}
    if len(sides) > 1 and across == cut:
        return "partition: " + " | ".join(", ".join(map(str, sorted(side))) for side in sides)
    senders = sorted({sender for sender, _ in cut})
    return "cut: " + "; ".join(
        f"{sender} to {', '.join(str(to) for from_, to in sorted(cut) if from_ == sender)}" for sender in senders
    )


def _sides(cut: set[tuple[int, int]], nodes: Sequence[int]) -> Iterator[set[int]]:
    """Yield the groups of nodes that are connected, directly or indirectly, by two-way links."""
    left = set(nodes)
    while left:
        side, new = set[int](), {min(left)}
        while new:
            side |= new
            new = {other for other in left - side if any(not {(one, other), (other, one)} & cut for one in side)}
        left -= side
        yield side

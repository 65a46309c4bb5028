"""What the parts of a replica share: who it is, its configuration, and where effects are put.

The parts never call each other's machines.  They append effects for the driver and
signals for the replica, which routes them (:mod:`txvbcast.core.replica`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

import attrs

from txvbcast.config import ProtocolConfig
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import Effect, Notify, Send, SendDatagram, SetTimer
from txvbcast.core.inputs import Identity, StoredState
from txvbcast.core.signals import MembersChanged, Signal
from txvbcast.wire.messages import (
    NEW_DISK,
    Claim,
    FlightId,
    Grant,
    MemberLine,
    Message,
    QuorumCheckReply,
    Stored,
)

TICK = "tick"
TURN = "turn"
NEWS = "news"
#: Lengths of past absences of one kind and source that are remembered.
PAST_KEPT = 100
#: Kinds and sources whose past is remembered.
PAIRS_KEPT = 200
#: What majorities are counted from.  Programs of level 1 count it by node, so a new disk says none of it to them.
VOICE = (Claim, Grant, Stored, QuorumCheckReply)


@attrs.define(eq=False)
class ReplicaContext:
    """Shared by all parts of one replica.

    :ivar now_s: the time of the step under way, on the caller's monotonic clock.
    :ivar started: the stored log is there, and this node acts; started_s: since when.
    :ivar loopback: messages to this node itself, delivered before the step ends.
    :ivar me: this node's id; others: those of the other members, rising.
    :ivar members: this node and the others, as the log has them, or as they are configured while it does not say.
    :ivar disk_id, was, incarnation: of this node's disk, as in :class:`~txvbcast.core.inputs.StoredState`, and now.
    :ivar incarnations: all that this process has had.
    :ivar links: who is at the other end of each open link.
    :ivar mute_to: peers whose program would take this node's disk for the one that it has replaced.
    :ivar past_s: how long this node's changes took, by kind and source, oldest first.
    :ivar reached: the rare branches that this replica has been in; for tests to read, and for nobody else.
    """

    config: ProtocolConfig
    stored: StoredState
    now_s: float = 0.0
    started: bool = False
    started_s: float = 0.0
    _unix_offset_us: int | None = None
    links: dict[int, Identity] = attrs.field(factory=dict)
    mute_to: set[int] = attrs.field(factory=set)
    out: list[Effect] = attrs.field(factory=list)
    signals: deque[Signal] = attrs.field(factory=deque)
    loopback: deque[Message] = attrs.field(factory=deque)
    turn_armed: bool = False
    reached: set[CoverageProbe] = attrs.field(factory=set)
    past_s: dict[tuple[str, str], deque[float]] = attrs.field(init=False)
    me: int = attrs.field(init=False)
    members: tuple[MemberLine, ...] = attrs.field(init=False)
    others: tuple[int, ...] = attrs.field(init=False)
    disk_id: str = attrs.field(init=False)
    was: str = attrs.field(init=False)
    incarnation: int = attrs.field(init=False)
    incarnations: set[int] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.me = self.config.node_id
        configured = sorted(self.config.members, key=lambda member: member.id)
        self.members = tuple(MemberLine(member.id, member.name, str(member.peer)) for member in configured)
        self.others = tuple(member.id for member in configured if member.id != self.me)
        self.disk_id, self.was = self.stored.disk_id, self.stored.was
        self.incarnation = self.stored.incarnation
        self.incarnations = {self.incarnation}
        self.past_s = {}
        for past in self.stored.absences:
            if past.member == self.me:
                self.learn(past.kind, past.source, past.actual_s, past.outcome)

    def set_wall_clock(self, unix_s: float) -> None:
        """Note the present wall-clock time; 0 means that it is unknown."""
        if unix_s:
            self._unix_offset_us = round(1e6 * (unix_s - self.now_s))

    @property
    def unix_us(self) -> int:
        """The wall-clock time in microseconds, or 0 if it is unknown.  It only chooses the size of a revision jump."""
        return 0 if self._unix_offset_us is None else max(0, round(1e6 * self.now_s) + self._unix_offset_us)

    def is_member(self, node_id: int) -> bool:
        """Whether that node belongs to the cluster."""
        return any(member.id == node_id for member in self.members)

    def know(self, members: tuple[MemberLine, ...]) -> None:
        """The log says who the members are."""
        if members != self.members:
            self.members = members
            self.others = tuple(member.id for member in members if member.id != self.me)
            self.signal(MembersChanged())

    def learn(self, kind: str, source: str, actual_s: float, outcome: str) -> None:
        """Remember how long a change took, or at least took; one that did not happen teaches nothing."""
        if outcome not in ("done", "overdue"):
            return
        lengths_s = self.past_s.pop((kind, source), deque(maxlen=PAST_KEPT))
        lengths_s.append(actual_s)
        self.past_s[kind, source] = lengths_s
        if len(self.past_s) > PAIRS_KEPT:
            del self.past_s[next(iter(self.past_s))]  # the one that has not been heard of for longest

    def answer_within_s(self, timeout_s: float) -> float:
        """How soon whoever is asked has to answer, for the answer to be here before ``timeout_s`` is over."""
        return max(timeout_s - self.config.heartbeat.interval_s, timeout_s / 2)

    def is_own(self, flight: FlightId) -> bool:
        """Whether this process has proposed it."""
        return flight.origin == self.me and flight.incarnation in self.incarnations

    def listen_to(self, peer: int, identity: Identity) -> None:
        """A link was opened."""
        self.links[peer] = identity
        self.heed_levels()

    def heed_levels(self) -> None:
        """Find out anew to whom this node's disk may not speak."""
        is_new = self.disk_id.startswith(NEW_DISK)
        self.mute_to = {peer for peer, identity in self.links.items() if is_new and identity.level < 2}

    def send(self, to: int, message: Message) -> None:
        """To a peer over its link, or to this node itself."""
        if to == self.me:
            self.loopback.append(message)
        elif not self.mute_to or to not in self.mute_to or not isinstance(message, VOICE):
            self.out.append(Send(to, message))

    def send_others(self, message: Message) -> None:
        """To every other member."""
        for to in self.others:
            self.send(to, message)

    def send_all(self, message: Message) -> None:
        """To every member, this one too."""
        self.send_others(message)
        self.loopback.append(message)

    def send_datagrams(self, message: Message) -> None:
        """To every other member, at once and without a link."""
        for to in self.others:
            self.out.append(SendDatagram(to, message))

    def take_effects(self) -> list[Effect]:
        """All of this step."""
        effects, self.out = self.out, []
        return effects

    def signal(self, signal: Signal) -> None:
        """Tell the other parts, when this part is done."""
        self.signals.append(signal)

    def reach(self, mark: CoverageProbe) -> None:
        """Say that a rare branch was taken; it changes nothing."""
        self.reached.add(mark)

    def notify(self, kind: str, node_id: int, reason: str, facts: Mapping[str, object] | None = None) -> None:
        """Tell operators and applications."""
        self.out.append(Notify(kind, node_id, reason, facts or {}))

    def need_turn(self) -> None:
        """Ask for a TURN timer: what is gathered now is sent when the present turn is over."""
        if not self.turn_armed:
            self.turn_armed = True
            self.out.append(SetTimer(TURN, 0.0))

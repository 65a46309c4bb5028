"""Flights: as their coordinator sees them, and as a participant does.

Sections 3 and 7 of the protocol.  One machine per flight, never one per transaction.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Any, Protocol

import attrs
from automat import TypeMachine, TypeMachineBuilder

from txvbcast.core import slices
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import (
    ForgetResults,
    Prepare,
    Release,
    ReplyAborted,
    ReplyCommitted,
    ReplyUnknown,
    SubmissionSlice,
)
from txvbcast.core.journal import flight_bytes
from txvbcast.core.slices import Unanswered
from txvbcast.wire.messages import Decide, Flight, FlightId, Propose, Refusal, Vote, Withdraw

# --- coordinator -------------------------------------------------------------------------


class CoordinatorInputs(Protocol):
    """What can happen to a flight that this node proposed."""

    def voted(self, peer: int, refused: tuple[Refusal, ...]) -> None:
        """A member has voted."""

    def excused(self, peer: int) -> None:
        """A member is not waited for any more: it is inactive or failed."""

    def expired(self, reason: str) -> None:
        """The clients want to hear something now."""

    def sent_again(self, to: int) -> None:
        """``to`` may have missed what was sent: a new link, or a new master."""

    def applied(self, seq: int) -> None:
        """This node has applied it, and its clients wait for nothing more."""

    def applied_here(self, seq: int) -> None:
        """This node has applied it; its clients hear when every normal member holds it."""

    def everywhere(self) -> None:
        """Every normal member holds it."""

    def died(self) -> None:
        """The log shows that it will never take effect."""

    def passed_over(self, reason: str) -> None:
        """It is in a state that this node goes on from, and was not performed here."""

    def _settled(self) -> None:
        """Every vote that is waited for is there, and something was accepted."""

    def _refused(self) -> None:
        """Nothing is left of it."""


@attrs.define(eq=False)
class CoordinatorCore:
    """A flight that this node coordinates.

    :ivar unanswered: the shares of the clients that still wait, each with its first place in the flight, rising.
    :ivar timeout_s: what these clients asked for; deadline_s: when the first of them wants to hear something.
    :ivar proposed_s: when it was sent.
    :ivar told_all: it was sent to every member, and not only to this node to be ordered.
    :ivar waiting: members whose vote is needed and not there.
    :ivar master: where DECIDE goes; set by whoever sends the inputs.
    :ivar done: nothing more will happen.
    """

    context: ReplicaContext
    flight: Flight
    unanswered: Unanswered
    timeout_s: float
    deadline_s: float
    proposed_s: float
    master: int = 0
    waiting: set[int] = attrs.field(factory=set)
    refusals: dict[int, tuple[int, str]] = attrs.field(factory=dict)
    phase: str = "decided"
    seq: int = 0
    told_all: bool = False
    reported: bool = False
    returned: bool = False

    @property
    def accepted(self) -> tuple[int, ...] | None:
        """The places that every member accepts; None when that is all of them."""
        if not self.refusals:
            return None
        return tuple(index for index in range(len(self.flight.items)) if index not in self.refusals)

    @property
    def done(self) -> bool:
        """Whether the flight needs no more attention."""
        return self.phase == "done"

    def propose(self) -> None:
        """Send it to every member; what nobody votes on, and this node orders itself, travels in the order."""
        if self.flight.mode.voted or self.master != self.context.me:
            self.told_all = True
            self.context.send_all(Propose(self.flight))
        else:
            self.context.send(self.master, Propose(self.flight))

    def send_decision(self) -> None:
        """Ask the master to order it; in mode broadcast the proposal says so itself."""
        if self.flight.mode.voted and self.master:
            self.context.send(self.master, Decide(self.flight.id, self.accepted))

    @property
    def waiting_clients(self) -> int:
        """How many transactions are not answered yet."""
        return slices.count(self.unanswered)

    def take_shares(self) -> tuple[SubmissionSlice, ...]:
        """All that is not answered; it counts as answered from now on."""
        taken = tuple([share for _, share in self.unanswered])
        self.unanswered = []
        return taken

    def reply_committed(self) -> None:
        """The waiting clients hear the result."""
        if self.unanswered:
            # What was refused is neither in the entry nor among these shares.
            refused = sorted(self.refusals)
            indices = tuple([first - bisect_left(refused, first) for first, _ in self.unanswered])
            self.context.out.append(ReplyCommitted(self.take_shares(), indices, self.flight.id, self.seq))
        else:
            self.context.reach(CoverageProbe.COMMITTED_FOR_NOBODY)
            self.context.out.append(ForgetResults(self.flight.id))


def _coordinator_machine() -> tuple[TypeMachine[CoordinatorInputs, CoordinatorCore], Any]:
    """The machine, and the state in which a flight begins on which nobody votes."""
    builder = TypeMachineBuilder(CoordinatorInputs, CoordinatorCore)
    voting = builder.state("voting")
    decided = builder.state("decided")
    applied = builder.state("applied")
    done = builder.state("done")

    decided.upon(CoordinatorInputs.voted).loop().returns(None)
    decided.upon(CoordinatorInputs.excused).loop().returns(None)
    decided.upon(CoordinatorInputs.everywhere).loop().returns(None)
    applied.upon(CoordinatorInputs.voted).loop().returns(None)
    applied.upon(CoordinatorInputs.excused).loop().returns(None)
    applied.upon(CoordinatorInputs.sent_again).loop().returns(None)
    voting.upon(CoordinatorInputs.everywhere).loop().returns(None)

    @voting.upon(CoordinatorInputs.voted).loop()
    def on_vote(inputs: CoordinatorInputs, core: CoordinatorCore, peer: int, refused: tuple[Refusal, ...]) -> None:
        if peer not in core.waiting:
            core.context.reach(CoverageProbe.VOTE_NOT_WAITED_FOR)  # but a refusal that is in time is heeded
        core.waiting.discard(peer)
        for refusal in refused:
            if refusal.index < len(core.flight.items):
                core.refusals.setdefault(refusal.index, (peer, refusal.reason))
        _settle(inputs, core)

    @voting.upon(CoordinatorInputs.excused).loop()
    def on_excused(inputs: CoordinatorInputs, core: CoordinatorCore, peer: int) -> None:
        if peer in core.waiting:
            core.context.reach(CoverageProbe.VOTE_EXCUSED)
            core.waiting.discard(peer)
            _settle(inputs, core)

    @voting.upon(CoordinatorInputs._settled).to(decided)
    def on_settled(inputs: CoordinatorInputs, core: CoordinatorCore) -> None:
        core.phase = "decided"
        if core.refusals:
            core.context.reach(CoverageProbe.FLIGHT_REFUSED_IN_PART)
        _tell_refused(core)
        core.send_decision()

    @voting.upon(CoordinatorInputs._refused).to(done)
    def on_all_refused(inputs: CoordinatorInputs, core: CoordinatorCore) -> None:
        core.phase = "done"
        if core.waiting:
            core.context.reach(CoverageProbe.FLIGHT_REFUSED_BEFORE_LAST_VOTE)
        _tell_refused(core)
        core.context.send_all(Withdraw(core.flight.id, 0))

    @voting.upon(CoordinatorInputs.expired).to(done)
    def on_expired_while_voting(inputs: CoordinatorInputs, core: CoordinatorCore, reason: str) -> None:
        core.phase = "done"
        core.context.reach(CoverageProbe.EXPIRED_WHILE_VOTING)
        core.context.out.append(ReplyAborted(core.take_shares(), reason, tuple(sorted(core.waiting))))
        core.context.send_all(Withdraw(core.flight.id, 0))

    @decided.upon(CoordinatorInputs.expired).loop()
    @applied.upon(CoordinatorInputs.expired).loop()
    def on_expired(inputs: CoordinatorInputs, core: CoordinatorCore, reason: str) -> None:
        if core.unanswered:
            decided = core.phase == "decided"
            core.context.reach(
                CoverageProbe.EXPIRED_AFTER_DECISION if decided else CoverageProbe.EXPIRED_IN_THIRD_PHASE
            )
            core.context.out.append(ReplyUnknown(core.take_shares(), reason))

    @decided.upon(CoordinatorInputs.passed_over).to(done)
    def on_passed_over(inputs: CoordinatorInputs, core: CoordinatorCore, reason: str) -> None:
        core.phase = "done"
        core.context.out.append(ReplyUnknown(core.take_shares(), reason))

    @voting.upon(CoordinatorInputs.sent_again).loop()
    @decided.upon(CoordinatorInputs.sent_again).loop()
    def on_sent_again(inputs: CoordinatorInputs, core: CoordinatorCore, to: int) -> None:
        if core.told_all:
            core.context.send(to, Propose(core.flight))
        else:
            if core.master != core.context.me:
                core.context.reach(CoverageProbe.PROPOSED_INSTEAD_OF_ORDERED)
            core.propose()
        if core.phase == "voting":
            core.context.reach(CoverageProbe.PROPOSED_AGAIN_WHILE_VOTING)
        if core.phase == "decided" and to == core.master:
            core.context.reach(CoverageProbe.DECIDED_FLIGHT_SENT_AGAIN)
            core.send_decision()

    @decided.upon(CoordinatorInputs.applied).to(done)
    def on_applied(inputs: CoordinatorInputs, core: CoordinatorCore, seq: int) -> None:
        core.phase, core.seq = "done", seq
        core.reply_committed()

    @decided.upon(CoordinatorInputs.applied_here).to(applied)
    def on_applied_here(inputs: CoordinatorInputs, core: CoordinatorCore, seq: int) -> None:
        core.phase, core.seq = "applied", seq

    @applied.upon(CoordinatorInputs.everywhere).to(done)
    def on_everywhere(inputs: CoordinatorInputs, core: CoordinatorCore) -> None:
        core.phase = "done"
        core.reply_committed()

    @voting.upon(CoordinatorInputs.died).to(done)
    @decided.upon(CoordinatorInputs.died).to(done)
    def on_died(inputs: CoordinatorInputs, core: CoordinatorCore) -> None:
        core.context.reach(
            CoverageProbe.FLIGHT_DIES_UNDECIDED if core.phase == "voting" else CoverageProbe.FLIGHT_DIES_DECIDED
        )
        core.phase, core.returned = "done", True
        _tell_refused(core)

    return builder.build(), decided


def _settle(inputs: CoordinatorInputs, core: CoordinatorCore) -> None:
    if len(core.refusals) == len(core.flight.items):
        inputs._refused()
    elif not core.waiting:
        inputs._settled()


def _tell_refused(core: CoordinatorCore) -> None:
    for index, (peer, reason) in sorted(core.refusals.items()):
        for _, share in slices.take(core.unanswered, index, index + 1):
            core.context.out.append(ReplyAborted((share,), reason, (peer,)))


CoordinatorMachine, _DECIDED = _coordinator_machine()


@attrs.define(eq=False)
class CoordinatedFlight:
    """A flight that this node proposed: the machine and what it keeps."""

    core: CoordinatorCore
    machine: CoordinatorInputs

    @classmethod
    def propose(cls, core: CoordinatorCore, waited: frozenset[int]) -> CoordinatedFlight:
        """Send it to every member; the votes of ``waited`` are needed, and without any it is decided."""
        core.propose()
        if waited:
            core.phase, core.waiting = "voting", set(waited)
            return cls(core, CoordinatorMachine(core))
        core.send_decision()
        return cls(core, CoordinatorMachine(core, _DECIDED))


# --- participant -------------------------------------------------------------------------


class ParticipantInputs(Protocol):
    """What can happen to a flight of a voted mode on a node that is asked for its vote."""

    def asked(self) -> None:
        """The proposal is here, or here again."""

    def prepared(self, refused: tuple[Refusal, ...]) -> None:
        """The resource managers have answered."""

    def applied(self) -> None:
        """The log has decided: it is performed, and what was not accepted is released with it."""

    def released(self, reason: str) -> None:
        """It will never be performed: withdrawn, or its coordinator was away."""


@attrs.define(eq=False)
class ParticipantCore:
    """:ivar since_s: when the resource managers were asked; phase: for the other parts and for people."""

    context: ReplicaContext
    flight: Flight
    since_s: float = 0.0
    phase: str = "held"
    refused: tuple[Refusal, ...] = ()


def _participant_machine() -> TypeMachine[ParticipantInputs, ParticipantCore]:
    builder = TypeMachineBuilder(ParticipantInputs, ParticipantCore)
    held = builder.state("held")
    preparing = builder.state("preparing")
    voted = builder.state("voted")
    over = builder.state("over")

    preparing.upon(ParticipantInputs.asked).loop().returns(None)
    over.upon(ParticipantInputs.prepared).loop().returns(None)

    @held.upon(ParticipantInputs.asked).to(preparing)
    def on_asked(inputs: ParticipantInputs, core: ParticipantCore) -> None:
        core.phase, core.since_s = "preparing", core.context.now_s
        core.context.out.append(Prepare(core.flight))

    @preparing.upon(ParticipantInputs.prepared).to(voted)
    def on_prepared(inputs: ParticipantInputs, core: ParticipantCore, refused: tuple[Refusal, ...]) -> None:
        core.phase, core.refused = "voted", refused
        core.context.send(core.flight.id.origin, Vote(core.flight.id, refused))

    @voted.upon(ParticipantInputs.asked).loop()
    def on_asked_again(inputs: ParticipantInputs, core: ParticipantCore) -> None:
        core.context.send(core.flight.id.origin, Vote(core.flight.id, core.refused))

    @held.upon(ParticipantInputs.applied).to(over)
    @preparing.upon(ParticipantInputs.applied).to(over)
    @voted.upon(ParticipantInputs.applied).to(over)
    def on_applied(inputs: ParticipantInputs, core: ParticipantCore) -> None:
        if core.phase == "preparing":
            core.context.reach(CoverageProbe.APPLIED_WHILE_PREPARING)
        elif core.refused:
            core.context.reach(CoverageProbe.APPLIED_AFTER_OWN_REFUSAL)
        core.phase = "over"

    @held.upon(ParticipantInputs.released).to(over)
    def on_released_unasked(inputs: ParticipantInputs, core: ParticipantCore, reason: str) -> None:
        core.phase = "over"

    @preparing.upon(ParticipantInputs.released).to(over)
    @voted.upon(ParticipantInputs.released).to(over)
    def on_released(inputs: ParticipantInputs, core: ParticipantCore, reason: str) -> None:
        if core.phase == "preparing":
            core.context.reach(CoverageProbe.RELEASED_WHILE_PREPARING)
        core.phase = "over"
        core.context.out.append(Release(core.flight.id, reason))

    return builder.build()


ParticipantMachine = _participant_machine()


@attrs.define(eq=False)
class HeldFlight:
    """A proposal that this node holds: the machine and what it keeps; on one of mode broadcast nobody votes.

    :ivar payload_bytes: of its transactions, without their labels.
    """

    core: ParticipantCore
    machine: ParticipantInputs | None
    payload_bytes: int

    @classmethod
    def make(cls, context: ReplicaContext, flight: Flight) -> HeldFlight:
        """A proposal that has just come in."""
        core = ParticipantCore(context, flight)
        return cls(core, ParticipantMachine(core) if flight.mode.voted else None, flight_bytes(flight))

    @property
    def id(self) -> FlightId:
        """Its name."""
        return self.core.flight.id

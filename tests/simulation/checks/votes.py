"""Invariants 8 and 10, on transactions that members vote on.

A 2pc or 3pc transaction is in the log only if every required member accepted it. A client receives the result of a 3pc
transaction only after all normal members have stored it.
"""

from collections.abc import Mapping
from typing import Final

import attrs

from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Apply, Notify, Persist, Prepare, Release, ReplyCommitted, ReplyForwarded, Send
from txvbcast.core.base.inputs import Prepared, Received
from txvbcast.core.base.journal import members_of
from txvbcast.core.base.states import CoordinatorPhase
from txvbcast.node.managers.resource_managers import flight_name
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import between, count_upto
from txvbcast.wire.messages import Decide, Entry, Flight, FlightId, Mode, Propose, Refusal, Standing, Vote

_ABSENT: Final = ("node_inactive", "node_catching_up", "node_failed", "member_added", "member_removed")


@attrs.define
class ObservedBallot:
    """The votes observed for a flight (a batch of transactions) in 2pc or 3pc mode.

    :ivar needed: the members that the coordinator has considered normal ever since it proposed the flight, and the
        coordinator itself, unless it stands in beside a normal full member.
    :ivar step: the simulation step in which the flight was proposed.
    :ivar refused: for each member that voted in time, the offsets of the transactions that it rejected.
    :ivar voted: the members whose vote has reached the coordinator at any time.
    """

    needed: set[int]
    step: int
    refused: dict[int, frozenset[int]] = attrs.field(factory=dict)
    voted: set[int] = attrs.field(factory=set)


def _offsets(refused: tuple[Refusal, ...]) -> frozenset[int]:
    return frozenset(refusal.index for refusal in refused)


class Votes(Check):
    """A check that independently recounts the members' votes on each 2pc or 3pc transaction."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._ballots: dict[FlightId, ObservedBallot] = {}

    def input_handlers(self) -> Mapping[type, StepHandler]:
        """Record incoming votes on transactions. The coordinating node's own vote arrives as a ``Prepared`` event."""
        return {Vote: self._on_vote, Prepared: self._on_prepared}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {
            Propose: self._on_propose,
            Prepare: self._on_prepare,
            Vote: self._on_vote_sent,
            Decide: self._on_decide,
            Release: self._on_release,
            Notify: self._on_notify,
            Persist: self._on_persist,
            Apply: self._on_apply,
        }

    def _on_propose(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, Propose)
        flight = effect.message.flight
        if flight.mode.voted and flight.id not in self._ballots:
            peers, context = node.driver.replica.peers, node.driver.replica.context
            members = [context.me, *context.others]
            normal = {peer for peer in members if peers[peer].core.standing is Standing.NORMAL}
            table = node.driver.replica.journal.dispatched_table
            cohort = table.normal if 0 < table.cohort_since <= flight.seen else frozenset()
            own = {context.me} if context.me in cohort or not table.can_lead(cohort) else set()
            self._ballots[flight.id] = ObservedBallot(normal - {context.me} | own, self.facts.step)

    def _on_decide(self, node: SimNode, effect: Send) -> None:
        """Check each copy of a decision, because the master may receive any one of them first."""
        decide = effect.message
        assert isinstance(decide, Decide)
        ballot = self._ballots.get(decide.flight)
        for member, refused in sorted(ballot.refused.items()) if ballot else ():
            if refused if decide.accepted is None else refused.intersection(decide.accepted):
                raise Violation(
                    f"invariant 8: node {node.node_id} asks the master to append a transaction of batch "
                    f"{decide.flight} that node {member} has rejected"
                )

    def _on_vote(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, Vote)
        self._voted(node, event.message.flight, event.peer, _offsets(event.message.refused))

    def _on_prepare(self, node: SimNode, effect: Prepare) -> None:
        node.vetoes.pop(flight_name(effect.flight.id), None)  # the managers are asked afresh
        node.answers.pop(effect.flight.id, None)

    def _on_prepared(self, node: SimNode, event: Prepared) -> None:
        """Record the managers' answer. The recorder's part of it is taken from the recorder itself."""
        refused = _offsets(event.refused).union(node.vetoes.pop(flight_name(event.flight), ()))
        node.answers[event.flight] = refused
        if event.flight.origin == node.node_id:
            self._voted(node, event.flight, node.node_id, refused)

    def _on_vote_sent(self, node: SimNode, effect: Send) -> None:
        vote = effect.message
        assert isinstance(vote, Vote)
        sent, answer = _offsets(vote.refused), node.answers.get(vote.flight)
        if sent != answer:
            managers = "have not answered" if answer is None else f"have rejected {sorted(answer)}"
            raise Violation(
                f"invariant 8: the vote of node {node.node_id} on batch {vote.flight} rejects the offsets "
                f"{sorted(sent)}, but its resource managers {managers}"
            )

    def _on_release(self, node: SimNode, release: Release) -> None:
        """Require a new vote of a coordinator that has discarded its own vote, and still holds the flight."""
        is_held = release.flight in node.driver.replica.participant.held
        if is_held and release.flight.origin == node.node_id and release.flight in self._ballots:
            self._ballots[release.flight].refused.pop(node.node_id, None)

    def _voted(self, node: SimNode, flight: FlightId, peer: int, refused: frozenset[int]) -> None:
        ballot = self._ballots.get(flight)
        if ballot is None:
            return
        ballot.voted.add(peer)
        # A vote that was not required may arrive too late to count. It was in time if the flight is still voting.
        known = node.driver.replica.coordinator.in_progress.get(flight.number)
        voting = known is not None and known.core.flight.id == flight and known.core.phase is CoordinatorPhase.VOTING
        if voting or (peer in ballot.needed and peer not in ballot.refused):
            ballot.refused[peer] = refused

    def _on_notify(self, node: SimNode, notify: Notify) -> None:
        """Stop requiring a member's vote if the member is absent, or returned after the transaction was proposed."""
        for flight, ballot in self._ballots.items():
            is_late = notify.event["kind"] == "node_normal" and ballot.step == self.facts.step
            if (
                flight.origin == node.node_id
                and (notify.event["kind"] in _ABSENT or is_late)
                and notify.node_id != node.node_id
            ):
                ballot.needed.discard(notify.node_id)

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        if (
            persist.promised_epoch is None
            and epochs.master_of(self.facts.views[node.node_id].log_epoch) == node.node_id
        ):
            for entry in persist.entries:
                if entry.flight is not None and entry.flight.mode.voted:
                    self._check_accepted(node, entry, entry.flight)

    def _on_apply(self, node: SimNode, apply: Apply) -> None:
        if apply.entry.flight is not None:
            self._ballots.pop(apply.entry.flight.id, None)
            node.answers.pop(apply.entry.flight.id, None)

    def _check_accepted(self, node: SimNode, entry: Entry, flight: Flight) -> None:
        ballot = self._ballots.get(flight.id)
        if ballot is None:
            return  # already applied: this master does not yet know that it was replaced
        silent = ballot.needed - ballot.refused.keys()
        if (
            node.driver.replica.journal.dispatched_table.cohort_since
        ):  # the log, and not the coordinator, names the voters
            members = self.facts.views[node.node_id].members
            silent |= set(filter(members.normal, members.standings)) - ballot.voted
        if silent:
            raise Violation(
                f"invariant 8: transaction batch {flight.id} was appended at seq {entry.seq} before nodes "
                f"{sorted(silent)} had voted on it"
            )
        offsets = set(range(len(flight.items)) if flight.indices is None else flight.indices)
        for member in sorted(ballot.refused):
            if offsets & ballot.refused[member]:
                raise Violation(
                    f"invariant 8: transaction batch {flight.id} was appended at seq {entry.seq}, although node "
                    f"{member} rejected it"
                )


class Everywhere(Check):
    """A check that every normal member has stored a 3pc transaction before its client gets the response."""

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {ReplyCommitted: self._on_reply, ReplyForwarded: self._on_forwarded}

    def _on_forwarded(self, node: SimNode, reply: ReplyForwarded) -> None:
        """Check a result that a node has taken from its own log. The master's results were checked there."""
        traits = reply.tx_slice.traits
        if traits is not None and traits.mode is Mode.THREE_PHASE and reply.request is None:
            self._on_reply(node, reply)

    def _on_reply(self, node: SimNode, reply: ReplyCommitted | ReplyForwarded) -> None:
        entry = self.facts.log[count_upto(self.facts.log, reply.seq) - 1]
        if entry.flight is None or entry.flight.mode is not Mode.THREE_PHASE:
            return
        facts = self.facts
        # A member that has returned since then may not have been waited for.
        changed = {node_id for later in between(facts.log, reply.seq) for node_id in members_of(later)}
        stored_by = {node_id for node_id, _ in facts.disks_with(entry, 0)}
        lacking = {node_id for node_id in facts.members.standings if node_id not in changed | stored_by}
        present = (other.node_id for other in facts.world.alive if other.driver.replica.own.is_present)
        lacking.update(node_id for node_id in present if not facts.holds(node_id, entry))
        for node_id in sorted(filter(facts.members.normal, lacking)):
            raise Violation(
                f"invariant 10: node {node.node_id} reported a 3pc transaction as committed before node {node_id} had "
                f"stored it: {entry}"
            )

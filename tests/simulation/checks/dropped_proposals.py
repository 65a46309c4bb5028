"""The limit of invariant 15: a lagging member drops a proposal at its limits, and then never votes on it."""

from collections.abc import Sequence

from tests.simulation.checks.verdict import Exemption
from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input, Received
from txvbcast.errors import Aborted
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Propose


class DroppedProposals(SimObserver):
    """An observer that records which coordinators have lost a vote because a member had no space for the proposal."""

    def __init__(self, world: Cluster) -> None:
        self.world = world
        self._dropped_by: dict[int, set[int]] = {}  # the members, by coordinator

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if isinstance(event, Received) and isinstance(event.message, Propose):
            flight, participant = event.message.flight, node.driver.replica.participant
            journal = participant.journal
            is_at_limits = journal.tail < flight.seen and participant.is_full and not journal.may_grow
            if is_at_limits and flight.mode.voted and flight.id not in participant.held:
                self._dropped_by.setdefault(flight.id.origin, set()).add(node.node_id)

    def repeat_if_excused(self, outcome: Outcome) -> Outcome:
        """Return the outcome that must be a commit: this one, or a new attempt's if the limit explains its abort.

        An abort that names no member is also excused, because its transaction may have waited for the flight.
        """
        answer, members = outcome.answer, self._dropped_by.get(outcome.node_id)
        if not (members and outcome.mode.voted and type(answer) is Aborted and members.issuperset(answer.who)):
            return outcome
        self.world.exemptions[Exemption.DROPPED_PROPOSAL.value] += 1
        return self.world.submit(outcome.node_id, outcome.payload + b" again", outcome.mode)

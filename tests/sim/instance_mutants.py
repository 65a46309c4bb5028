"""The mutants of external managers' default votes. Importing this module registers them with those of ``mutants.py``.

``test_instance_votes`` has those of the rules that only prevent delays.
"""

from collections.abc import Iterator

from tests.sim.mutants import bookings, mutant, replaced
from tests.simulation.bookings.options import Hosting
from txvbcast.builtin.external import votes
from txvbcast.builtin.external.registration import PendingVote
from txvbcast.core.transactions import flight_machines
from txvbcast.core.transactions.flight_machines import CoordinatorCore
from txvbcast.wire.messages import Instances

PROFILE = "few instances that come and go"
RIVALS = "instances that leave during rivals' default votes"

#: The fault profiles of these mutants, by name. CI must find all of them.
INSTANCE_PROFILES = {
    PROFILE: bookings("one_announces", external_payments=True, payment_rate=8.0),
    RIVALS: bookings("instances_left", hosting=Hosting.EXTERNAL, default_votes=True),
}


@mutant(50, profile=RIVALS)
def node_abstains_beside_its_confirmation() -> Iterator[None]:
    """A node whose instance has left abstains, although a transaction that it has confirmed is undecided."""
    check_complete = votes.ExternalVotes._check_complete

    def forgetful(self: votes.ExternalVotes, vote: PendingVote) -> None:
        self._confirmed.clear()
        check_complete(self, vote)

    with replaced(votes.ExternalVotes, "_check_complete", forgetful):
        yield


@mutant(8, profile=PROFILE)
def coordinator_needs_no_instance() -> Iterator[None]:
    """A coordinator commits a transaction that no vote has confirmed."""
    with replaced(CoordinatorCore, "refuse_unconfirmed", lambda self: None):
        yield


@mutant(8, profile=PROFILE)
def node_confirms_without_an_instance() -> Iterator[None]:
    """A node votes yes in place of abstaining."""
    with replaced(votes, "Abstention", lambda: True):
        yield


@mutant(8, profile=PROFILE)
def asking_the_guests_suffices() -> Iterator[None]:
    """A transaction for which the guests were asked commits even if there are none."""
    to_confirm = flight_machines.to_confirm
    with replaced(
        flight_machines,
        "to_confirm",
        lambda labels: (each for each in to_confirm(labels) if each[1].instances is Instances.HOME),
    ):
        yield

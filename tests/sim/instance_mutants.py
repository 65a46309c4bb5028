"""The mutants of external managers' default votes. Importing this module registers them with those of ``mutants.py``.

``test_instance_votes`` has those of the rules that only prevent delays.
"""

from collections.abc import Iterator

from tests.sim.mutants import bookings, mutant, replaced
from txvbcast.builtin.external import votes
from txvbcast.core.transactions import flight_machines
from txvbcast.core.transactions.flight_machines import CoordinatorCore
from txvbcast.wire.messages import Instances

PROFILE = "few instances that come and go"

#: The fault profiles of these mutants, by name. CI must find all of them.
INSTANCE_PROFILES = {PROFILE: bookings("one_announces", external_payments=True, payment_rate=8.0)}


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

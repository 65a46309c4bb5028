"""The mutants of the comparison of writes. Importing this module registers them with those of ``mutants.py``."""

from collections.abc import Iterator

import attrs
from msgspec.structs import replace

from tests.sim.mutants import bookings, mutant, replaced
from txvbcast.core.transactions.compared_writes import WriteComparison

PROFILE = "reported writes"

#: The fault profiles of these mutants, by name. CI must find all of them.
WRITE_PROFILES = {PROFILE: attrs.evolve(bookings("master_paused", reports_writes=True, seat_vote_s=0.03), seconds=4.0)}


@mutant(8, profile=PROFILE)
def writes_are_not_compared() -> Iterator[None]:
    """A coordinator commits a transaction for which two members would write different values."""
    with replaced(WriteComparison, "on_vote", lambda self, core, peer, writes: None):
        yield


@mutant(52, profile=PROFILE)
def writes_on_any_basis_are_compared() -> Iterator[None]:
    """A coordinator also compares the writes of members that have another position, or other statements."""
    on_vote = WriteComparison.on_vote

    def without_basis(self, core, peer, writes):
        on_vote(self, core, peer, [replace(each, basis=0) for each in writes])

    with replaced(WriteComparison, "on_vote", without_basis):
        yield

"""The mutants of renewals that pass the apply backlog. Importing this module registers them with the other mutants."""

from collections.abc import Iterator

import attrs

from tests.sim.mutants import KV_CLIENTS, mutant, replaced
from txvbcast.kv import unapplied_leases
from txvbcast.node.submissions import Submissions
from txvbcast.wire.kv import decode_operation
from txvbcast.wire.kv_operations import GrantLease, RevokeLease

_SLOW = attrs.evolve(KV_CLIENTS, seconds=10.0, faults=("moved",), apply_s=1.5)
#: The fault profiles of these mutants, by name. CI must find all of them.
LEASE_PROFILES = {"leases and slow managers": _SLOW}
(SLOW,) = LEASE_PROFILES


def _overlooking(kind: type) -> Iterator[None]:
    named = unapplied_leases._named_leases
    with replaced(
        unapplied_leases,
        "_named_leases",
        lambda payload: () if type(decode_operation(payload)) is kind else named(payload),
    ):
        yield


@mutant(44, profile=SLOW)
def renewal_passes_a_revocation() -> Iterator[None]:
    """A master renews a lease whose revocation waits in its backlog."""
    yield from _overlooking(RevokeLease)


@mutant(44, profile=SLOW)
def renewal_passes_a_grant() -> Iterator[None]:
    """A master reports a lease as ended while its grant waits in the backlog."""
    yield from _overlooking(GrantLease)


@mutant(44, profile=SLOW)
def renewal_waits_in_the_backlog() -> Iterator[None]:
    """The confirmation of a renewal waits for the resource managers, as a read does."""
    with replaced(Submissions, "skips_backlog", lambda self, effect: False):
        yield

"""The mutants of queries. Importing this module registers them with those of ``mutants.py``."""

from collections.abc import Iterator

import attrs

from tests.sim.mutants import QUIET, SNAPSHOTS, mutant, replaced
from tests.simulation.machines.databases import DatabaseOptions
from tests.simulation.machines.slices import SlicedRecorder
from txvbcast.node.queries import _ManagerQueries

_DATABASES = DatabaseOptions(0.05, None, has_linearizable_queries=True)
#: The fault profiles of these mutants, by name. CI must find all of them.
QUERY_PROFILES = {
    "queries": attrs.evolve(QUIET, seconds=4.0, reads=1.0, faults=("clogged", "isolated")),
    "queries and slices": attrs.evolve(QUIET, seconds=3.0, apply_s=0.05),
    "queries of databases": attrs.evolve(QUIET, seconds=4.0, reads=0.0, rate=5.0, databases=_DATABASES),
    "queries and restores": attrs.evolve(SNAPSHOTS, reads=0.0, faults=("crashed",), databases=_DATABASES),
}
PLAIN, SLICES, DATABASES, RESTORES = QUERY_PROFILES


def _without_barrier() -> Iterator[None]:
    begin = _ManagerQueries.begin
    with replaced(_ManagerQueries, "begin", lambda self, payload, _, timeout_s: begin(self, payload, False, timeout_s)):
        yield


@mutant(16, profile=PLAIN)
def query_has_no_barrier() -> Iterator[None]:
    """A node answers a linearizable query from its local state."""
    yield from _without_barrier()


@mutant(16, profile=DATABASES)
def query_of_a_database_has_no_barrier() -> Iterator[None]:
    """The same, in a run whose only linearizable queries are those of a database."""
    yield from _without_barrier()


@mutant(18, profile=SLICES)
def query_sees_a_partial_entry() -> Iterator[None]:
    """A sliced manager's partly applied entry stays visible between two slices."""
    with replaced(SlicedRecorder, "suspend", lambda *_: None), replaced(SlicedRecorder, "resume", lambda _: None):
        yield


@mutant(18, profile=DATABASES)
def query_overlaps_a_commit() -> Iterator[None]:
    """A query begins while a database is in the middle of a transaction."""
    with replaced(_ManagerQueries, "_must_wait", False):
        yield


@mutant(18, profile=RESTORES)
def query_overlaps_a_restore() -> Iterator[None]:
    """A query reads a database that is being restored."""
    obstacle = _ManagerQueries._obstacle

    def without_restores(self: _ManagerQueries) -> str:
        return "" if self._database and self._database.is_restoring else obstacle(self)

    with replaced(_ManagerQueries, "_obstacle", without_restores):
        yield

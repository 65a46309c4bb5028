"""Mutants that copy runs must detect: a database that is known to differ keeps answering."""

from collections.abc import Iterator, Mapping

import attrs

from tests.sim.copy_mutants import copies
from tests.sim.mutants import mutant, replaced
from tests.simulation.options import Options
from txvbcast.core.replication.database_results import DatabaseResults
from txvbcast.node.databases.database_calls import DatabaseCalls
from txvbcast.node.submissions import Submissions

_ONE_STRAY_ROW = attrs.evolve(copies(new_disks=()), seconds=10.0)

#: The fault profiles of these mutants, by name.
DIFFERENCE_PROFILES: Mapping[str, Options] = {
    "an outvoted database": attrs.evolve(_ONE_STRAY_ROW, nodes=3),
    "a pair whose databases differ": attrs.evolve(_ONE_STRAY_ROW, nodes=2),
}


@mutant(59, profile="an outvoted database")
def outvoted_database_keeps_running() -> Iterator[None]:
    """A node keeps running although its database differs from the majority's."""
    with replaced(DatabaseResults, "_stop_if_outvoted", lambda self, since=0: None):
        yield


@mutant(59, profile="a pair whose databases differ")
def differing_database_votes() -> Iterator[None]:
    """A manager is asked to vote although its databases differ without a majority."""
    invoke = DatabaseCalls._invoke

    def always_invoke(self: DatabaseCalls, call: object) -> object:
        with replaced(self, "refusal", str):
            return invoke(self, call)

    with replaced(DatabaseCalls, "_invoke", always_invoke):
        yield


@mutant(59, profile="a pair whose databases differ")
def differing_database_takes_broadcasts() -> Iterator[None]:
    """Only transactions whose clients ask for a vote are refused."""

    def commit_mode(self: Submissions, rm: str, mode: object) -> object:
        return self._host.resource_managers.commit_mode(rm, mode)

    with replaced(Submissions, "commit_mode", commit_mode):
        yield

"""Mutants that copy runs must detect: faults that released versions had in their copies of databases."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import attrs

from tests.sim.mutants import QUIET, mutant, replaced
from txvbcast.core.replication import database_results
from txvbcast.node.databases.dump_waits import DumpWait
from txvbcast.node.databases.source_health import SourceHealth
from txvbcast.sim.copies.options import CopyOptions, Difference, NewDisk, Omission
from txvbcast.sim.options import Options


def copies(**options: object) -> Options:
    """Return the profile of a short copy run with frequent checks, and with little else that can go wrong."""
    calm = attrs.evolve(QUIET.with_default_quorum(), fault_every_s=20.0)
    drawn = CopyOptions(**{"check_every_s": 1.0, "outage_every_s": 60.0, **options})
    return attrs.evolve(calm.with_copies(drawn), seconds=16.0)


#: The fault profiles of these mutants, by name.
COPY_PROFILES: Mapping[str, Options] = {
    "a differing database": copies(new_disks=(NewDisk.KEPT,) * 2),
    "a differing database and snapshots": attrs.evolve(copies(new_disks=(NewDisk.KEPT,) * 2), state_bytes=5_000),
    "a difference during an outage": attrs.evolve(copies(during_outage=True), nodes=5),
    "an omitted manager": copies(difference=Difference.NONE, omission=Omission.FROM_THE_START, new_disks=()),
}


@mutant(59, profile="a differing database and snapshots")
def tie_replaces_a_verdict() -> Iterator[None]:
    """A check that misses a compared member also blames the databases that an earlier check found intact."""
    with replaced(database_results, "_still_intact", lambda earlier, sums: set()):
        yield


@mutant(59, profile="a difference during an outage")
def two_contents_are_dumped() -> Iterator[None]:
    """A node dumps its database whenever all are blamed, although one fault can explain that."""
    with replaced(database_results, "MANY_CONTENTS_MIN", 2):
        yield


@mutant(59, profile="a differing database")
def differing_node_serves_a_new_disk() -> Iterator[None]:
    """A node dumps its database for a new disk and sends it, although a check has blamed it."""
    with replaced(SourceHealth, "undumped", lambda self: []), replaced(SourceHealth, "fault", lambda self: ""):
        yield


@mutant(59, profile="a differing database")
def backup_of_a_differing_node_is_silent() -> Iterator[None]:
    """A node dumps its database for a backup without a warning, although a check has blamed it."""
    difference = SourceHealth.difference
    with (
        replaced(SourceHealth, "undumped", lambda self: []),
        replaced(SourceHealth, "difference", lambda self, omitted=(): ""),
        replaced(SourceHealth, "fault", difference),  # new disks still avoid this node
    ):
        yield


@mutant(59, profile="an omitted manager")
def backup_without_a_manager_is_silent() -> Iterator[None]:
    """A backup has no warning although it lacks a manager that other members run."""
    with replaced(DumpWait, "_missing_managers", lambda self: []):
        yield

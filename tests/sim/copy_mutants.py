"""Mutants that copy runs must detect: faults that released versions had in their copies of databases."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import attrs

from tests.sim.mutants import QUIET, mutant, replaced
from tests.simulation.copies.options import CopyOptions, Difference, NewDisk, Omission
from tests.simulation.options import Options
from txvbcast.node.databases.copy_gate import CopyGate
from txvbcast.node.databases.dump_waits import DumpWait
from txvbcast.node.managers.resource_managers import ResourceManagers


def copies(**options: object) -> Options:
    """Return the profile of a short copy run with frequent checks, and with little else that can go wrong."""
    calm = attrs.evolve(QUIET.with_default_quorum(), fault_every_s=20.0)
    drawn = CopyOptions(**{"check_every_s": 1.0, "outage_every_s": 60.0, **options})
    return attrs.evolve(calm.with_copies(drawn), seconds=16.0)


#: The fault profiles of these mutants, by name.
COPY_PROFILES: Mapping[str, Options] = {
    "a difference during an outage": copies(during_outage=True),
    "three contents": attrs.evolve(copies(difference=Difference.ALL, new_disks=(NewDisk.JOINED,)), state_bytes=5_000),
    "a difference and a short log": attrs.evolve(
        copies(difference=Difference.ALL, new_disks=()),
        state_bytes=5_000,
        queue_bytes=3000,
        faults=("crashed",),
        fault_every_s=3.0,
    ),
    "an omitted manager": copies(difference=Difference.NONE, omission=Omission.FROM_THE_START, new_disks=()),
}


@mutant(59, profile="three contents")
def differing_node_serves_a_new_disk() -> Iterator[None]:
    """A node dumps its database for a new disk and sends it, although a check has blamed it. Backups are refused."""
    warning, doubt = DumpWait.warning, CopyGate.doubt

    def with_doubt(self: DumpWait) -> str:
        with replaced(CopyGate, "doubt", doubt):
            return warning(self)

    with replaced(CopyGate, "doubt", lambda self: ""), replaced(DumpWait, "warning", with_doubt):
        yield


@mutant(59, profile="a difference and a short log")
def doubtful_snapshot_is_not_withheld() -> Iterator[None]:
    """A node in doubt refuses new disks and backups, but sends its snapshot to a member that is behind."""
    with replaced(CopyGate, "withheld", lambda self: ""):
        yield


@mutant(59, profile="a difference during an outage")
def backup_of_a_differing_node_is_silent() -> Iterator[None]:
    """A backup has no warning, although a check has blamed its node's database."""
    with replaced(DumpWait, "warning", lambda self: ""):
        yield


@mutant(59, profile="an omitted manager")
def backup_without_a_manager_is_silent() -> Iterator[None]:
    """A backup has no warning although it lacks a manager that other members run."""
    with replaced(ResourceManagers, "omitted", []), replaced(DumpWait, "_missing_managers", lambda self: []):
        yield

"""Mutants that copy runs must detect: faults that released versions had in their copies of databases."""

from collections.abc import Iterator, Mapping

import attrs

from tests.sim.mutants import QUIET, mutant, replaced
from tests.simulation.copies.options import CopyOptions, Difference, NewDisk, Occasion, Omission
from tests.simulation.options import Options
from txvbcast.node.databases.copy_checks import CopyChecks
from txvbcast.node.databases.copy_gate import CopyGate
from txvbcast.node.databases.dump_waits import DumpWait, DumpWaits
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
    "a difference before a backup": copies(occasion=Occasion.BACKUP, new_disks=(), check_every_s=60.0),
    "a difference before a join": copies(occasion=Occasion.NEW_DISK, new_disks=(NewDisk.JOINED,), check_every_s=60.0),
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


@mutant(59, profile="a difference before a backup")
def backup_is_not_compared() -> Iterator[None]:
    """A backup gets a dump at once, so only an earlier check can find that its database differs."""
    for_backup = DumpWaits.for_backup
    with replaced(DumpWaits, "for_backup", lambda self: for_backup(self, is_forced=True)):
        yield


@mutant(59, profile="a difference before a join")
def new_disk_is_not_compared() -> Iterator[None]:
    """A new member gets a dump at once, so only an earlier check can find that its source differs."""
    with replaced(DumpWaits, "for_new_disk", lambda self: self.retried()):
        yield


@mutant(59, profile="a difference before a backup")
def copy_does_not_await_the_verdict() -> Iterator[None]:
    """A copy starts a check, but waits only until that has begun."""
    with replaced(CopyChecks, "has_ended", lambda self, seq: True):
        yield


@mutant(59, profile="an omitted manager")
def backup_without_a_manager_is_silent() -> Iterator[None]:
    """A backup has no warning although it lacks a manager that other members run."""
    with replaced(ResourceManagers, "omitted", []), replaced(DumpWait, "_missing_managers", lambda self: []):
        yield

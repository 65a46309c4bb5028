"""The mutants of the signs of a revert. Importing this module registers them with those of ``mutants.py``."""

from collections.abc import Iterator

import attrs
import msgspec

from tests.sim.mutants import MACHINES, mutant, replaced
from tests.simulation.faults.revert_signs import REVERT_SIGNS
from tests.simulation.faults.reverts import HISTORY_INVARIANTS
from txvbcast.core import status
from txvbcast.core.base.membership_table import VM_SNAPSHOT, Member, is_quorum
from txvbcast.core.disks.disk_identity import DiskRegistry
from txvbcast.core.disks.election_quorum import ElectionQuorum
from txvbcast.core.replica import Replica
from txvbcast.wire.messages import Standing

_SIGNED = attrs.evolve(MACHINES.with_reverts(), seconds=1.0, lasting_kinds=("process",), state_bytes=2_000)
#: The fault profiles of these mutants, by name. CI must find all of them.
REVERT_PROFILES = {f"reverts with {sign}": attrs.evolve(_SIGNED, revert_signs=(sign,)) for sign in REVERT_SIGNS}
ABSENCE, POWER, GENERATION, REPORT = REVERT_PROFILES


@mutant(*HISTORY_INVARIANTS, profile=ABSENCE)
def announced_image_is_trusted() -> Iterator[None]:
    """A node keeps its disk ID when its log ends within its absence for a VM snapshot."""
    with replaced(DiskRegistry, "on_started", lambda self: None):
        yield


@mutant(*HISTORY_INVARIANTS, profile=ABSENCE)
def longer_change_hides_vm_snapshot() -> Iterator[None]:
    """A starting node goes only by the kind of its absence, which is that of the longest VM change."""
    on_started = DiskRegistry.on_started

    def by_kind(self: DiskRegistry) -> None:
        if self.journal.table[self.context.me].kind == VM_SNAPSHOT:
            on_started(self)

    with replaced(DiskRegistry, "on_started", by_kind):
        yield


@mutant(*HISTORY_INVARIANTS, profile=ABSENCE)
def compaction_forgets_vm_snapshot() -> Iterator[None]:
    """A starting node finds its absence for a VM snapshot only in the entries after its snapshot."""
    on_started = DiskRegistry.on_started

    def unless_compacted(self: DiskRegistry) -> None:
        if self.journal.table[self.context.me].since > self.journal.snapshot_seq:
            on_started(self)

    with replaced(DiskRegistry, "on_started", unless_compacted):
        yield


@mutant(*HISTORY_INVARIANTS, profile=ABSENCE)
def freeze_does_not_wait_for_the_disk() -> Iterator[None]:
    """The freeze hook may return before the node has stored the entry of its absence."""
    with replaced(status, "_is_vm_snapshot_pending", lambda replica: False):
        yield


@mutant(33, profile=POWER)
def any_absence_is_a_vm_snapshot() -> Iterator[None]:
    """A node that crashes during any absence distrusts its disk."""
    with replaced(Member, "is_in_vm_snapshot", property(lambda self: self.standing is Standing.INACTIVE)):
        yield


@mutant(*HISTORY_INVARIANTS, profile=GENERATION)
def new_generation_is_ignored() -> Iterator[None]:
    """A node takes a new VM generation for an ordinary pause."""
    on_pause_seen = Replica._on_pause_seen

    def without_generation(self: Replica, event: object) -> None:
        on_pause_seen(self, msgspec.structs.replace(event, loaded=False))

    with replaced(Replica, "_on_pause_seen", without_generation):
        yield


@mutant(*HISTORY_INVARIANTS, profile=REPORT)
def reported_revert_is_ignored() -> Iterator[None]:
    """A node keeps trusting a peer's disk after a report of its revert."""
    with replaced(DiskRegistry, "on_reverted", lambda self, peer, evidence: None):
        yield


@mutant(25, profile=POWER)
def untrusted_disks_never_bootstrap() -> Iterator[None]:
    """A cluster whose disks have all become untrusted waits for an operator."""

    def only_registered(self: ElectionQuorum, node_id: int, grantor: object) -> bool:
        return self.is_empty or self.is_registered(node_id, grantor)

    with replaced(ElectionQuorum, "may_bootstrap", only_registered):
        yield


@mutant(*HISTORY_INVARIANTS, profile=ABSENCE)
def untrusted_majority_bootstraps() -> Iterator[None]:
    """A majority of untrusted disks bootstraps without waiting for the other members."""
    required = DiskRegistry._all

    def linked_majority(self: DiskRegistry, election_quorum: ElectionQuorum) -> frozenset[int]:
        members = required(self, election_quorum)
        linked = members & {self.context.me, *self.context.links}
        return linked if not election_quorum.is_empty and is_quorum(members, linked) else members

    with replaced(DiskRegistry, "_all", linked_majority):
        yield

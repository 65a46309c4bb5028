"""Runs with reverts in which members, learners and witnesses join and leave, before and after the VM snapshots.

These runs add invariants 47 and 48. In two cases, the nodes may disagree on the members, which also excuses a lack of
progress:

* Every copy of a write is reverted, and the members have changed since the VM snapshots.
* The nodes bootstrap before a later member has linked to them, and the injected faults explain that.

Nodes that have just started must wait for a later member. A bootstrap without that member is therefore excused only if
one of these has happened since the cluster last recovered:

* A machine had a fault, apart from the stop for its revert. Any fault counts, however small.
* A machine was reverted with its memory, or without a new VM generation.
* A removed node was restored. The later members do not dial it.
"""

from collections.abc import Callable, Sequence
from typing import Any

from tests.simulation.checks.bootstraps import Bootstraps
from tests.simulation.checks.verdict import Exemption
from tests.simulation.faults.injection import NODES_MAX, FaultInjector
from tests.simulation.faults.reverts import HISTORY_INVARIANTS, Reverts, VmSnapshot
from txvbcast.core.base.membership_table import next_disk_id
from txvbcast.errors import Unsafe
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import ChangeMember, MemberChange, Role

#: The invariants that may fail once the nodes disagree on who the members are: those of the history, and progress.
SPLIT_INVARIANTS = HISTORY_INVARIANTS | {15, 25, 29, 30, 31, 38, 40, 44, 46}
#: The fraction of reverts after which a member that joined later is cut from one of the reverted machines.
CUT_SHARE = 0.6
#: The time within which healthy machines must complete a membership change.
CHANGE_S = 30.0


class MemberReverts(Reverts):
    """Reverts machines to times at which the cluster had other members. Some removed nodes are restored too."""

    def __init__(self, injector: FaultInjector, make_twin: Callable[[], Reverts], kinds: Sequence[str] = ()) -> None:
        super().__init__(injector, make_twin, kinds)
        self._bootstraps = Bootstraps(self._may_miss_members)
        self._obstacles: set[tuple[int, str]] = set()  # each machine's kinds of fault since the cluster last recovered
        self._removed: dict[int, VmSnapshot] = {}
        self._has_later_changes = False
        self._later_members: list[int] = []
        self._add_observers(self._bootstraps)

    def exemption(self, violation: Violation) -> Exemption | None:
        if violation.invariant not in SPLIT_INVARIANTS:
            return super().exemption(violation)
        if self._bootstraps.has_missed_members:
            return Exemption.LATER_MEMBERS_UNLINKED
        if self._has_lost_all_copies and self._has_later_changes:
            return Exemption.ALL_COPIES_REVERTED
        return super().exemption(violation)

    def _end_excuses(self) -> None:
        super()._end_excuses()
        self._bootstraps.has_missed_members = False
        self._obstacles = set(self._active_faults())

    def _can_reverts_fork(self) -> bool:
        return self._has_later_changes or super()._can_reverts_fork()

    def _may_miss_members(self) -> bool:
        """Return whether a fault can have delayed a later member's link, or a revert has left no wait for it."""
        return bool(self._obstacles or self._active_faults())

    def _change(self, node_id: int, changes: dict[str, Any]) -> None:
        super()._change(node_id, changes)
        self._obstacles.update((node_id, kind) for kind in self._machines.faults[node_id].active())

    def _restore(self, node_id: int, has_generation: bool) -> None:
        super()._restore(node_id, has_generation)
        if has_generation and not self._world.nodes[node_id].running:
            self._obstacles.discard((node_id, "process"))  # its wait begins when it starts
        else:
            self._obstacles.add((node_id, "reverted"))  # only a node that starts and knows of its revert must wait

    def _choose_victims(self) -> list[int]:
        for _ in range(self._random.choice([0, 1, 1, 2, 3])):
            self._change_members()
        members = list(self._world.present)
        voters = [node_id for node_id in members if node_id not in self._verdict.learners]
        full = [node_id for node_id in voters if node_id not in self._world.witnesses]
        return self._random.choice([members, voters, full, super()._choose_victims()])

    def _after_snapshots(self) -> None:
        world, count = self._world, self._random.choice([0, 1, 1, 2, 3])
        if count:
            self._repair_all()
            self._await(world.settled)
        earlier = set(world.present)
        for _ in range(count):
            self._change_members()
            self._has_later_changes = True
        self._later_members = sorted(world.present.keys() - earlier)
        self._removed = {k: self._snapshots.pop(k) for k in sorted(world.removed) if k in self._snapshots}

    def _draw_change(self) -> ChangeMember:
        world, random, learners = self._world, self._random, self._verdict.learners
        size, node_id = len(world.present), max(world.nodes) + 1
        if learners and random.random() < 0.15:
            return ChangeMember(MemberChange.PROMOTE, min(learners))
        if size >= NODES_MAX or (size > 2 and random.random() < 0.35):
            return ChangeMember(MemberChange.REMOVE, random.choice(list(world.present)))
        role = random.choice([Role.MEMBER, Role.LEARNER, Role.LEARNER, Role.WITNESS, Role.WITNESS])
        return ChangeMember(MemberChange.ADD, node_id, f"node{node_id}", f"127.0.0.1:{8400 + node_id}", role)

    def _change_members(self) -> None:
        """Request a random change, and wait until the cluster has refused or completed it."""
        world, change, results = self._world, self._draw_change(), list[object]()
        world.note(f"{'joined' if change.what is MemberChange.ADD else 'left'} at node {change.member}: {change}")
        asked = next(node_id for node_id in world.present if node_id != change.member)
        world.change_member(asked, change).addErrback(lambda failure: failure.trap(Unsafe)).addCallback(results.append)
        self._await(lambda: bool(results) and world.settled())
        self._machines.on_members_changed()
        learners = self._verdict.learners
        if results != [Unsafe]:
            learners = learners | {change.member} if change.role is Role.LEARNER else learners - {change.member}
        self._verdict.on_members_changed(learners)

    def _await(self, condition: Callable[[], bool]) -> None:
        world = self._world
        until_s = world.clock.seconds() + CHANGE_S
        while not condition():
            if world.clock.seconds() > until_s:
                raise self._verdict.violation("invariant 15: healthy machines do not complete a membership change")
            world.run(0.05)

    def _note_losses(self, is_detected: bool) -> None:
        super()._note_losses(is_detected and not self._has_later_changes)

    def _resume(self, has_generation: bool) -> None:
        world, random = self._world, self._random
        if self._later_members and self._snapshots and random.random() < CUT_SHARE:
            later, first = random.choice(self._later_members), min(self._snapshots)  # the first to claim an epoch
            world.note(f"cut_from at node {later}: {first}")
            self._change(later, {"cut_from": first})
        for node_id, snapshot in self._removed.items():
            if random.random() < 0.5:
                world.note(f"reverted_removed at node {node_id}")
                disk_id = next_disk_id(snapshot.disk.disk_id, str(world.clock.calls))
                world.revert(node_id, snapshot.disk.copy(disk_id))
                self._obstacles.add((node_id, "removed"))  # the later members do not dial it
                world.restart(node_id)
        super()._resume(has_generation)

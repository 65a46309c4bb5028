"""Invariant 2, as far as it concerns gaps: exactly the recoveries skip seqs, and they skip all that were ever used."""

from collections.abc import Sequence
from functools import reduce

from msgspec import UNSET

from tests.simulation.checks.facts import MembersView
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Effect, Persist, TakeSnapshot
from txvbcast.core.base.inputs import Input
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between, last_seq
from txvbcast.wire.levels import GAP_LEVEL
from txvbcast.wire.messages import Entry, MembersEntry

#: The start of 2026, from which recoveries count 100,000 seqs per second.
CLOCK_EPOCH_S = 1_767_225_600
SEQS_PER_S = 100_000


class Gaps(SimObserver):
    """A check of each bootstrap entry, and of the gaps in each snapshot."""

    def __init__(self) -> None:
        self._highest = 0  # the highest seq that any node has applied, also in a history that is lost

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is Persist and effect.log_epoch and epochs.master_of(effect.log_epoch) == node.node_id:
                for entry in effect.entries[-1:]:
                    if entry.epoch == effect.log_epoch and entry.seq != entry.first and self.world.began_unix_s:
                        self._check_end(node, entry)
            elif type(effect) is TakeSnapshot and not (self.world.lossy or self.world.given_up):
                self._check_snapshot(node, effect)

    def _check_end(self, node: SimNode, entry: Entry) -> None:
        """Check that a new gap covers every used seq, and that a later recovery will cover this one's."""
        world = self.world
        earliest, latest = ((world.began_unix_s - CLOCK_EPOCH_S + s) * SEQS_PER_S for s in (0, world.clock.seconds()))
        if not max(self._highest, earliest) < entry.seq <= latest + SEQS_PER_S:
            raise Violation(
                f"invariant 2: node {node.node_id} recovers at seq {entry.seq}, although seqs up to {self._highest} "
                f"were used, and the clock is at {latest:.0f}"
            )

    def _check_snapshot(self, node: SimNode, effect: TakeSnapshot) -> None:
        log = between(self.world.applied, 0, effect.prefix.seq)
        gaps = [entry.members.gap for entry in log if entry.members and entry.members.gap]
        if gaps != list(effect.prefix.gaps or ())[: len(gaps)]:  # the node may not have applied the latest yet
            raise Violation(f"invariant 2: a snapshot of node {node.node_id} has {effect.prefix.gaps}, not {gaps}")

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        self._highest = max(self._highest, entry.seq)
        log = self.world.applied
        if entry.members and entry.members.founding and entry.seq > len(self.world.stored_log) and log[-1:] == [entry]:
            self._check_bootstrap(log[:-1], entry, entry.members)

    def _check_bootstrap(self, log: Sequence[Entry], entry: Entry, founding: MembersEntry) -> None:
        before = reduce(MembersView.after, log, MembersView.first([member.id for member in self.world.config.members]))
        changed = [row for row in founding.rows if not before.is_registered(row.node_id, row.disk_id)]
        voters = before.voters.intersection(row.node_id for row in changed)
        is_recovery = bool(founding.given_up) or (bool(log) and 2 * len(voters) > len(before.voters))
        has_jump, has_gap = founding.min_revision is not UNSET, entry.first != entry.seq
        what = f"invariant 2: the bootstrap after seq {last_seq(log)}, with changed disks on {sorted(voters)},"
        if is_recovery and not (has_jump and has_gap == (before.after(entry).level >= GAP_LEVEL)):
            raise Violation(f"{what} lacks the revision jump or the gap: {founding}")
        if not is_recovery and (has_jump or has_gap) and not self.world.given_up:
            raise Violation(f"{what} is no recovery, but skips numbers: {founding}")

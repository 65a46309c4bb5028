"""Detect diverged replicas by comparing checksums, which travel with heartbeats and their replies.

There are two kinds: of the rows that each snapshot adds (:class:`SnapshotChecksums`), and of all data at a
corruption check
(:class:`CheckResults`). A node whose checksum differs from the majority's stops.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

import attrs
from msgspec import UNSET, UnsetType

from txvbcast.core.check_report import CheckReport, Verdict
from txvbcast.core.context import ReplicaContext
from txvbcast.core.journal import Journal
from txvbcast.errors import StateDiffers
from txvbcast.wire.messages import MEMBERS_LEVEL, ChecksumGroup, Role, SnapshotChecksum, Standing

#: So many are remembered: the others may be a little behind, or ahead.
REMEMBERED = 8
#: A heartbeat carries at most this many different checksums, so that it fits in a datagram.
GROUPS_MAX = 8


def majority(sums: Collection[SnapshotChecksum], members: int) -> SnapshotChecksum | UnsetType:
    """Return the checksum that more than half of ``members`` nodes have, and at least two."""
    most, count = Counter(sums).most_common(1)[0] if sums else (UNSET, 0)
    return most if count > 1 and 2 * count > members else UNSET


def _stop_if_outvoted(own: SnapshotChecksum | None, agreed: SnapshotChecksum | UnsetType) -> None:
    if own and agreed and own.place == agreed.place and own != agreed:
        raise StateDiffers(
            f"the state of this node as of seq {agreed.seq} is not that of the others: a resource manager does not "
            "do the same on every node, or the memory or the disk of this machine is damaged"
        )


@attrs.define(eq=False)
class CheckResults:
    """The members' checksums from the latest corruption check.

    The master collects them from heartbeat replies and publishes all of them, so every node can report the result.

    :ivar own: this node's latest checksum.
    :ivar collected: checksums that this master has not published yet, by member.
    :ivar published: the checksums of the latest check, by member.
    :ivar last: the latest check that finished or found a difference.
    :ivar announced: the seq and verdict of the last ``state_differs`` event.
    """

    context: ReplicaContext
    journal: Journal
    own: SnapshotChecksum | None = None
    collected: dict[int, SnapshotChecksum] = attrs.field(factory=dict)
    published: dict[int, SnapshotChecksum] = attrs.field(factory=dict)
    last: CheckReport | None = None
    announced: tuple[int, Verdict] | None = None

    def on_own(self, state_sum: SnapshotChecksum) -> None:
        """Record this node's checksum."""
        self.own = state_sum

    def on_reply(self, peer: int, state_sum: SnapshotChecksum | UnsetType) -> None:
        """Record the checksum that a member sent to this master."""
        if state_sum:
            self.collected[peer] = state_sum

    def publish(self) -> tuple[ChecksumGroup, ...] | UnsetType:
        """Return the checksums for the master's next heartbeat.

        :raises StateDiffers: the previous heartbeat showed that this node is outvoted. The master stops only now, so
            that the other nodes know why.
        """
        _stop_if_outvoted(self.own, self._agreed())
        self.on_reply(self.context.me, self.own or UNSET)
        collected, self.collected = self.collected, {}
        self._merge(collected)
        groups = [
            ChecksumGroup(state_sum, tuple(sorted(node for node, each in self.published.items() if each == state_sum)))
            for state_sum, _ in Counter(self.published.values()).most_common(GROUPS_MAX)
        ]
        return tuple(groups) or UNSET

    def on_published(self, groups: tuple[ChecksumGroup, ...] | UnsetType) -> None:
        """Record the checksums in the master's heartbeat.

        :raises StateDiffers: this node is outvoted.
        """
        if groups:
            self._merge({node: group.state_sum for group in groups for node in group.members})
            _stop_if_outvoted(self.own, self._agreed())

    def report(self, seq: int) -> CheckReport:
        """Return the results so far of the check at ``seq``, or of a later one that has replaced it."""
        members, normal = self._members(), self.journal.committed_table.normal
        sums = {node: each for node, each in self.published.items() if each.seq >= seq and node in members}
        pending = any(node in normal and node not in sums for node in members)
        seq = max((each.seq for each in sums.values()), default=seq)
        return CheckReport.of(seq, members, sums, majority(sums.values(), len(members)), pending)

    def _members(self) -> list[int]:
        """Return the members that hold data. Absent ones count too: a majority is one of the whole cluster."""
        rows = self.journal.committed_table.members
        return [row.node_id for row in rows if row.role is not Role.WITNESS and row.has_joined]

    def _agreed(self) -> SnapshotChecksum | UnsetType:
        members = self._members()
        return majority([each for node, each in self.published.items() if node in members], len(members))

    def _merge(self, sums: Mapping[int, SnapshotChecksum]) -> None:
        # Until this node has applied an entry, a recovery that loses writes could still give its seq to another.
        applied = [(node, each) for node, each in sums.items() if each.seq <= self.journal.applied]
        known = [*self.published.items(), *applied]
        if not known:
            return
        seq = max(each.seq for _, each in known)
        self.published = {node: each for node, each in known if each.seq == seq}
        report = self.report(seq)
        if report.differing or not report.pending:
            self.last = report
        is_decided = report.verdict is Verdict.OUTVOTED or not report.pending
        if report.differing and is_decided and self.announced != (seq, report.verdict):
            self.announced = seq, report.verdict
            self.context.notify("state_differs", 0, report.reason, {"seq": seq, "members": report.differing})


@attrs.define(eq=False)
class SnapshotChecksums:
    """What this node knows of the members' states, by the entries between which they have changed.

    :ivar own: those of this node, in their order; heard: those of others, as they have said to this master.
    :ivar doubted: up to which entry it was told that nobody knows whose state is right.
    :ivar checks: the checksums from corruption checks.
    """

    context: ReplicaContext
    journal: Journal
    own: dict[tuple[int, int, int], SnapshotChecksum] = attrs.field(factory=dict)
    heard: dict[tuple[int, int, int], dict[int, SnapshotChecksum]] = attrs.field(factory=dict)
    doubted: int = 0
    checks: CheckResults = attrs.field(init=False)

    @checks.default
    def _make_checks(self) -> CheckResults:
        return CheckResults(self.context, self.journal)

    def on_kept(self, state_sum: SnapshotChecksum | None) -> None:
        """There is another state on this node's disk."""
        if state_sum is not None:
            self.own[state_sum.place] = state_sum
            if len(self.own) > REMEMBERED:
                del self.own[min(self.own)]

    def on_reply(self, peer: int, state_sum: SnapshotChecksum | UnsetType) -> None:
        """A member has told this master of its latest one."""
        if state_sum:
            self.heard.setdefault(state_sum.place, {})[peer] = state_sum
            if len(self.heard) > REMEMBERED:
                del self.heard[min(self.heard)]

    @property
    def told(self) -> SnapshotChecksum | UnsetType:
        """What this node says of its own; programs of earlier levels are told nothing new."""
        return self.own[max(self.own)] if self.own and self._may_be_told else UNSET

    @property
    def _may_be_told(self) -> bool:
        return self.journal.table.level >= MEMBERS_LEVEL

    def agreed(self) -> SnapshotChecksum | UnsetType:
        """What most members have, of those that are there and perform transactions.

        The latest, or the latest that somebody has to hear of since he has something else.
        """
        if not self._may_be_told:
            return UNSET
        rows = self.journal.committed_table.members
        present = sum(row.standing is Standing.NORMAL and row.role is not Role.WITNESS for row in rows)
        latest: SnapshotChecksum | UnsetType = UNSET
        for place in sorted(self.own, reverse=True):
            said = [self.own[place], *self.heard.get(place, {}).values()]
            if most := majority(said, present):
                latest = latest or most
                if said.count(most) < len(said):
                    return most
            elif len(said) >= present > 1:
                self._doubt(said[0].seq)
        return latest

    def _doubt(self, seq: int) -> None:
        if self.doubted < seq:
            self.doubted = seq
            reason = f"the members' states as of seq {seq} differ, and there are too few to know whose is right"
            self.context.notify("state_differs", 0, reason, {"seq": seq})

    def compare(self, agreed: SnapshotChecksum | UnsetType) -> None:
        """What most members have.

        :raises StateDiffers: this node has something else.
        """
        if agreed:
            _stop_if_outvoted(self.own.get(agreed.place), agreed)

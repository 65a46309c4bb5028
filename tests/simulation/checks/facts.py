"""Reconstruct each node's log and the cluster's committed log, for use by the simulator's invariant checks.

This does not rely on the replicas' own bookkeeping. A node's log is derived from its write requests, and the cluster's
log from the first application of each entry. Durability is read from the simulated disks.
"""

from array import array
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import attrs

from txvbcast.core.base.effects import Apply, Persist
from txvbcast.core.base.journal import members_of
from txvbcast.core.base.membership_table import NO_DISK
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import between, entry_at, last_seq
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK, Entry, Standing


@attrs.frozen
class MembersView:
    """The cluster membership according to one log: each member's status, voter flag and registered disk ID.

    :ivar are_named: whether the log, rather than the configuration, lists the members.
    :ivar taken_votes: the members that lost their vote while inactive, and still have the same disk.
    :ivar levels: the feature level of each member that has a row.
    """

    standings: Mapping[int, Standing]
    voters: frozenset[int]
    disks: Mapping[int, str]
    are_named: bool = False
    taken_votes: frozenset[int] = frozenset()
    levels: Mapping[int, int] = attrs.field(factory=dict)

    @classmethod
    def first(cls, node_ids: Collection[int]) -> MembersView:
        """Return the membership before any log entry: every member is a normal voter with no registered disk."""
        return cls(dict.fromkeys(node_ids, Standing.NORMAL), frozenset(node_ids), dict.fromkeys(node_ids, ""))

    def after(self, entry: Entry) -> MembersView:
        """Return the membership after ``entry`` is appended to the log."""
        rows = entry.members.rows if entry.members else (entry.standing,) if entry.standing is not None else ()
        rows_by_id = {row.node_id: row for row in rows}
        named = {row.node_id: row.disk_id for row in entry.members.rows} if entry.members else {}
        standings = {**self.standings, **{node_id: row.standing for node_id, row in rows_by_id.items()}}
        lists_members = entry.members and any(row.peer for row in entry.members.rows)
        gone = set(entry.members.removed or ()) if entry.members else set()
        if lists_members and not self.are_named:
            gone |= self.standings.keys() - rows_by_id.keys()
        voters = (self.voters - rows_by_id.keys()) | {node_id for node_id, row in rows_by_id.items() if row.voter}
        taken = {node_id for node_id in self.voters - voters if standings[node_id] is Standing.INACTIVE}
        replaced = {node_id for node_id, disk_id in named.items() if disk_id != self.disks.get(node_id)}
        return MembersView(
            {node_id: standing for node_id, standing in standings.items() if node_id not in gone},
            voters - gone,
            {node_id: disk_id for node_id, disk_id in {**self.disks, **named}.items() if node_id not in gone},
            self.are_named or bool(lists_members),
            (self.taken_votes | taken) - voters - replaced - gone,
            {**self.levels, **{row.node_id: row.level for row in entry.members.rows}} if entry.members else self.levels,
        )

    @property
    def level(self) -> int:
        """The log's feature level, which is that of its lowest member."""
        return min(self.levels.get(node_id, 1) for node_id in self.standings)

    def normal(self, node_id: int) -> bool:
        """Return whether the node is a member whose status is normal, rather than inactive, catching up or failed."""
        return self.standings.get(node_id) is Standing.NORMAL

    def is_registered(self, node_id: int, disk_id: str) -> bool:
        """Return whether ``disk_id`` identifies the data directory that may vote for the member.

        If the log registers no disk for the member, any disk that is not marked as new qualifies.
        """
        named = self.disks.get(node_id, NO_DISK)
        return disk_id == named if named else not disk_id.startswith(NEW_DISK)

    def has_quorum(self, disks: Iterable[tuple[int, Disk]]) -> bool:
        """Return whether the given disks form a quorum. A disk counts only if it is a voter's registered disk."""
        return 2 * self._votes(disks) > len(self.voters)

    def are_half(self, disks: Iterable[tuple[int, Disk]]) -> bool:
        """Return whether the given disks belong to at least half of the voters, so that every quorum includes one."""
        return 2 * self._votes(disks) >= len(self.voters)

    def _votes(self, disks: Iterable[tuple[int, Disk]]) -> int:
        return len(self.voters & {node_id for node_id, disk in disks if self.is_registered(node_id, disk.disk_id)})


@attrs.frozen
class MemberEntryView:
    """A log entry that changes the membership or a member's status, and the membership that results from it.

    :ivar step: the simulation step in which the node wrote the entry.
    :ivar about: the members that the entry concerns.
    :ivar names_disks: whether the entry registers disks.
    :ivar founding: whether it is a bootstrap entry.
    """

    seq: int
    step: int
    about: frozenset[int]
    members: MembersView
    names_disks: bool = False
    founding: bool = False


@attrs.define
class LogView:
    """One node's log, reconstructed from its write requests.

    :ivar changes: the log's entries that change the membership or a member's status. The first item represents the
        empty log.
    """

    tail: int
    promised: int
    log_epoch: int
    changes: list[MemberEntryView]

    @property
    def members(self) -> MembersView:
        """The members according to the whole log, including uncommitted entries."""
        return self.changes[-1].members

    @property
    def voters(self) -> frozenset[int]:
        """The IDs of the nodes that may vote in an election, according to this log.

        The set is empty while the log's last entry is the one that bootstraps the cluster.
        """
        last = self.changes[-1]
        return frozenset() if last.founding and last.seq == self.tail else last.members.voters

    def members_in(self, step: int) -> Iterator[MembersView]:
        """Yield each version of the membership that was in effect during simulation step ``step``, latest first."""
        for change in reversed(self.changes):
            yield change.members
            if change.step < step:
                return

    def write(self, persist: Persist, step: int, log: Sequence[Entry] = ()) -> None:
        """Apply one of the node's disk write requests to the reconstructed log.

        :param log: the committed log, which supplies the entries that an installed snapshot covers.
        """
        if persist.truncate_from is not None:
            self.tail = min(self.tail, persist.truncate_from - 1)
            while self.changes[-1].seq > self.tail:
                self.changes.pop()
        if persist.begin is not None and persist.state is not None:
            del self.changes[1:]
            for entry in between(log, 0, persist.begin):
                self.put(entry, step)
        if persist.promised_epoch is not None:
            self.promised = persist.promised_epoch
        if persist.log_epoch is not None:
            self.log_epoch = persist.log_epoch
        for entry in persist.entries:
            self.put(entry, step)

    def put(self, entry: Entry, step: int) -> None:
        """Append an entry to the reconstructed log."""
        self.tail = entry.seq
        if entry.flight is not None:
            return
        about, named = frozenset(members_of(entry)), entry.members
        founding = bool(named and named.founding)
        self.changes.append(MemberEntryView(entry.seq, step, about, self.members.after(entry), bool(named), founding))


@attrs.frozen
class ObservedTerm:
    """The master of an epoch, and the log that it started with."""

    node_id: int
    incarnation: int
    log: tuple[Entry, ...]


class Observations:
    """The history of a simulated cluster so far, shared by the invariant checks.

    :ivar world: the cluster, which is set before any node starts.
    :ivar members: the members according to ``log``.
    :ivar step: the number of steps that all replicas have taken.
    :ivar log: the committed log. Each entry comes from the first node that applied it.
    :ivar committed_in: for each entry, the log epoch of the first node that applied it.
    :ivar views: the log of each node.
    :ivar terms: the master and its initial log, for each epoch that had a master.
    """

    world: Cluster
    members: MembersView

    def __init__(self) -> None:
        self.step = 0
        self.log: list[Entry] = []
        self.committed_in = array("Q")
        self.views: dict[int, LogView] = {}
        self.terms: dict[int, ObservedTerm] = {}
        self._renamed: list[tuple[int, Disk]] = []

    def begin_incarnation(self, node: SimNode) -> None:
        """Rebuild the reconstructed log of a node from its disk when the node starts."""
        configured = MembersView.first([member.id for member in node.driver.config.members])
        disk = node.disk
        if not self.views:
            self.members = configured
            for entry in between(disk.entries, 0, disk.committed):
                self._commit(entry, entry.epoch)
        view = LogView(0, disk.promised_epoch, disk.log_epoch, [MemberEntryView(0, 0, frozenset(), configured)])
        for entry in disk.entries:
            view.put(entry, 0)
        self.views[node.node_id] = view

    def on_persist(self, node: SimNode, persist: Persist) -> None:
        """Record a node's write request."""
        self.views[node.node_id].write(persist, self.step, self.log)
        if persist.disk_id:
            self._renamed.append((node.node_id, node.disk.backup()))

    def on_apply(self, node: SimNode, apply: Apply) -> None:
        """Extend the committed log if this node is the first to apply the entry."""
        if apply.entry.first == last_seq(self.log) + 1:
            self._commit(apply.entry, node.driver.replica.journal.log_epoch)

    def _commit(self, entry: Entry, epoch: int) -> None:
        self.log.append(entry)
        self.committed_in.append(epoch)
        if entry.flight is None:
            self.members = self.members.after(entry)

    def committed_before(self, epoch: int) -> list[Entry]:
        """Return the log up to the last entry that was committed in an epoch below ``epoch``."""
        count = len(self.log)
        while count and self.committed_in[count - 1] >= epoch:
            count -= 1
        return self.log[:count]

    def holds(self, node_id: int, entry: Entry) -> bool:
        """Return whether a node's disk holds an entry."""
        return has_entry(self.world.disks[node_id].entries, entry)

    def disks_with(self, entry: Entry, log_epoch: int) -> list[tuple[int, Disk]]:
        """Return the disks that hold ``entry`` and have adopted the log of epoch ``log_epoch`` or a later one.

        Disks that have since been replaced are included.
        """
        return [
            (node_id, disk)
            for node_id, disk in self.disks
            if disk.log_epoch >= log_epoch and has_entry(disk.entries, entry)
        ]

    @property
    def disks(self) -> list[tuple[int, Disk]]:
        """All current and replaced disks, each with its node ID.

        Replaced disks, and disks as they were before they took a new ID, are included because their earlier
        acknowledgements still count towards a quorum.
        """
        return [*self.world.disks.items(), *self.world.lost_disks, *self._renamed]


def has_entry(log: Sequence[Entry], entry: Entry) -> bool:
    """Return whether a log has an entry with the seq and the epoch of ``entry``."""
    held = entry_at(log, entry.seq)
    return held is not None and held.epoch == entry.epoch

"""What all checks go by: the logs of the nodes and of the cluster, put together from outside.

Nothing here asks a replica what it believes.  A node's log follows from what it has written,
the cluster's log from what was performed first, and what is durable is read from the disks.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import attrs

from txvbcast.core.effects import Apply, Persist
from txvbcast.core.journal import members_of
from txvbcast.core.membership_table import NO_DISK
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK, Entry, Standing


@attrs.frozen
class MembersView:
    """Standings, voters and disks as a log has them.

    :ivar are_named: whether it says who the members are.
    """

    standings: Mapping[int, Standing]
    voters: frozenset[int]
    disks: Mapping[int, str]
    are_named: bool = False

    @classmethod
    def first(cls, node_ids: Collection[int]) -> MembersView:
        """Before the first entry: everyone is a normal voter, with any disk of the first kind."""
        return cls(dict.fromkeys(node_ids, Standing.NORMAL), frozenset(node_ids), dict.fromkeys(node_ids, ""))

    def after(self, entry: Entry) -> MembersView:
        """What they are once ``entry`` is in the log."""
        rows = entry.members.rows if entry.members else (entry.standing,) if entry.standing is not None else ()
        told = {row.node_id: row for row in rows}
        named = {row.node_id: row.disk_id for row in entry.members.rows} if entry.members else {}
        standings = {**self.standings, **{node_id: row.standing for node_id, row in told.items()}}
        says_who = entry.members and any(row.peer for row in entry.members.rows)
        gone = set(entry.members.removed or ()) if entry.members else set()
        if says_who and not self.are_named:
            gone |= self.standings.keys() - told.keys()
        voters = (self.voters - told.keys()) | {node_id for node_id, row in told.items() if row.voter}
        return MembersView(
            {node_id: standing for node_id, standing in standings.items() if node_id not in gone},
            voters - gone,
            {node_id: disk_id for node_id, disk_id in {**self.disks, **named}.items() if node_id not in gone},
            self.are_named or bool(says_who),
        )

    def normal(self, node_id: int) -> bool:
        """Whether that is a member, and normal."""
        return self.standings.get(node_id) is Standing.NORMAL

    def speaks(self, node_id: int, disk_id: str) -> bool:
        """Whether the word of that disk counts as the member's."""
        named = self.disks.get(node_id, NO_DISK)
        return disk_id == named if named else not disk_id.startswith(NEW_DISK)

    def has_quorum(self, disks: Iterable[tuple[int, Disk]]) -> bool:
        """Whether these, of certain nodes, are a majority of the voters' disks."""
        return 2 * self._votes(disks) > len(self.voters)

    def are_half(self, disks: Iterable[tuple[int, Disk]]) -> bool:
        """Whether no majority of the voters' disks is left without these."""
        return 2 * self._votes(disks) >= len(self.voters)

    def _votes(self, disks: Iterable[tuple[int, Disk]]) -> int:
        return len(self.voters & {node_id for node_id, disk in disks if self.speaks(node_id, disk.disk_id)})


@attrs.frozen
class MemberEntryView:
    """An entry about members in a node's log: since which step it is there, and what they are with it.

    :ivar about: whom it speaks of.
    :ivar names_disks: whether it says who has which disk; founding: whether it founds the log.
    """

    seq: int
    step: int
    about: frozenset[int]
    members: MembersView
    names_disks: bool = False
    founding: bool = False


@attrs.define
class LogView:
    """The log of one node, as far as it has asked its disk to write it.

    :ivar changes: the entries about members in the log; the first one stands for its beginning.
    """

    tail: int
    promised: int
    log_epoch: int
    changes: list[MemberEntryView]

    @property
    def members(self) -> MembersView:
        """With everything that is in the log, committed or not."""
        return self.changes[-1].members

    @property
    def voters(self) -> frozenset[int]:
        """Who elects by this log: nobody while it ends where it was founded."""
        last = self.changes[-1]
        return frozenset() if last.founding and last.seq == self.tail else last.members.voters

    def members_in(self, step: int) -> Iterator[MembersView]:
        """As they were when that step began, and as each change of that step has made them."""
        for change in reversed(self.changes):
            yield change.members
            if change.step < step:
                return

    def write(self, persist: Persist, step: int, log: Sequence[Entry] = ()) -> None:
        """The node asks its disk for this.

        :param log: what was committed, for the part of it that a state stands for.
        """
        if persist.truncate_from is not None:
            self.tail = min(self.tail, persist.truncate_from - 1)
            while self.changes[-1].seq > self.tail:
                self.changes.pop()
        if persist.begin is not None and persist.state is not None:
            del self.changes[1:]
            for entry in log[: persist.begin]:
                self.put(entry, step)
        if persist.promised_epoch is not None:
            self.promised = persist.promised_epoch
        if persist.log_epoch is not None:
            self.log_epoch = persist.log_epoch
        for entry in persist.entries:
            self.put(entry, step)

    def put(self, entry: Entry, step: int) -> None:
        """Another entry."""
        self.tail = entry.seq
        if entry.flight is not None:
            return
        about, named = frozenset(members_of(entry)), entry.members
        founding = bool(named and named.founding)
        self.changes.append(MemberEntryView(entry.seq, step, about, self.members.after(entry), bool(named), founding))


@attrs.frozen
class ObservedTerm:
    """A node was master in an epoch: of how many entries, and of which epochs, its log was when it began."""

    node_id: int
    incarnation: int
    epochs: array[int]


class Observations:
    """What has happened in a world so far.

    :ivar world: set before the first life of a node.
    :ivar step: counts the steps of all replicas.
    :ivar log: what was performed, by whoever was first; members: as it has them.
    :ivar committed_in: the log epoch of whoever performed each entry first.
    :ivar views: the log of each node; terms: by epoch.
    """

    world: Cluster
    members: MembersView

    def __init__(self) -> None:
        self.step = 0
        self.log: list[Entry] = []
        self.committed_in = array("Q")
        self.views: dict[int, LogView] = {}
        self.terms: dict[int, ObservedTerm] = {}

    def begin_incarnation(self, node: SimNode) -> None:
        """A process of a node begins with what its disk holds."""
        configured = MembersView.first([member.id for member in node.driver.config.members])
        if not self.views:
            self.members = configured
        disk = node.disk
        view = LogView(0, disk.promised_epoch, disk.log_epoch, [MemberEntryView(0, 0, frozenset(), configured)])
        for entry in disk.entries:
            view.put(entry, 0)
        self.views[node.node_id] = view

    def on_persist(self, node: SimNode, persist: Persist) -> None:
        """A node writes."""
        self.views[node.node_id].write(persist, self.step, self.log)

    def on_apply(self, node: SimNode, apply: Apply) -> None:
        """A node performs an entry."""
        entry = apply.entry
        if entry.seq == len(self.log) + 1:
            self.log.append(entry)
            self.committed_in.append(node.driver.replica.journal.log_epoch)
            if entry.flight is None:
                self.members = self.members.after(entry)

    def committed_before(self, epoch: int) -> list[Entry]:
        """The log up to the last entry that was committed in an epoch below ``epoch``."""
        count = len(self.log)
        while count and self.committed_in[count - 1] >= epoch:
            count -= 1
        return self.log[:count]

    def holds(self, node_id: int, entry: Entry) -> bool:
        """Whether a node's disk holds an entry."""
        return _holds(self.world.disks[node_id], entry)

    def holders(self, entry: Entry, log_epoch: int) -> list[tuple[int, Disk]]:
        """The disks that hold an entry as part of the log of ``log_epoch`` or a later one, or held it until the end."""
        return [(node_id, disk) for node_id, disk in self.disks if disk.log_epoch >= log_epoch and _holds(disk, entry)]

    @property
    def disks(self) -> list[tuple[int, Disk]]:
        """Every node's disk, and those that it has lost: what these had said stays true."""
        return [*self.world.disks.items(), *self.world.lost_disks]


def _holds(disk: Disk, entry: Entry) -> bool:
    return len(disk.entries) >= entry.seq and disk.entries[entry.seq - 1].epoch == entry.epoch

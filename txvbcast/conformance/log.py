"""A model of the replicated log and the membership table, implemented from the specification."""

import hashlib
import struct
import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from operator import attrgetter

import attrs
import msgspec
from msgspec import UNSET

from txvbcast.wire import bodies
from txvbcast.wire.levels import DISK_IDENTITY_LEVEL
from txvbcast.wire.messages import (
    ChainPoint,
    Entry,
    Flight,
    FlightId,
    MembersEntry,
    Role,
    Run,
    Standing,
    StandingEntry,
)

#: What a log entry can hold.
Content = Flight | StandingEntry | MembersEntry

_seq = attrgetter("seq")


def next_epoch(epoch: int, master: int) -> int:
    """Return the epoch of ``master`` whose counter is one above that of ``epoch``."""
    return ((epoch >> 16) + 1 << 16) + master


def master_of(epoch: int) -> int:
    """Return the ID of the only node that can be the master of ``epoch``."""
    return epoch & 0xFFFF


def accepted_part(flight: Flight, accepted: tuple[int, ...] | None) -> Flight:
    """Return a flight as the log stores it: with only the transactions at the indices ``accepted``, or with all."""
    if accepted is None:
        return flight
    return msgspec.structs.replace(flight, items=tuple(flight.items[index] for index in accepted), indices=accepted)


def first_seq(entry: Entry) -> int:
    """Return the first seq that ``entry`` occupies: that of its gap, or else its own."""
    return entry.members.gap.first if entry.members and entry.members.gap else entry.seq


@attrs.frozen
class Row:
    """A member's row in the membership table."""

    standing: Standing = Standing.NORMAL
    voter: bool = True
    incarnation: int = 0
    change_id: int = 0
    since: int = 0
    disk_id: str = ""
    level: int = 1
    name: str = ""
    peer: str = ""
    role: Role = Role.MEMBER

    @property
    def absence(self) -> tuple[int, int]:
        """The incarnation and the number of the member's latest absence."""
        return self.incarnation, self.change_id


@attrs.frozen
class Table:
    """The membership table as of one seq.

    :ivar rows: the members by node ID, in ascending order.
    """

    rows: dict[int, Row]
    removed: tuple[int, ...] = ()
    records: tuple[str, ...] = ()

    @property
    def level(self) -> int:
        """The cluster's feature level."""
        return min(row.level for row in self.rows.values())

    @property
    def voters(self) -> tuple[int, ...]:
        """The IDs of the voters."""
        return tuple(node_id for node_id, row in self.rows.items() if row.voter)

    @property
    def names_members(self) -> bool:
        """Whether the log defines the members, instead of the configuration."""
        return any(row.peer for row in self.rows.values())

    @property
    def digest(self) -> str:
        """The ``table_digest`` of a heartbeat."""
        rows = self.rows.values()
        form: list[object] = [(key, r.standing.value, r.voter, r.absence, r.since) for key, r in self.rows.items()]
        if self.level >= DISK_IDENTITY_LEVEL:
            form.append(tuple((row.disk_id, row.level) for row in rows))
        if self.names_members:
            form.append((self.removed, self.records, *((row.name, row.peer, row.role.value) for row in rows)))
        return hashlib.sha256(repr(form).encode()).hexdigest()[:16]

    def after(self, entry: Entry) -> Table:
        """Return the table that results from ``entry``."""
        if entry.members:
            return self._after_members(entry.seq, entry.members)
        change = entry.standing
        if change is None or change.node_id not in self.rows:
            return self
        fields = {name: getattr(change, name) for name in ("standing", "voter", "incarnation", "change_id")}
        row = attrs.evolve(self.rows[change.node_id], since=entry.seq, **fields)
        return attrs.evolve(self, rows=self.rows | {change.node_id: row})

    def _after_members(self, seq: int, change: MembersEntry) -> Table:
        listed = {row.node_id for row in change.rows}
        removed = set(change.removed or ())
        if change.founding and self.names_members:
            removed |= self.rows.keys() - listed
        lists_all = not self.names_members and any(row.peer for row in change.rows)
        rows = {key: row for key, row in self.rows.items() if key not in removed and (key in listed or not lists_all)}
        for new in change.rows:
            old = rows.get(new.node_id, Row())
            is_same = (new.standing, new.incarnation, new.change_id) == (old.standing, *old.absence)
            rows[new.node_id] = Row(
                *(new.standing, new.voter, new.incarnation, new.change_id, old.since if is_same else seq),
                *(new.disk_id, new.level, new.name or old.name, new.peer or old.peer, new.role or old.role),
            )
        if change.level:
            rows = {key: attrs.evolve(row, level=change.level) for key, row in rows.items()}
        records = (*self.records, change.record) if change.record else self.records
        return Table(dict(sorted(rows.items())), tuple(sorted({*self.removed, *removed})), records)


class Log:
    """The log of a simulated member.

    :ivar entries: all entries. In a log without gaps, the one at index 0 has seq 1.
    :ivar epoch: the log epoch, which is that of the master whose log this is.
    :ivar committed: the last seq that is known to be committed.
    """

    def __init__(self, node_ids: Iterable[int]) -> None:
        self.entries: list[Entry] = []
        self.epoch = 0
        self.committed = 0
        self._tables = [Table({node_id: Row() for node_id in sorted(node_ids)})]
        self._hashes = [0]

    @property
    def last(self) -> int:
        """The seq of the last entry, or 0."""
        return self.entries[-1].seq if self.entries else 0

    @property
    def table(self) -> Table:
        """The membership table as of the last entry."""
        return self._tables[-1]

    @property
    def runs(self) -> tuple[Run, ...]:
        """The runs of entries with equal epochs."""
        epochs = [0, *(entry.epoch for entry in self.entries)]
        pairs = zip(self.entries, epochs, strict=False)
        return tuple(Run(first_seq(entry), entry.epoch) for entry, previous in pairs if entry.epoch != previous)

    @property
    def founding(self) -> MembersEntry | None:
        """The bootstrap entry that ends the log, or None."""
        members = self.entries[-1].members if self.entries else UNSET
        return members if members and members.founding else None

    def between(self, first: int, last: int) -> list[Entry]:
        """Return the entries that occupy a seq from ``first`` to ``last``."""
        return self.entries[
            bisect_left(self.entries, first, key=_seq) : bisect_right(self.entries, last, key=first_seq)
        ]

    def _count(self, seq: int) -> int:
        """Return the number of entries up to ``seq``."""
        return bisect_right(self.entries, seq, key=_seq)

    def table_at(self, seq: int) -> Table:
        """Return the membership table as of ``seq``."""
        return self._tables[self._count(seq)]

    def hash_at(self, seq: int) -> int:
        """Return the chain hash of the entry at ``seq``, or 0 if the hash chain has not started there."""
        return self._hashes[self._count(seq)]

    def chain_points(self) -> tuple[ChainPoint, ...]:
        """Return the start of the hash chain, the last committed entry and the last entry, where these exist."""
        start = next((count for count, value in enumerate(self._hashes) if value), 0)
        counts = sorted({start, self._count(self.committed), len(self.entries)} - {0})
        return tuple(ChainPoint(self.entries[n - 1].seq, self.entries[n - 1].epoch, self._hashes[n]) for n in counts)

    def seq_of(self, flight: FlightId) -> int:
        """Return the seq of the first entry that holds a flight, or 0."""
        return next((entry.seq for entry in self.entries if entry.flight and entry.flight.id == flight), 0)

    def append(self, content: Content, epoch: int | None = None) -> Entry:
        """Append and return an entry that is ordered in ``epoch``, by default the log epoch."""
        is_founding = isinstance(content, MembersEntry) and content.founding
        gap = content.gap if isinstance(content, MembersEntry) else UNSET
        entry = Entry(
            (gap.last if gap else self.last) + 1,
            epoch or self.epoch,
            flight=content if isinstance(content, Flight) else None,
            standing=content if isinstance(content, StandingEntry) else None,
            members=content if isinstance(content, MembersEntry) else UNSET,
            parent=UNSET if is_founding else self._hashes[-1] or UNSET,
        )
        self.add(entry)
        return entry

    def add(self, entry: Entry) -> None:
        """Append a complete entry, such as a fetched one."""
        parent, value = self._hashes[-1], 0
        if parent or (entry.members and entry.members.starts_chain):
            data = struct.pack("!QQQI", parent, entry.seq, entry.epoch, zlib.crc32(bodies.encode(entry)))
            value = int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big") >> 1 or 1
        self.entries.append(entry)
        self._hashes.append(value)
        self._tables.append(self.table.after(entry))

    def copy(self, last: int | None = None) -> Log:
        """Return an independent copy of the log, up to the seq ``last`` if it is given."""
        copy = Log(self._tables[0].rows)
        for entry in self.entries[: None if last is None else self._count(last)]:
            copy.add(entry)
        copy.epoch, copy.committed = self.epoch, min(self.committed, copy.last)
        return copy

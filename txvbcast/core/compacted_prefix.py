"""The beginning of a log, as a replica has to know it that goes on from there without reading it."""

from __future__ import annotations

import attrs
import msgspec
from msgspec import UNSET, UnsetType

from txvbcast.core.hash_chain import ChainHead
from txvbcast.core.membership_table import Member
from txvbcast.wire.messages import Run


class OriginFlights(msgspec.Struct, frozen=True):
    """The flights of one origin's latest life that the log holds: all below ``floor``, and those in ``above``."""

    origin: int
    incarnation: int
    floor: int
    above: tuple[int, ...]


@attrs.frozen
class CompactionPoint:
    """A place of the log up to which it may be dropped.

    :ivar payload_bytes: of all entries up to ``seq``.
    :ivar at_s: when it was the end of what this node had applied; in a prefix, from when that was made.
    """

    seq: int
    payload_bytes: int
    at_s: float


class CompactedPrefix(msgspec.Struct, frozen=True):
    """The log up to ``seq``, all of it committed.

    :ivar payload_bytes: of all its entries.
    :ivar runs: the epochs of its entries, the latest ones.
    :ivar members, removed, records, given_up: the table.
    :ivar chain: absent if the hash chain has not started by ``seq``.
    :ivar seen: by rising origin.
    :ivar marks: where the log may be dropped that this node keeps.
    """

    seq: int
    payload_bytes: int
    runs: tuple[Run, ...]
    members: tuple[Member, ...]
    seen: tuple[OriginFlights, ...]
    marks: tuple[CompactionPoint, ...] = ()
    removed: tuple[int, ...] = ()
    records: tuple[str, ...] = ()
    given_up: tuple[str, ...] | UnsetType = UNSET
    chain: ChainHead | UnsetType = UNSET

    @property
    def epoch(self) -> int:
        """In which its last entry was ordered."""
        return self.runs[-1].epoch


class SnapshotInfo(msgspec.Struct, frozen=True):
    """What a log has led to, on this node's disk.

    :ivar prefix: the part of the log that it stands for.
    :ivar files: the names of the files that hold it, in order, separated by blanks.
    """

    prefix: CompactedPrefix
    files: str

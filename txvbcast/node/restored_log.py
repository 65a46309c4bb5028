"""The log of a backup as that of another cluster.

It speaks of members, disks and lives that the new cluster does not have, and whether an entry takes effect may rest on
them.  So that is found out here, as the old cluster did.  In the new log what took effect does so whoever the members
are, and everything else changes nothing.

Resource managers interpret an operation according to the cluster's feature level.  The restored log therefore raises
the level at the same entries as the original log did, and keeps its revision jumps.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec import UNSET

from txvbcast.config import Address, MemberConfig, ProtocolConfig
from txvbcast.core import epochs
from txvbcast.core.compacted_prefix import CompactedPrefix
from txvbcast.core.context import ReplicaContext
from txvbcast.core.inputs import StoredState
from txvbcast.core.journal import INCARNATION_BITS, Journal
from txvbcast.core.membership_table import RESTORED, initial
from txvbcast.node.backup_format import BackupHeader
from txvbcast.wire.messages import LEVEL, Entry, FlightId, MemberRow, MembersEntry, Standing


class RestoredLog:
    """Makes the entries of the new log, which are the same for whichever of its nodes they are made.

    :param members: the ids of the new cluster's nodes.
    """

    def __init__(self, title: BackupHeader, members: Iterable[int]) -> None:
        self._title = title
        self._members = sorted(members)
        self._life = 1 << INCARNATION_BITS
        old = tuple(MemberConfig(each, "", Address("", 0)) for each in title.members)
        stored = StoredState(incarnation=1, disk_id="", promised_epoch=0, log_epoch=0, committed=0, last_seq=0)
        context = ReplicaContext(ProtocolConfig(title.node_id, old), stored)
        self._old = Journal(context, initial(title.members))

    def begin_with(self, prefix: CompactedPrefix) -> CompactedPrefix:
        """Go on from there; what the new log goes on from."""
        self._old.begin_with(prefix, 0.0)
        highest = max((seen.incarnation for seen in prefix.seen), default=0)
        self._life = ((highest >> INCARNATION_BITS) + 1) << INCARNATION_BITS
        return msgspec.structs.replace(prefix, members=(), removed=(), given_up=UNSET, chain=UNSET)

    def follow(self, entry: Entry) -> Entry:
        """The next entry as it is in the new log."""
        level_before = self._old.applied_table.level
        self._old.restore((entry,))
        self._old.commit(entry.seq)
        ((_, dead),) = self._old.take_applicable()
        level = self._old.applied_table.level
        if entry.flight is None or dead:
            kept = MembersEntry(
                (),
                level=level if level > level_before else UNSET,
                min_revision=entry.members.min_revision if entry.members else UNSET,
            )
            return Entry(entry.seq, entry.epoch, members=kept)
        name = FlightId(self._members[0], self._life, entry.seq)
        return Entry(entry.seq, entry.epoch, msgspec.structs.replace(entry.flight, id=name, oldest=entry.seq))

    def end(self) -> Entry:
        """The last entry: behind it all members go on together, with whatever disks they have."""
        epoch = epochs.pair(epochs.number_of(self._old.epoch_at(self._old.tail)) + 1, self._members[0])
        rows = tuple(MemberRow(each, RESTORED, True, Standing.NORMAL, 0, 0, LEVEL) for each in self._members)
        title = self._title
        reason = f"restored from a backup of cluster {title.cluster_name} ({title.cluster_id}) as of seq {title.seq}"
        return Entry(self._old.tail + 1, epoch, members=MembersEntry(rows, reason=reason, level=LEVEL))

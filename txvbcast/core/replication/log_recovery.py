"""Recover from corrupt log entries on the disk of a running node.

The node's memory holds the result of every applied entry, and every other entry itself. That may be the only intact
copy, so the node keeps running, takes a snapshot that covers the corrupt entries, and drops them.
"""

from math import inf

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.effects import StopForRepair, TakeSnapshot
from txvbcast.core.base.inputs import EntriesCorrupt
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.membership_table import is_quorum
from txvbcast.core.queue.catchup import FetchServer
from txvbcast.core.replication.compaction import Compaction
from txvbcast.wire.levels import SNAPSHOTS_LEVEL
from txvbcast.wire.messages import Standing


@attrs.define(eq=False)
class LogRecovery:
    """Replaces the corrupt entries of one node's log with a snapshot.

    :ivar last: the log on disk may be corrupt up to this seq.
    :ivar reads: the tokens of the failed reads. Their fetches are answered at the next tick, which paces the retries.
    :ivar asked_s: when a snapshot was last requested.
    """

    context: ReplicaContext
    journal: Journal
    server: FetchServer
    compaction: Compaction
    last: int = 0
    reads: list[int] = attrs.field(factory=list)
    asked_s: float = -inf

    def on_corrupt(self, event: EntriesCorrupt) -> None:
        """Begin to recover from a failed read of the log."""
        self.last = max(self.last, event.last)
        if event.token:
            self.reads.append(event.token)

    def on_tick(self) -> None:
        """Take the next step of a recovery, and answer the fetches that are waiting for it."""
        if self.last > self.journal.begin:
            self._cover()
        while self.reads:
            self.server.on_entries_unreadable(self.reads.pop())

    def _cover(self) -> None:
        context, journal = self.context, self.journal
        may_compact = journal.committed_table.level >= SNAPSHOTS_LEVEL and journal.may_snapshot
        if may_compact and journal.snapshot_seq > journal.begin:
            journal.drop(journal.snapshot_seq, is_recovery=True)
        elif not may_compact or context.config.witness:
            self.on_snapshot_impossible()
        elif journal.dispatched > journal.begin and context.now_s - self.asked_s >= context.config.heartbeat.timeout_s:
            self.asked_s = context.now_s  # the request is ignored while another snapshot is being written
            context.out.append(TakeSnapshot(journal.prefix(), is_repair=True))

    def on_snapshot_impossible(self) -> None:
        """Stop for a repair from the other members, but only if they hold the corrupt entries and are a quorum."""
        table = self.journal.table
        others = self.context.links.keys() & table.voters_of(Standing.NORMAL)
        is_replicated = self.journal.begin < self.last <= self.compaction.everywhere
        if is_replicated and is_quorum(table.voters, others) and table.can_lead(others):
            self.context.out.append(StopForRepair())

"""How long the log gets: when the state that it has led to goes to disk, and what need not be kept then.

Where a state is made follows from the log alone, so all nodes make it at the same places.
"""

from __future__ import annotations

import attrs

from txvbcast.core.catchup import FetchServer
from txvbcast.core.compacted_prefix import CompactionPoint
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import TakeSnapshot
from txvbcast.core.follower import Follower
from txvbcast.core.journal import Journal
from txvbcast.core.mastership import Mastership
from txvbcast.core.witness_snapshot import WitnessSnapshots
from txvbcast.wire.messages import SNAPSHOTS_LEVEL, Standing

#: What an entry counts besides its payload until the next state: about as much as it costs to perform it again.
ENTRY_BYTES = 2048
#: For a member that is being sent what it lacks so many times as much is kept.
SERVED_TIMES = 4
#: What it takes on disk besides its payload, about.
ROW_BYTES = 256


@attrs.define(eq=False)
class Compaction:
    """Looks after the length of one node's log.

    :ivar passed: how many times ``state_bytes`` had been ordered when the last state was made.
    """

    context: ReplicaContext
    journal: Journal
    following: Follower
    mastership: Mastership
    server: FetchServer
    copies: WitnessSnapshots
    passed: int = 0

    def on_loaded(self) -> None:
        """The log goes on from a state that is on disk."""
        self.journal.snapshot_seq = self.journal.applied
        self.passed = self._times

    def on_started(self) -> None:
        """The stored log is performed: what was due meanwhile is due now."""
        if self.journal.is_founded:
            self.on_applied()

    def on_applied(self) -> None:
        """An entry is performed: have a state made if enough has come since the last one."""
        if self.context.started and self._times > self.passed:
            self.passed = self._times
            self.journal.mark()
            self._take_snapshot()

    def on_snapshot_corrupt(self) -> None:
        """Replace the snapshot now; a witness copies one from another member."""
        if self.journal.is_founded:
            self._take_snapshot()

    def _take_snapshot(self) -> None:
        if self.context.config.witness:
            self.copies.want()
        else:
            self.context.out.append(TakeSnapshot(self.journal.prefix()))

    def on_entries_corrupt(self, token: int) -> None:
        """Drop the entries that the snapshot covers, and answer the member that asked for some with the snapshot."""
        if self.journal.snapshot_seq > self.journal.begin:
            self.journal.drop(self.journal.snapshot_seq)
        self.server.on_read(token, ())

    @property
    def _times(self) -> int:
        size = self.journal.payload_bytes + ENTRY_BYTES * self.journal.applied
        return size // self.context.config.state_bytes

    def on_kept(self, seq: int) -> None:
        """A state is on disk."""
        self.journal.snapshot_seq = max(self.journal.snapshot_seq, seq)
        marks = self.journal.marks
        if marks and marks[-1].seq > self.journal.snapshot_seq:  # one was left out while this one was made
            self.context.out.append(TakeSnapshot(self.journal.prefix()))

    def on_tick(self) -> None:
        """Drop what is neither needed here nor owed to a member, once every member can be sent a state.

        What came before the latest mark stays, so that a short crash costs no member a state.
        """
        if self.journal.committed_table.level < SNAPSHOTS_LEVEL:
            return
        behind = [mark for mark in tuple(self.journal.marks)[:-1] if mark.seq <= self.journal.snapshot_seq]
        upto = max([mark.seq for mark in behind if self._may_go(mark)], default=0)
        if upto > self.journal.begin:
            self.journal.drop(upto)

    def _may_go(self, mark: CompactionPoint) -> bool:
        """Whether every member has the log up to there, or it is more than is kept for one."""
        table = self.journal.committed_table
        owed = [member for member in table.members if member.standing is not Standing.NORMAL and member.has_joined]
        if not owed and mark.seq <= self._everywhere:
            return True
        queue = self.context.config.queue
        size = self.journal.bytes_above(mark.seq) + ROW_BYTES * (self.journal.tail - mark.seq)
        if size <= queue.max_bytes and self.context.now_s - mark.at_s <= queue.max_age_s:
            return False
        if size <= SERVED_TIMES * queue.max_bytes and self.server.has_sent(mark.seq):
            return False  # else a member would get one state after the other, and never what follows
        self.context.reach(CoverageProbe.QUEUE_DROPPED)
        return True

    @property
    def _everywhere(self) -> int:
        term = self.mastership.core.term
        return term.everywhere if term is not None else self.following.everywhere

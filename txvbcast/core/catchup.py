"""Serving and receiving a part of the log, in windows.

Used for three things: a candidate that adopts the best log among its grants, a node that
adopts the log of a Start, and a member that has missed entries of the log it follows.

Each window is written as soon as it is there.  A log that is being adopted keeps its log epoch until it is complete:
up to then it counts for nothing in the new epoch, and it still holds whatever was committed ("Change of master" in
``docs/design/replication.md``).

Entries that are not kept any more are answered with the state that they have led to, piece by piece.  It takes the
place of the receiver's log in one step, with the entries that follow it.
"""

from __future__ import annotations

import math

import attrs

from txvbcast.core.compacted_prefix import SnapshotInfo
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import ReadLog, ReadSnapshot, ReceiveSnapshotChunk, Send
from txvbcast.core.inputs import SnapshotChunkStored, SnapshotRead
from txvbcast.core.journal import Journal
from txvbcast.core.signals import Advanced
from txvbcast.wire.messages import SNAPSHOTS_LEVEL, Entries, Entry, Fetch, FetchRefused, FetchSnapshot, SnapshotChunk

#: Payload bytes and entries of one Entries message, and of what a node that has much to make up writes at a time: few,
#: because all that is in it costs a moment, in which its server answers no client.
WINDOW_BYTES = 1 << 17
WINDOW_ENTRIES = 64
#: Who has not asked for anything for so many heartbeat timeouts is not being served any more.
SERVED_TIMEOUTS = 20


@attrs.define(eq=False)
class Transfer:
    """Entries on their way to this node, asked for window by window.

    :ivar source: who serves them.
    :ivar epoch: what the source must have promised; log_epoch: whose log is asked for.
    :ivar match: up to here this node's own log is the same.
    :ivar adopting: the epoch to adopt when all is there, 0 when this node's log is of that epoch already.
    :ivar asked_s: when the last window was asked for.
    :ivar got: what follows ``match`` and is not in the log yet.
    :ivar name, offset: of the state that comes in place of entries, and how much of that is here; empty: none does.
    :ivar state: one that is complete, and stands for everything up to ``match``; it is not in the log yet.
    """

    source: int
    epoch: int
    log_epoch: int
    match: int
    last: int
    adopting: int
    asked_s: float = 0.0
    got: list[Entry] = attrs.field(factory=list)
    name: str = ""
    offset: int = 0
    state: SnapshotInfo | None = None

    @property
    def next_seq(self) -> int:
        """The first seq that is still missing."""
        return self.match + len(self.got) + 1

    @property
    def complete(self) -> bool:
        """Whether everything up to ``last`` is there."""
        return self.next_seq > self.last

    def fetch(self, now_s: float) -> Fetch | FetchSnapshot:
        """The request for the next window, or the next piece."""
        self.asked_s = now_s
        if self.name:
            return FetchSnapshot(self.epoch, self.log_epoch, self.name, self.offset)
        return Fetch(self.epoch, self.log_epoch, self.next_seq, self.last)

    def take(self, answer: Entries) -> bool:
        """Take over what fits; False if the answer belongs to another request."""
        if (answer.epoch, answer.log_epoch) != (self.epoch, self.log_epoch):
            return False
        before = len(self.got)
        for entry in answer.entries:
            if entry.seq == self.next_seq and not self.complete:
                self.got.append(entry)
        return len(self.got) > before

    def on_piece(self, context: ReplicaContext, journal: Journal, piece: SnapshotChunk) -> bool:
        """Handle a chunk of a snapshot.  Return True if the snapshot is not needed, and :meth:`go_on` is due."""
        if not self.take_piece(piece):
            context.reach(CoverageProbe.STATE_PIECE_IN_VAIN)
            return False
        if journal.epoch_at(piece.seq) != piece.at_epoch:
            context.out.append(ReceiveSnapshotChunk(piece))
            return False
        context.reach(CoverageProbe.STATE_NOT_NEEDED)  # up to there the own log is the same
        self.match, self.name, self.got = piece.seq, "", []
        return True

    def on_taken(self, context: ReplicaContext, event: SnapshotChunkStored) -> bool:
        """Request the chunk after a stored one.  Return True if the snapshot is complete, and :meth:`go_on` is due."""
        if event.state is not None:
            self.take_state(event.state)
            return True
        self.offset = event.offset
        context.send(self.source, self.fetch(context.now_s))
        return False

    def take_piece(self, piece: SnapshotChunk) -> bool:
        """Take note of a piece of a state; False if it is not the next one, nor the first one of another state."""
        if (piece.epoch, piece.log_epoch) != (self.epoch, self.log_epoch):
            return False
        is_next = (piece.name, piece.offset) == (self.name, self.offset) and piece.offset < piece.size
        if not is_next and (piece.offset or piece.name == self.name):
            return False
        self.name, self.offset = piece.name, piece.offset + len(piece.data)
        self.asked_s = math.inf if self.offset >= piece.size else self.asked_s  # there is nothing to ask for
        return True

    def take_state(self, state: SnapshotInfo) -> None:
        """What it stands for need not be fetched."""
        self.state, self.match, self.got = state, state.prefix.seq, []
        self.name, self.offset = "", 0

    def go_on(self, context: ReplicaContext, journal: Journal, committed: int) -> bool:
        """Write what has come and ask for the next window; True if there is none, and ``got`` has the rest to write.

        :param committed: up to here the source's log is committed, and so is this node's as far as it is the same.
        :raises LogDiverged: the entries do not continue this node's log.
        """
        self._pass_over_known(journal)
        if self.got and self.state is None:
            journal.check_hash(self.source, self.got[0].seq - 1, self.got[0].parent)
        if self.match < journal.tail and (self.got or self.complete):
            is_start = self.epoch == self.log_epoch
            context.reach(CoverageProbe.TAIL_DROPPED_FOR_START if is_start else CoverageProbe.TAIL_DROPPED_FOR_BEST_LOG)
        if self.state is not None and self.next_seq > journal.tail:
            self._write(journal)
        if self.complete:
            return True
        # Own entries go only where they are known to differ, and not before there is as much in their place: a log
        # that got shorter without a higher log epoch would look like one whose disk has forgotten something.
        if self.got and self.next_seq > journal.tail:
            self._write(journal)
        if journal.commit(min(committed, self.match)):
            context.signal(Advanced())
        # Not before it is written: to read one window while the last is being written would take more from the others.
        journal.when_durable((Send(self.source, self.fetch(context.now_s)),))
        return False

    def _write(self, journal: Journal) -> None:
        journal.replace(self.match, self.got, self.state)
        self.match, self.got, self.state = journal.tail, [], None

    def _pass_over_known(self, journal: Journal) -> None:
        """An entry of the same seq and epoch is the same one."""
        known = 0
        while known < len(self.got) and journal.epoch_at(self.got[known].seq) == self.got[known].epoch:
            known += 1
        self.match += known
        del self.got[:known]
        if not self.adopting and self.state is None:  # orders may have come meanwhile
            self.match = journal.tail


@attrs.define(eq=False)
class FetchServer:
    """Answers Fetch from the log on disk; the latest request of each peer counts.

    :ivar window: how many entries it sends at a time; fewer where small logs are to be sent in several pieces.
    :ivar sent: by peer that was sent a state, up to where it has the log or will have it, and when it last asked.
    """

    context: ReplicaContext
    journal: Journal
    window: int = WINDOW_ENTRIES
    sent: dict[int, tuple[int, float]] = attrs.field(factory=dict)
    _reads: dict[int, tuple[int, Fetch | FetchSnapshot]] = attrs.field(factory=dict)
    _token: int = 0

    def has_sent(self, seq: int) -> bool:
        """Whether a member goes on with what is behind ``seq``, or behind an entry before it."""
        since_s = self.context.now_s - self.context.config.heartbeat.timeout_s * SERVED_TIMEOUTS
        return any(behind < seq and asked_s >= since_s for behind, asked_s in self.sent.values())

    def on_fetch(self, peer: int, fetch: Fetch | FetchSnapshot) -> None:
        """Start to read what was asked for, or say that this log is another one."""
        if self._refuse(peer, fetch):
            self.context.reach(CoverageProbe.FETCH_REFUSED)
            return
        self._token += 1
        self._reads = {token: read for token, read in self._reads.items() if read[0] != peer}
        self._reads[self._token] = (peer, fetch)
        if isinstance(fetch, FetchSnapshot):
            self.context.out.append(ReadSnapshot(self._token, fetch.name, fetch.offset))
        elif fetch.first <= self.journal.begin:
            self.context.reach(CoverageProbe.STATE_SENT)
            self.context.out.append(ReadSnapshot(self._token, "", 0))
        else:
            last = min(fetch.last, self.journal.tail, fetch.first + self.window - 1)
            is_covered = (
                fetch.first <= self.journal.snapshot_seq and self.journal.committed_table.level >= SNAPSHOTS_LEVEL
            )
            self.context.out.append(ReadLog(self._token, fetch.first, last, WINDOW_BYTES, is_covered))

    def on_read(self, token: int, entries: tuple[Entry, ...]) -> None:
        """The store has answered."""
        asked = self._take(token)
        if asked is None:
            return
        peer, fetch = asked
        if entries:
            if peer in self.sent:
                self.sent[peer] = entries[-1].seq, self.context.now_s
            self.context.send(peer, Entries(fetch.epoch, fetch.log_epoch, entries))
        else:
            self.on_fetch(peer, fetch)  # they are not kept any more since it was asked

    def on_state_read(self, event: SnapshotRead) -> None:
        """A piece of a state is there."""
        asked = self._take(event.token)
        if asked is not None:
            peer, fetch = asked
            self.sent[peer] = event.seq, self.context.now_s
            place = (event.name, event.seq, event.epoch, event.size, event.offset)
            self.context.send(peer, SnapshotChunk(fetch.epoch, fetch.log_epoch, *place, event.data))

    def on_snapshot_unreadable(self, token: int) -> None:
        """Reject the request, so that the peer asks another member."""
        asked = self._take(token)
        if asked is not None:
            peer, fetch = asked
            reason = f"the snapshot of node {self.context.me} is corrupt"
            self.context.send(peer, FetchRefused(fetch.epoch, fetch.log_epoch, reason, corrupt=True))

    def _take(self, token: int) -> tuple[int, Fetch | FetchSnapshot] | None:
        """Who wants what was read, and as the answer to what."""
        asked = self._reads.pop(token, None)
        if asked is not None and not self._refuse(*asked):
            return asked
        self.context.reach(CoverageProbe.LOG_READ_IN_VAIN)
        return None

    def _refuse(self, peer: int, fetch: Fetch | FetchSnapshot) -> bool:
        journal = self.journal
        is_there = journal.begin > 0 if isinstance(fetch, FetchSnapshot) else fetch.first <= journal.tail
        if fetch.log_epoch == journal.log_epoch and fetch.epoch == journal.promised and is_there:
            return False
        reason = f"this node has promised {journal.promised} and holds the log of {journal.log_epoch} to {journal.tail}"
        self.context.send(peer, FetchRefused(fetch.epoch, fetch.log_epoch, reason))
        return True

"""Log catch-up: serve and fetch a range of the log, one window (a size-limited batch of entries) at a time.

Three kinds of node fetch entries: a candidate that copies the most up-to-date log among its voters, a follower that
adopts a new master's log as described by the START message, and a follower that has missed entries from its current
master.

Each window is written as soon as it arrives. While a node adopts a new master's log, its own log stays labelled with
the old epoch until the transfer is complete. Until then the node does not count towards the new epoch's quorums, and it
still holds every committed entry that it had (see ``docs/design/replication.md``).

A request for compacted entries is answered with a snapshot, in chunks, like Raft's InstallSnapshot. The snapshot and
the entries after it replace the receiver's log atomically.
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
from txvbcast.wire.messages import Entries, Entry, Fetch, FetchRefused, FetchSnapshot, SnapshotChunk

#: Limits on the payload bytes and entries in one Entries message, and in one write of a lagging node. They are small
#: because the serving node cannot respond to clients while it handles a window.
WINDOW_BYTES = 1 << 17
WINDOW_ENTRIES = 64
#: A peer that has sent no fetch request for this many heartbeat timeouts is assumed to have stopped catching up.
SERVED_TIMEOUTS = 20


@attrs.define(eq=False)
class Transfer:
    """An in-progress fetch of log entries from another member.

    :ivar source: the member that serves the entries.
    :ivar epoch: the epoch that the source must have promised.
    :ivar log_epoch: the epoch whose log is requested.
    :ivar match: the seq up to which this node's log equals the source's.
    :ivar adopting: the epoch to adopt on completion, or 0 if this node's log is already of that epoch.
    :ivar asked_s: when the last window was requested.
    :ivar received: entries after ``match`` that are not yet in the log.
    :ivar name: the snapshot that is being received instead of entries, or an empty string.
    :ivar offset: the number of bytes of that snapshot received so far.
    :ivar snapshot: a fully received snapshot that covers the log up to ``match`` and is not yet installed.
    """

    source: int
    epoch: int
    log_epoch: int
    match: int
    last: int
    adopting: int
    asked_s: float = 0.0
    received: list[Entry] = attrs.field(factory=list)
    name: str = ""
    offset: int = 0
    snapshot: SnapshotInfo | None = None

    @property
    def next_seq(self) -> int:
        """The first seq that is still missing."""
        return self.match + len(self.received) + 1

    @property
    def complete(self) -> bool:
        """Whether all entries up to ``last`` have been received."""
        return self.next_seq > self.last

    def fetch(self, now_s: float) -> Fetch | FetchSnapshot:
        """Return the request for the next batch of entries or snapshot chunk, and record when it was made."""
        self.asked_s = now_s
        if self.name:
            return FetchSnapshot(self.epoch, self.log_epoch, self.name, self.offset)
        return Fetch(self.epoch, self.log_epoch, self.next_seq, self.last)

    def take(self, answer: Entries) -> bool:
        """Buffer the next entries from a response. Return False if the response contains none."""
        if (answer.epoch, answer.log_epoch) != (self.epoch, self.log_epoch):
            return False
        before = len(self.received)
        for entry in answer.entries:
            if entry.seq == self.next_seq and not self.complete:
                self.received.append(entry)
        return len(self.received) > before

    def on_chunk(self, context: ReplicaContext, journal: Journal, chunk: SnapshotChunk) -> bool:
        """Handle a received snapshot chunk.

        :returns: True if this node's log already has the snapshot's entries. The caller must then call :meth:`advance`.
        """
        if not self.accept_chunk(chunk):
            context.reach(CoverageProbe.SNAPSHOT_CHUNK_IGNORED)
            return False
        if journal.epoch_at(chunk.seq) != chunk.at_epoch:
            context.out.append(ReceiveSnapshotChunk(chunk))
            return False
        context.reach(CoverageProbe.SNAPSHOT_NOT_NEEDED)  # this node's log already matches up to the snapshot
        self.match, self.name, self.received = chunk.seq, "", []
        return True

    def on_chunk_stored(self, context: ReplicaContext, event: SnapshotChunkStored) -> bool:
        """Request the next snapshot chunk, now that the previous one is on disk.

        :returns: True if the snapshot is complete. The caller must then call :meth:`advance`.
        """
        if event.snapshot is not None:
            self.accept_snapshot(event.snapshot)
            return True
        self.offset = event.offset
        context.send(self.source, self.fetch(context.now_s))
        return False

    def accept_chunk(self, chunk: SnapshotChunk) -> bool:
        """Record a received snapshot chunk, and return whether it was accepted.

        Only the next chunk of the current snapshot, or the first chunk of a different snapshot, is accepted.
        """
        if (chunk.epoch, chunk.log_epoch) != (self.epoch, self.log_epoch):
            return False
        is_next = (chunk.name, chunk.offset) == (self.name, self.offset) and chunk.offset < chunk.size
        if not is_next and (chunk.offset or chunk.name == self.name):
            return False
        self.name, self.offset = chunk.name, chunk.offset + len(chunk.data)
        self.asked_s = math.inf if self.offset >= chunk.size else self.asked_s  # no chunk is left to request
        return True

    def accept_snapshot(self, snapshot: SnapshotInfo) -> None:
        """Record a complete snapshot, so that the entries it covers are not fetched."""
        self.snapshot, self.match, self.received = snapshot, snapshot.prefix.seq, []
        self.name, self.offset = "", 0

    def advance(self, context: ReplicaContext, journal: Journal, committed: int) -> bool:
        """Write the received entries to the log, and request the next batch.

        :param committed: the source's commit watermark, which also holds for the matching part of this node's log.
        :returns: True if the transfer is complete. The caller must then write the entries left in ``received``.
        :raises LogDiverged: the entries do not continue this node's log.
        """
        self._skip_known(journal)
        if self.received and self.snapshot is None:
            journal.check_hash(self.source, self.received[0].seq - 1, self.received[0].parent)
        if self.match < journal.tail and (self.received or self.complete):
            is_start = self.epoch == self.log_epoch
            context.reach(CoverageProbe.TAIL_DROPPED_FOR_START if is_start else CoverageProbe.TAIL_DROPPED_FOR_BEST_LOG)
        if self.snapshot is not None and self.next_seq > journal.tail:
            self._write(journal)
        if self.complete:
            return True
        # Drop local entries only where they are known to differ, and only once as many entries can replace them. A log
        # that shrank without a higher log epoch would look like a disk that has lost data.
        if self.received and self.next_seq > journal.tail:
            self._write(journal)
        if journal.commit(min(committed, self.match)):
            context.signal(Advanced())
        # Wait for the write: reading one window while writing the last would add to the load on the other members.
        journal.when_durable((Send(self.source, self.fetch(context.now_s)),))
        return False

    def _write(self, journal: Journal) -> None:
        journal.replace(self.match, self.received, self.snapshot)
        self.match, self.received, self.snapshot = journal.tail, [], None

    def _skip_known(self, journal: Journal) -> None:
        """Skip received entries that are already in the log. Entries with the same seq and epoch are identical."""
        known = 0
        while known < len(self.received) and journal.epoch_at(self.received[known].seq) == self.received[known].epoch:
            known += 1
        self.match += known
        del self.received[:known]
        if not self.adopting and self.snapshot is None:  # ORDERs may have extended the log meanwhile
            self.match = journal.tail


@attrs.define(eq=False)
class FetchServer:
    """The server side of catch-up. It serves the latest request of each peer from the log or snapshot on disk.

    :ivar window: the maximum number of entries per response; a low value splits even a small log into several
        responses.
    :ivar sent: for each peer that was sent a snapshot, the last seq sent to it and the time of its last request.
    """

    context: ReplicaContext
    journal: Journal
    window: int = WINDOW_ENTRIES
    sent: dict[int, tuple[int, float]] = attrs.field(factory=dict)
    _reads: dict[int, tuple[int, Fetch | FetchSnapshot]] = attrs.field(factory=dict)
    _token: int = 0

    def has_sent(self, seq: int) -> bool:
        """Return whether a member that received a snapshot is still catching up and needs log entries up to ``seq``."""
        since_s = self.context.now_s - self.context.config.heartbeat.timeout_s * SERVED_TIMEOUTS
        return any(sent_seq < seq and asked_s >= since_s for sent_seq, asked_s in self.sent.values())

    def on_fetch(self, peer: int, fetch: Fetch | FetchSnapshot) -> None:
        """Handle a peer's request for log entries or a snapshot chunk.

        The request is rejected if it refers to another epoch, or to data that this node does not have.
        """
        if self._refuse(peer, fetch):
            self.context.reach(CoverageProbe.FETCH_REFUSED)
            return
        self._token += 1
        self._reads = {token: read for token, read in self._reads.items() if read[0] != peer}
        self._reads[self._token] = (peer, fetch)
        if isinstance(fetch, FetchSnapshot):
            self.context.out.append(ReadSnapshot(self._token, fetch.name, fetch.offset))
        elif fetch.first <= self.journal.begin:
            self.context.reach(CoverageProbe.SNAPSHOT_SENT)
            self.context.out.append(ReadSnapshot(self._token, "", 0))
        else:
            last = min(fetch.last, self.journal.tail, fetch.first + self.window - 1)
            self.context.out.append(ReadLog(self._token, fetch.first, last, WINDOW_BYTES))

    def on_read(self, token: int, entries: tuple[Entry, ...]) -> None:
        """Send the entries that the store has read."""
        asked = self._take(token)
        if asked is None:
            return
        peer, fetch = asked
        if entries:
            if peer in self.sent:
                self.sent[peer] = entries[-1].seq, self.context.now_s
            self.context.send(peer, Entries(fetch.epoch, fetch.log_epoch, entries))
        else:
            self.on_fetch(peer, fetch)  # the entries were compacted after the request arrived

    def on_entries_unreadable(self, token: int) -> None:
        """Answer a fetch whose entries are corrupt on disk: from the snapshot, from memory, or else with a refusal."""
        asked = self._take(token)
        if asked is None:
            return
        peer, fetch = asked
        assert isinstance(fetch, Fetch)
        if fetch.first <= self.journal.begin:
            self.on_fetch(peer, fetch)
        elif fetch.first > self.journal.applied:
            self.context.send(peer, Entries(fetch.epoch, fetch.log_epoch, (self.journal.unapplied(fetch.first),)))
        else:
            reason = f"the log of node {self.context.me} is corrupt"
            self.context.send(peer, FetchRefused(fetch.epoch, fetch.log_epoch, reason, corrupt=True))

    def on_snapshot_read(self, event: SnapshotRead) -> None:
        """Send the snapshot chunk that was read from disk."""
        asked = self._take(event.token)
        if asked is not None:
            peer, fetch = asked
            self.sent[peer] = event.seq, self.context.now_s
            header = (event.name, event.seq, event.epoch, event.size, event.offset)
            self.context.send(peer, SnapshotChunk(fetch.epoch, fetch.log_epoch, *header, event.data))

    def on_snapshot_unreadable(self, token: int) -> None:
        """Reject a fetch because this node's snapshot is corrupt, so that the peer asks another member."""
        asked = self._take(token)
        if asked is not None:
            peer, fetch = asked
            reason = f"the snapshot of node {self.context.me} is corrupt"
            self.context.send(peer, FetchRefused(fetch.epoch, fetch.log_epoch, reason, corrupt=True))

    def _take(self, token: int) -> tuple[int, Fetch | FetchSnapshot] | None:
        """Return the peer and the fetch request that a disk read belongs to, or None if the request is stale."""
        asked = self._reads.pop(token, None)
        if asked is not None and not self._refuse(*asked):
            return asked
        self.context.reach(CoverageProbe.LOG_READ_DISCARDED)
        return None

    def _refuse(self, peer: int, fetch: Fetch | FetchSnapshot) -> bool:
        journal = self.journal
        is_there = journal.begin > 0 if isinstance(fetch, FetchSnapshot) else fetch.first <= journal.tail
        if fetch.log_epoch == journal.log_epoch and fetch.epoch == journal.promised and is_there:
            return False
        reason = (
            f"this node has promised epoch {journal.promised}, "
            f"and its log is of epoch {journal.log_epoch} and ends at seq {journal.tail}"
        )
        self.context.send(peer, FetchRefused(fetch.epoch, fetch.log_epoch, reason))
        return True

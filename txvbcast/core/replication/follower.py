"""Log replication on a follower: handle START, ORDER and COMMITTED, and fetch missing entries.

ORDER corresponds to Raft's AppendEntries, and STORED to its acknowledgement.
"""

from collections.abc import Callable
from math import inf

import attrs
import msgspec

from txvbcast.core.base import epochs
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.gaps import EntryCounter
from txvbcast.core.base.inputs import SnapshotChunkStored
from txvbcast.core.base.journal import Journal, payload_bytes
from txvbcast.core.base.signals import Advanced
from txvbcast.core.node_states.liveness import TICKS_PER_HEARTBEAT
from txvbcast.core.queue.catchup import UNWRITTEN_STREAM_BYTES, WINDOW_BYTES, WINDOW_ENTRIES, Transfer
from txvbcast.core.queue.fetch_sources import FetchSources
from txvbcast.core.queue.transit import TransitTimer
from txvbcast.core.terms.master_term import accepted_part, fits
from txvbcast.core.transactions.participant import Participant
from txvbcast.errors import StateDiffers
from txvbcast.wire.messages import (
    Entries,
    Entry,
    FetchRefused,
    FlightId,
    Gap,
    MembersEntry,
    Order,
    Propose,
    SnapshotChunk,
    Start,
    Stored,
    WantStart,
)

#: Maximum number of ORDERs buffered after a gap. Entries beyond that are fetched later. The value is a rough limit on
#: memory. It equals ``LAGGING_FLIGHTS_MAX``, because an ORDER is useless without its payload.
AHEAD_MAX = 10_000
#: A fetch ends before buffered entries of this size, or ``WINDOW_ENTRIES`` of them. Fewer are not worth a round trip.
SKIPPED_BYTES = 1 << 20
#: How long to wait before fetching again after receiving a corrupt snapshot, if no other member can be asked. Each
#: attempt transfers the whole snapshot and may fail in the same way, so attempts should be rare. The value is a rough
#: choice.
RETRY_S = 10.0
#: While the master does not answer a fetch, another member is asked once in this many heartbeat timeouts, because the
#: master's disk may hang. Asking sooner would abandon reads that are only slow. The value is a rough choice.
OTHER_SOURCE_TIMEOUTS = 10


@attrs.define(eq=False)
class Follower:
    """Replicates the current master's log on a follower.

    :ivar epoch: the epoch of the master last heard from, or 0. Its log may not be adopted yet.
    :ivar master: the master of that epoch.
    :ivar ordered: the last seq of the master's log, as far as known.
    :ivar committed: the master's commit watermark.
    :ivar everywhere: the master's fully replicated watermark.
    :ivar confirmable: the seq up to which absences may be confirmed, according to the master's heartbeats.
    :ivar risen: whether ``everywhere`` has risen since the last ``Advanced`` signal.
    :ivar last_ack: the epoch and seq of the last STORED sent.
    :ivar beat: the number of the master's last heartbeat.
    :ivar ahead: ORDERs that cannot be appended yet, by seq.
    :ivar founding: the bootstrap entry that ends the log being adopted, if any.
    :ivar gaps: the gaps in the log being adopted.
    :ivar missed: the master's last seq when the latest fetch ended. Payloads up to it may have been dropped meanwhile.
    :ivar delivered: the last seq according to START and ORDER. Later entries may be queued on the master's link.
    :ivar delivered_s: when the latest ORDER arrived.
    :ivar proposed: the latest flight that each coordinator's link has delivered, and when it arrived.
    :ivar arriving: the missing seq of which a link has last delivered a part, and when that was.
    :ivar interrupted: the transfer of a snapshot that a new epoch has interrupted.
    """

    context: ReplicaContext
    journal: Journal
    participant: Participant
    epoch: int = 0
    master: int = 0
    ordered: int = 0
    committed: int = 0
    everywhere: int = 0
    confirmable: int = 0
    risen: bool = False
    ahead: dict[int, Order] = attrs.field(factory=dict)
    transfer: Transfer | None = None
    founding: MembersEntry | None = None
    gaps: tuple[Gap, ...] = ()
    tail_at_tick: int = -1
    last_ack: tuple[int, int] = (0, 0)
    beat: int = 0
    missed: int = 0
    delivered: int = 0
    delivered_s: float = -inf
    proposed: dict[int, tuple[FlightId, float]] = attrs.field(factory=dict)
    arriving: tuple[int, float] = (0, -inf)
    sources: FetchSources = attrs.Factory(lambda self: FetchSources(self.context, self.journal), takes_self=True)
    interrupted: Transfer | None = None
    transit: TransitTimer = attrs.Factory(lambda self: TransitTimer(self.context), takes_self=True)

    @property
    def adopted(self) -> bool:
        """Whether this node has adopted the current master's log, and has not voted in a later epoch."""
        return self.epoch != 0 and self.epoch == self.journal.log_epoch == self.journal.promised

    @property
    def _has_log(self) -> bool:
        return self.adopted and (self.transfer is None or not self.transfer.adopting)

    @property
    def is_saturated(self) -> bool:
        """Whether this node is fetching, and can buffer no more of the new entries that arrive meanwhile."""
        return self.transfer is not None and (self.participant.is_full or len(self.ahead) >= AHEAD_MAX)

    @property
    def received(self) -> int:
        """The seq up to which this node has the master's entries, even if they are not in its log yet."""
        seq = self.journal.tail if self.epoch == self.journal.log_epoch else self.journal.committed
        if self.transfer is not None:
            seq = max(seq, self.transfer.next_seq - 1)
        while self._is_buffered(seq + 1):
            seq += 1
        return seq

    def entries_between(self, after: int, last: int) -> int:
        """Return the number of entries in the master's log after seq ``after``, up to seq ``last``."""
        if self.epoch != self.journal.log_epoch and self.gaps:
            return EntryCounter(self.gaps).between(after, last)
        return self.journal.entries_between(after, last)

    @property
    def waits_for_own_disk(self) -> bool:
        """Whether this node takes or requests no further entries until its disk or its resource managers catch up."""
        journal, transfer = self.journal, self.transfer
        if transfer is not None:
            return not (transfer.awaits_response and journal.keeps_up(UNWRITTEN_STREAM_BYTES))
        return not journal.may_grow or (self._has_log and self._is_buffered(journal.tail + 1))

    def _is_buffered(self, seq: int) -> bool:
        order = self.ahead.get(seq)
        return order is not None and (order.flight is None or order.flight in self.participant.held)

    def follow(self, epoch: int) -> None:
        """Follow the master of ``epoch``. If the epoch is new, discard the entries received in the previous one."""
        if epoch == self.epoch:
            return
        if self.ahead:
            self.context.reach(CoverageProbe.ORDERS_FORGOTTEN_WITH_EPOCH)
        if self.transfer is not None:
            self.context.reach(CoverageProbe.TRANSFER_DROPPED_FOR_NEW_MASTER)
        self.epoch, self.master = epoch, epochs.master_of(epoch)
        self.ordered = self.committed = self.everywhere = self.beat = self.missed = self.delivered = 0
        self.confirmable = 0
        self.risen = False
        self.ahead.clear()
        self.transit.cancel()
        self.context.saturated.clear()
        self.sources.avoided = set(self.sources.unusable)
        self._interrupt()

    def _interrupt(self) -> None:
        if self.transfer is not None and self.transfer.name:
            self.interrupted = self.transfer
        self.transfer = None

    def _begin(self, transfer: Transfer) -> None:
        """Start a transfer. It continues an interrupted snapshot that is still needed."""
        if self.interrupted is not None and not transfer.complete:
            if self.interrupted.seq > transfer.match:
                transfer.resume(self.interrupted)
            self.interrupted = None
        self.transfer = transfer
        self._advance()

    # --- adopting a log ------------------------------------------------------------

    def on_start(self, start: Start) -> None:
        """Handle a new master's START: find where this node's log differs from the master's, and fetch the rest."""
        self._check_origin(start)
        self.delivered = max(self.delivered, start.last)
        if self.arriving[0] <= start.last:
            self.arriving = 0, -inf  # the link was delivering START, and no ORDER up to its end follows
        journal = self.journal
        if start.epoch > journal.log_epoch:
            journal.check_includes_committed(self.master, start.runs, start.last)
        if journal.log_epoch == start.epoch:
            self.last_ack = (0, 0)  # the last STORED may have been lost with an earlier link
            self.send_stored()
            return
        if self.transfer is not None and self.transfer.adopting == start.epoch:
            self.context.reach(CoverageProbe.START_REPEATED_DURING_ADOPTION)
            return
        if journal.is_full:
            return  # each heartbeat asks for START again
        journal.promised = start.epoch  # becomes durable with the first write of this log
        # Entries ordered in this epoch are fetched after the adoption, so that STORED can acknowledge them gradually.
        is_growing = bool(start.runs) and start.runs[-1].epoch == start.epoch
        last = start.runs[-1].first - 1 if is_growing else start.last
        match = journal.matching(start.base, start.runs, last)
        self.ordered = max(self.ordered, start.last)
        self.founding, self.gaps = start.founding or None, start.gaps or ()
        source = self.sources.choose(self.master, self.entries_between(match, last))
        self._begin(Transfer(source, start.epoch, start.epoch, match, last, start.epoch))

    def _check_origin(self, start: Start) -> None:
        """Check that a node restored from a backup only joins a bootstrap that includes its disk.

        :raises StateDiffers: the cluster was bootstrapped without this node, so their logs may differ.
        """
        if not self.journal.table.is_restored:
            return
        context = self.context
        bootstrap_members = start.founding.rows if start.founding else ()
        named = {row.disk_id for row in bootstrap_members if row.node_id == context.me}
        if named.isdisjoint({context.disk_id, *context.was.split()}):
            raise StateDiffers(
                "this node was restored from a backup, but its cluster was bootstrapped without it; a backup can only "
                "be restored into a new cluster"
            )

    def on_entries(self, peer: int, entries: Entries) -> None:
        """Store a batch of log entries that another member has sent in response to a fetch."""
        transfer = self._transfer_wanted()
        if transfer is not None and transfer.take(entries):
            if not transfer.complete:
                self.context.reach(CoverageProbe.SEVERAL_WINDOWS_FETCHED)
            if not transfer.name:  # a late response must not displace the source of a snapshot
                self.sources.on_served(peer, self.master)
            self._advance()

    def on_snapshot_chunk(self, peer: int, chunk: SnapshotChunk) -> None:
        """Handle a chunk of a snapshot that replaces missing, compacted entries."""
        transfer, sources = self._transfer_wanted(), self.sources
        if transfer is None:
            return
        if sources.latest and not transfer.name and peer == transfer.source != sources.latest:
            self._ask(transfer, sources.latest)  # it retains the entries that this peer has dropped
            transfer.silent_s, transfer.is_tied = 0.0, True
        elif transfer.on_chunk(self.context, self.journal, peer, chunk):
            self._advance()
        elif peer == transfer.source and chunk.name == transfer.name:
            sources.on_served(peer, self.master, self.context.now_s - transfer.began_s)

    def on_arriving(self, peer: int, kind: type | None) -> None:
        """Keep waiting if a link has delivered a part of the awaited data. Its other messages do not count."""
        now_s, transfer = self.context.now_s, self.transfer
        is_next = self._may_be_next(peer, kind) and (transfer is None or not (transfer.adopting or transfer.name))
        if is_next:
            self.arriving = self.journal.tail + 1, now_s
        if transfer is not None and (is_next or transfer.is_answered_by(peer, kind)):
            transfer.asked_s, transfer.silent_s = max(transfer.asked_s, now_s), 0.0

    def _may_be_next(self, peer: int, kind: type | None) -> bool:
        """Return whether an incomplete message from ``peer`` may be the next entry's ORDER or payload.

        A link keeps their order, so the end of that message settles the question.
        """
        order = self.ahead.get(self.journal.tail + 1)
        if order is None:
            return peer == self.master and self.delivered == self.journal.tail and kind in (Order, Propose, None)
        fid = order.flight
        if fid is None or peer != fid.origin or kind not in (Propose, None):
            return False
        if peer not in self.proposed:
            return True
        latest, _ = self.proposed[peer]
        return latest < fid and (latest.incarnation < fid.incarnation or latest.number + 1 == fid.number)

    def on_snapshot_chunk_stored(self, event: SnapshotChunkStored) -> None:
        """Continue the transfer after a snapshot chunk was stored, or the whole snapshot was loaded."""
        transfer = self._transfer_wanted()
        if transfer is None or event.name != transfer.name or not transfer.size:
            return
        if event.is_corrupt:
            self.sources.check_usable(transfer.source, event)
            self._change_source(transfer)
        elif transfer.on_chunk_stored(self.context, event):
            self.sources.on_served(transfer.source, self.master)
            self._advance()

    def _transfer_wanted(self) -> Transfer | None:
        """Return the log fetch in progress, or None. The fetch is cancelled if this node has joined a later epoch."""
        if self.transfer is not None and self.transfer.epoch < self.journal.promised:
            self.context.reach(CoverageProbe.TRANSFER_DROPPED_FOR_PROMISE)
            self._interrupt()
        return self.transfer

    def on_fetch_refused(self, peer: int, refused: FetchRefused) -> None:
        """Handle a rejected request for log entries by asking the master instead.

        If the master itself rejected the request, its log has changed, so request a new description of it (START).
        """
        transfer = self.transfer
        if transfer is None or (transfer.epoch, transfer.log_epoch) != (refused.epoch, refused.log_epoch):
            return
        if peer != transfer.source:
            return  # an earlier source rejects each request that was still on its way
        if refused.corrupt:
            self.sources.on_refused(peer, refused.reason)
            self.on_source_lost(peer)
        transfer.was_refused = True
        if self.sources.is_awaited(transfer, self.context.config.heartbeat.timeout_s):
            return  # the source joins a new epoch earlier or later than this node, so on_tick asks again
        self._untie(transfer)
        self.sources.avoid(transfer.source)
        if transfer.source != self.master:
            self._ask_master(transfer)
        else:
            self.context.reach(CoverageProbe.FETCH_REFUSED_BY_MASTER)
            self.transfer = None
            self.want_start()

    def on_source_lost(self, peer: int) -> None:
        """Stop waiting for a member whose process has exited, or whose data is corrupt."""
        self.sources.release(peer)
        if self.transfer is not None and self.transfer.source == peer:
            self.transfer.is_tied = False

    def _untie(self, transfer: Transfer) -> None:
        """Accept another member's snapshot from now on, if the transfer has waited for its source to avoid one."""
        if transfer.is_tied:
            self.on_source_lost(transfer.source)

    def _change_source(self, transfer: Transfer) -> None:
        """Restart the download of a rejected snapshot from another member, or retry later if there is none."""
        self.on_source_lost(transfer.source)
        has_other = self.sources.avoid(transfer.source)
        transfer.source, transfer.name, transfer.offset = self.sources.choose(self.master, 0), "", 0
        if has_other:
            self._ask(transfer, transfer.source)
        else:
            transfer.asked_s = self.context.now_s + RETRY_S  # on_tick asks again

    def _ask_again(self, transfer: Transfer, timeout_s: float) -> None:
        """Repeat a request that has timed out. Only its source can continue a snapshot."""
        heartbeat = self.context.config.heartbeat
        waited_s = timeout_s + heartbeat.interval_s / TICKS_PER_HEARTBEAT  # any further delay was this node's pause
        transfer.silent_s += waited_s
        if self.sources.is_awaited(transfer, timeout_s):
            self._ask(transfer, transfer.source)
            return
        self._untie(transfer)
        others = sorted(self.context.links.keys() - {self.master} - self.sources.unusable - self.sources.unsuitable)
        turn, in_turn_s = divmod(transfer.silent_s, OTHER_SOURCE_TIMEOUTS * heartbeat.timeout_s)
        if others and turn and in_turn_s < waited_s and not transfer.name:
            self._ask(transfer, others[int(turn) % len(others)])  # the master's disk may hang
        else:
            self._ask_master(transfer)

    def _ask_master(self, transfer: Transfer) -> None:
        """Resend the current fetch request to the master, because the previous source rejected it or timed out."""
        if transfer.source != self.master:
            self.context.reach(CoverageProbe.MASTER_ASKED_INSTEAD)
            transfer.name, transfer.offset = "", 0
        self._ask(transfer, self.master)

    def _ask(self, transfer: Transfer, source: int) -> None:
        transfer.source = source
        if transfer.name or self.journal.progress.may_fetch:
            self.context.send(source, transfer.fetch(self.context))
        else:
            transfer.postpone()

    def on_backlog_shrunk(self) -> None:
        """Request and append the entries that the node's backlog has had no room for."""
        transfer = self._transfer_wanted()
        if transfer is not None and transfer.is_postponed and self.journal.progress.may_fetch:
            self._advance()
        if self.ahead:
            self.drain()

    def want_start(self) -> None:
        """Ask the master to describe its log (START), unless this node already has that log or is fetching it."""
        if self.epoch != self.journal.log_epoch and self.transfer is None:
            self.context.send(self.master, WantStart(self.epoch))

    def _advance(self) -> None:
        transfer = self.transfer
        assert transfer is not None
        if not transfer.adopting and transfer.received and transfer.received[0].seq <= self.journal.tail:
            self.context.reach(CoverageProbe.ORDERED_WHILE_FETCHED)
        if self.ahead and not transfer.adopting:  # the fetch may have begun before the first ORDER showed the gap
            transfer.last = max(transfer.last, next(iter(self.ahead)) - 1)
        if not transfer.advance(self.context, self.journal, self.committed, self.journal.progress.may_fetch):
            return
        self.transfer = None
        self.transit.cancel()
        self.sources.avoided.clear()
        self.sources.unusable.clear()
        self.sources.refusals.clear()
        if transfer.adopting:
            found = self._bootstrap_entry() if transfer.next_seq == transfer.last + 1 else None  # or in the snapshot
            self.journal.adopt(transfer.match, transfer.received, transfer.adopting, found, transfer.snapshot)
            self.gaps = ()
        else:
            self.journal.append(transfer.received)
        self._forget_appended()
        self.missed = self.ordered
        self.drain()
        if transfer.adopting and self.ordered > self.journal.tail and self.transfer is None and not self.ahead:
            self._fetch_missing()

    def _bootstrap_entry(self) -> Callable[[], MembersEntry] | None:
        founding = self.founding
        if founding is None:
            return None
        self.context.reach(CoverageProbe.BOOTSTRAP_ADOPTED)
        return lambda: founding

    def _forget_appended(self) -> None:
        self.ahead = {seq: order for seq, order in self.ahead.items() if seq > self.journal.tail}

    def on_link(self, peer: int) -> None:
        """Send the current fetch over a new link if it may have been lost, or if ``peer`` is a better source."""
        transfer = self.transfer
        if transfer is None or not transfer.awaits_response or self.journal.is_full:
            return  # on_tick asks again
        is_fallback = transfer.source == self.master or transfer.source not in self.context.links
        may_change = is_fallback and not transfer.seq and not transfer.is_tied
        if transfer.source == peer:
            self.context.reach(CoverageProbe.FETCHED_AGAIN_OVER_NEW_LINK)
            self._ask(transfer, peer)
        elif (
            may_change and self.sources.choose(self.master, self.entries_between(transfer.match, transfer.last)) == peer
        ):
            self._ask(transfer, peer)

    # --- appending entries---------------------------------------------------------

    def on_order(self, order: Order, is_awaited: bool = True) -> None:
        """Append the log entry in an ORDER (Raft's AppendEntries) from the master, or buffer it if there is a gap.

        :param is_awaited: whether anything on this node waits for new commits. If not, applying them is postponed until
            the end of the reactor turn, so that the write, for which the master is waiting, starts first.
        """
        if order.proposal is not None and order.proposal.id.origin != self.master:  # only its origin proposes a flight
            order = _without_payload(order)
        self.on_watermarks(order.seq, order.committed, order.everywhere)
        self.delivered, self.delivered_s = order.seq, self.context.now_s
        if order.seq > self.journal.tail and len(self.ahead) < AHEAD_MAX:
            self.ahead[order.seq] = order
        self.drain(is_awaited)
        if order.proposal is not None and order.seq in self.ahead:
            self.participant.on_propose(order.proposal, voting=False)  # hold the payload, within the limits
            self.ahead[order.seq] = _without_payload(order)

    def on_proposed(self, fid: FlightId) -> None:
        """Append the entries that have waited for the payload of a flight."""
        if fid.origin != self.context.me:
            self.proposed[fid.origin] = fid, self.context.now_s
        self.drain()

    def on_watermarks(self, ordered: int, committed: int, everywhere: int) -> None:
        """Record the master's last seq, commit watermark and fully replicated watermark."""
        if ordered > self.ordered:
            self.ordered = ordered
        if committed > self.committed:
            self.committed = committed
        if everywhere > self.everywhere:
            self.everywhere, self.risen = everywhere, True

    def drain(self, is_awaited: bool = True) -> None:
        """Append buffered entries and advance the commit watermark. See :meth:`on_order` for ``is_awaited``.

        A large backlog is appended one window at a time, each after the previous one is durable. Writing all of it at
        once would stall this node and anything else that uses its disk.
        """
        if not self._has_log:
            if self.ahead:
                self.context.reach(CoverageProbe.ORDERED_BEFORE_ADOPTION)
            if self.committed > self.journal.committed:
                self.context.reach(CoverageProbe.COMMITTED_BEFORE_ADOPTION)
            return
        if self.ahead and self.journal.may_grow:
            self.journal.append(self._take_window())
        if is_awaited or not self.journal.writing:
            self.advance_commit()
        elif self.has_new_commits:
            self.context.need_turn()
        if self.ahead and self.journal.tail + 1 not in self.ahead and self.transfer is None:
            # The master sends ORDERs over one link, so the missing ones predate that link or the last fetch. They will
            # never arrive, and a voter that waited for them would delay commits.
            self.context.reach(CoverageProbe.GAP_BEFORE_ORDERS)
            self._fetch_missing()
        elif self.journal.tail < self.missed and self.transfer is None and self._lacks_next_payload():
            self._fetch_missing()  # waiting for a tick would let a busy cluster get ahead again

    def _lacks_next_payload(self) -> bool:
        order = self.ahead.get(self.journal.tail + 1)
        return order is not None and order.flight is not None and order.flight not in self.participant.held

    def _is_next_queued(self) -> bool:
        """Return whether the next entry is probably on its way, so that a fetch would only add to a link's backlog.

        Any entry is awaited while it is arriving, and for its usual transit time. A committed one, for which no write
        waits, is also awaited while its link is delivering earlier ones.
        """
        context, seq = self.context, self.journal.tail + 1
        # After half a timeout without data, a link counts as quiet and is probed, so it is no longer delivering.
        recent_s = context.now_s - context.config.heartbeat.timeout_s / 2
        if self.arriving[0] == seq and self.arriving[1] > recent_s:
            return True
        if seq in self.ahead and (fid := self.ahead[seq].flight) is not None:
            latest, arrived_s = self.proposed.get(fid.origin, (fid, 0.0))
            is_queued = latest < fid and fid.origin in context.links
        else:
            arrived_s, is_queued = self.delivered_s, self.delivered < seq and self.master in context.links
        return is_queued and (self.transit.wait_for(seq) or (arrived_s > recent_s and seq <= self.committed))

    @property
    def has_new_commits(self) -> bool:
        """Whether the master has reported a higher watermark that this node has not processed yet."""
        return self.committed > self.journal.committed or self.risen

    def advance_commit(self) -> None:
        """Raise this node's commit watermark to the master's, but not beyond the end of this node's log."""
        if self._has_log and (self.journal.commit(self.committed) or self.risen):
            self.risen = False
            self.context.signal(Advanced())

    def _take_window(self) -> list[Entry]:
        """Remove and return the next consecutive buffered entries, up to the size limit of one disk write."""
        entries: list[Entry] = []
        space = WINDOW_BYTES
        seq = self.journal.tail + 1
        if seq in self.ahead:
            self.journal.check_hash(self.master, seq - 1, self.ahead[seq].parent)
        while seq in self.ahead and space > 0 and len(entries) < WINDOW_ENTRIES:
            entry = self._entry(self.ahead[seq])
            if entry is None:
                break
            if seq == self.transit.seq:
                self.transit.on_arrived()
            del self.ahead[seq]
            entries.append(entry)
            seq += 1
            if seq in self.ahead:  # usually there is only one entry, whose size is not needed
                space -= payload_bytes(entry)
        return entries

    def _entry(self, order: Order) -> Entry | None:
        if order.proposal is not None:
            return Entry(order.seq, order.epoch, flight=order.proposal)
        if order.standing is not None:
            return Entry(order.seq, order.epoch, standing=order.standing)
        if order.members:
            return Entry(order.seq, order.epoch, members=order.members)
        fid = order.flight
        held = self.participant.held.get(fid) if fid is not None else None
        if held is None or not fits(held.core.flight, order.accepted):
            self.context.reach(CoverageProbe.ORDERED_WITHOUT_PAYLOAD)
            return None  # the payload is still in transit, or will be fetched
        return Entry(order.seq, order.epoch, flight=accepted_part(held.core.flight, order.accepted))

    def send_stored(self) -> None:
        """Send STORED to the master if the durable part of the log has changed."""
        if not self.adopted or self.journal.stored < 0 or self.master == self.context.me:
            return
        if self.last_ack != (self.epoch, self.journal.stored):
            self.last_ack = (self.epoch, self.journal.stored)
            self.context.send(self.master, Stored(self.epoch, self.journal.stored, self.context.disk_id))

    def on_tick(self, timeout_s: float) -> None:
        """Fetch missing entries if the log has not grown since the last tick, and retry a fetch that timed out."""
        stuck, self.tail_at_tick = self.tail_at_tick == self.journal.tail, self.journal.tail
        if self.transfer is not None:
            if not self.transfer.is_tied and self.transfer.source not in (self.master, *self.context.links):
                timeout_s /= 2  # its link may be opening, but the member may as well be down
            if max(self.journal.stored, 0) < self.journal.tail:  # the next request may wait for the write
                self.transfer.asked_s = max(self.transfer.asked_s, self.context.now_s)
            elif self.context.now_s - self.transfer.asked_s > timeout_s:
                self.context.reach(CoverageProbe.FETCHED_AGAIN_AFTER_TIMEOUT)
                self._ask_again(self.transfer, timeout_s)
            return
        if self.adopted and self.ordered <= self.journal.tail:
            self.sources.on_caught_up()
        stuck = stuck and self.ordered > self.journal.tail and self.journal.may_grow
        if stuck and self.adopted and self.master != self.context.me:
            self.context.reach(CoverageProbe.STUCK_LOG_FETCHED)
            self._forget_appended()
            self._fetch_missing()

    def _fetch_missing(self) -> None:
        if self._is_next_queued():
            return
        tail, last = self.journal.tail, self._end_of_gap()
        self._begin(Transfer(self.sources.choose(self.master, last - tail), self.epoch, self.epoch, tail, last, 0))

    def _end_of_gap(self) -> int:
        """Return the last seq to fetch, so that entries which are buffered or in transit do not arrive twice."""
        first = count = size_bytes = 0
        for seq in sorted(self.ahead):
            if seq != first + count:
                first, count, size_bytes = seq, 0, 0
            if (entry := self._entry(self.ahead[seq])) is not None:
                count, size_bytes = count + 1, size_bytes + payload_bytes(entry)
            if first > self.journal.tail + 1 and (count >= WINDOW_ENTRIES or size_bytes >= SKIPPED_BYTES):
                return first - 1
        is_only_late = self.journal.tail + 1 == self.transit.seq <= self.delivered
        return self.delivered if is_only_late else self.ordered


def _without_payload(order: Order) -> Order:
    """Return ``order`` with its embedded flight replaced by the flight's id."""
    return msgspec.structs.replace(order, flight=order.flight_id, proposal=None)

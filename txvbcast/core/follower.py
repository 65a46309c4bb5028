"""A follower's log: START, ORDER, COMMITTED, and what is missing."""

from __future__ import annotations

import math
from collections.abc import Callable

import attrs
import msgspec

from txvbcast.core import epochs
from txvbcast.core.catchup import WINDOW_BYTES, WINDOW_ENTRIES, Transfer
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.inputs import SnapshotChunkStored
from txvbcast.core.journal import Journal, payload_bytes
from txvbcast.core.master_term import accepted_part, fits
from txvbcast.core.participant import Participant
from txvbcast.core.signals import Advanced
from txvbcast.errors import StateDiffers
from txvbcast.wire.messages import (
    Entries,
    Entry,
    FetchRefused,
    MembersEntry,
    Order,
    SnapshotChunk,
    Start,
    Stored,
    WantStart,
)

#: Orders kept while something before them is missing; the rest is fetched later.
AHEAD_MAX = 10_000
#: Who lacks more entries asks another member than the master, which has enough to do.
SPARED_ENTRIES = 4 * WINDOW_ENTRIES
#: The pause after a corrupt snapshot if there is no other member left to ask.
RETRY_S = 10.0


@attrs.define(eq=False)
class Follower:
    """What a node does with the log of the master it follows.

    :ivar epoch: of the master heard last; its log may not be adopted yet. 0 for none.
    :ivar master: the node whose epoch this is.
    :ivar ordered, committed, everywhere: what that master has said of its log.
    :ivar risen: ``everywhere`` is higher than what was told last.
    :ivar said: the epoch and seq of the last STORED.
    :ivar beat: the number of that master's last heartbeat.
    :ivar ahead: its orders, by seq, that cannot be appended yet.
    :ivar founding: the entry that the log which is being adopted ends with, if that has founded it.
    :ivar avoided: members that have rejected a request or sent a corrupt snapshot since the last complete transfer.
    """

    context: ReplicaContext
    journal: Journal
    proposals: Participant
    epoch: int = 0
    master: int = 0
    ordered: int = 0
    committed: int = 0
    everywhere: int = 0
    risen: bool = False
    ahead: dict[int, Order] = attrs.field(factory=dict)
    transfer: Transfer | None = None
    founding: MembersEntry | None = None
    tail_at_tick: int = -1
    said: tuple[int, int] = (0, 0)
    beat: int = 0
    avoided: set[int] = attrs.field(factory=set)

    @property
    def adopted(self) -> bool:
        """Whether this node's log is that of the epoch it follows, and it has promised nothing higher."""
        return self.epoch != 0 and self.epoch == self.journal.log_epoch == self.journal.promised

    @property
    def _has_log(self) -> bool:
        return self.adopted and (self.transfer is None or not self.transfer.adopting)

    def follow(self, epoch: int) -> None:
        """A master of ``epoch`` was heard, perhaps for the first time."""
        if epoch == self.epoch:
            return
        if self.ahead:
            self.context.reach(CoverageProbe.ORDERS_FORGOTTEN_WITH_EPOCH)
        if self.transfer is not None:
            self.context.reach(CoverageProbe.TRANSFER_DROPPED_FOR_NEW_MASTER)
        self.epoch, self.master = epoch, epochs.master_of(epoch)
        self.ordered = self.committed = self.everywhere = self.beat = 0
        self.risen = False
        self.ahead.clear()
        self.avoided.clear()
        self.transfer = None

    # --- adopting a log ------------------------------------------------------------

    def on_start(self, start: Start) -> None:
        """The log that this epoch starts with."""
        self._check_origin(start)
        journal = self.journal
        if start.epoch > journal.log_epoch:
            journal.check_includes_committed(self.master, start.runs, start.last)
        if journal.log_epoch == start.epoch:
            self.said = (0, 0)  # over an earlier link it may be lost
            self.say_stored()
            return
        if self.transfer is not None and self.transfer.adopting == start.epoch:
            self.context.reach(CoverageProbe.START_REPEATED_DURING_ADOPTION)
            return
        journal.promised = start.epoch  # durable with the first thing that is written of this log
        # What was ordered in this epoch comes after the adoption: this node's STORED counts for it piece by piece.
        is_growing = bool(start.runs) and start.runs[-1].epoch == start.epoch
        last = start.runs[-1].first - 1 if is_growing else start.last
        match = journal.matching(start.base, start.runs, last)
        self.ordered = max(self.ordered, start.last)
        self.transfer = Transfer(self._source(last - match), start.epoch, start.epoch, match, last, start.epoch)
        self.founding = start.founding or None
        self._go_on()

    def _check_origin(self, start: Start) -> None:
        """Whoever has a restored log goes on with those who found it anew, and with nobody else.

        :raises StateDiffers: they have begun without this node, so its log may be another one than theirs.
        """
        if not self.journal.table.is_restored:
            return
        context = self.context
        bootstrap_members = start.founding.rows if start.founding else ()
        named = {row.disk_id for row in bootstrap_members if row.node_id == context.me}
        if named.isdisjoint({context.disk_id, *context.was.split()}):
            raise StateDiffers(
                "this node was restored from a backup, and its cluster has begun without it; only a new cluster can "
                "begin with a backup"
            )

    def on_entries(self, entries: Entries) -> None:
        """A window of what was asked for."""
        transfer = self._transfer_wanted()
        if transfer is not None and transfer.take(entries):
            if not transfer.complete:
                self.context.reach(CoverageProbe.SEVERAL_WINDOWS_FETCHED)
            self._go_on()

    def on_state_piece(self, piece: SnapshotChunk) -> None:
        """A part of a state, because entries that are missing here are kept no longer."""
        transfer = self._transfer_wanted()
        if transfer is not None and transfer.on_piece(self.context, self.journal, piece):
            self._go_on()

    def on_state_taken(self, event: SnapshotChunkStored) -> None:
        """A piece is on disk, or the whole state is loaded."""
        transfer = self._transfer_wanted()
        if transfer is None or event.name != transfer.name:
            return
        if event.is_corrupt:
            self._change_source(transfer)
        elif transfer.on_taken(self.context, event):
            self._go_on()

    def _transfer_wanted(self) -> Transfer | None:
        """What is under way; a higher promise made meanwhile ends that."""
        if self.transfer is not None and self.transfer.epoch < self.journal.promised:
            self.context.reach(CoverageProbe.TRANSFER_DROPPED_FOR_PROMISE)
            self.transfer = None
        return self.transfer

    def on_fetch_refused(self, refused: FetchRefused) -> None:
        """The master has another log by now: what is wanted is its Start.  Another member may not have its log yet."""
        transfer = self.transfer
        if transfer is None or (transfer.epoch, transfer.log_epoch) != (refused.epoch, refused.log_epoch):
            return
        self._avoid(transfer.source)
        if transfer.source != self.master:
            self._ask_master(transfer)
        else:
            self.context.reach(CoverageProbe.FETCH_REFUSED_BY_MASTER)
            self.transfer = None
            self.want_start()

    def _source(self, missing: int) -> int:
        """Whom to ask for so many entries."""
        others = self.context.links.keys() - {self.master} - self.avoided
        spares_master = missing > SPARED_ENTRIES or self.master in self.avoided
        return max(others, default=self.master) if spares_master else self.master

    def _avoid(self, source: int) -> bool:
        """Prefer other members to ``source``.  Return False if none is left; all are then tried again."""
        self.avoided.add(source)
        if self.context.links.keys() <= self.avoided:
            self.avoided.clear()
        return bool(self.avoided)

    def _change_source(self, transfer: Transfer) -> None:
        """Start over with another member after a corrupt snapshot, or after a pause if there is none."""
        has_other = self._avoid(transfer.source)
        transfer.source, transfer.name, transfer.offset = self._source(0), "", 0
        if has_other:
            self.context.send(transfer.source, transfer.fetch(self.context.now_s))
        else:
            transfer.asked_s = self.context.now_s + RETRY_S  # on_tick asks again

    def _ask_master(self, transfer: Transfer) -> None:
        """Whoever was asked does not help, or not soon enough."""
        if transfer.source != self.master:
            self.context.reach(CoverageProbe.MASTER_ASKED_INSTEAD)
            transfer.source, transfer.name, transfer.offset = self.master, "", 0
        self.context.send(self.master, transfer.fetch(self.context.now_s))

    def want_start(self) -> None:
        """Ask for the Start of the epoch followed, unless its log is here or on its way."""
        if self.epoch != self.journal.log_epoch and self.transfer is None:
            self.context.send(self.master, WantStart(self.epoch))

    def _go_on(self) -> None:
        transfer = self.transfer
        assert transfer is not None
        if not transfer.adopting and transfer.got and transfer.got[0].seq <= self.journal.tail:
            self.context.reach(CoverageProbe.ORDERED_WHILE_FETCHED)
        if not transfer.go_on(self.context, self.journal, self.committed):
            return
        self.transfer = None
        self.avoided.clear()
        if transfer.adopting:
            found = self._found() if transfer.next_seq == transfer.last + 1 else None  # else it is in the state
            self.journal.adopt(transfer.match, transfer.got, transfer.adopting, found, transfer.state)
        else:
            self.journal.append(transfer.got)
        self._forget_appended()
        self.drain()
        if transfer.adopting and self.ordered > self.journal.tail and self.transfer is None and not self.ahead:
            self._fetch_missing()

    def _found(self) -> Callable[[], MembersEntry] | None:
        founding = self.founding
        if founding is None:
            return None
        self.context.reach(CoverageProbe.FOUNDING_ADOPTED)
        return lambda: founding

    def _forget_appended(self) -> None:
        self.ahead = {seq: order for seq, order in self.ahead.items() if seq > self.journal.tail}

    def on_link(self, peer: int) -> None:
        """A request over an earlier link may be lost."""
        if self.transfer is not None and self.transfer.source == peer and self.transfer.asked_s < math.inf:
            self.context.reach(CoverageProbe.FETCHED_AGAIN_OVER_NEW_LINK)
            self.context.send(peer, self.transfer.fetch(self.context.now_s))

    # --- growing with it -----------------------------------------------------------

    def on_order(self, order: Order, is_awaited: bool = True) -> None:
        """A place of the log, from the master followed.

        :param is_awaited: False: nobody here waits for what it calls committed.  That is performed when the disk has
            answered, for which the master waits.
        """
        if order.proposal is not None and order.proposal.id.origin != self.master:  # only its origin proposes a flight
            order = _by_name(order)
        self.heard(order.seq, order.committed, order.everywhere)
        if order.seq > self.journal.tail and len(self.ahead) < AHEAD_MAX:
            self.ahead[order.seq] = order
        self.drain(is_awaited)
        if order.proposal is not None and order.seq in self.ahead:
            self.proposals.on_propose(order.proposal, voting=False)  # its payload is held, unless too much is
            self.ahead[order.seq] = _by_name(order)

    def heard(self, ordered: int, committed: int, everywhere: int) -> None:
        """The master's watermarks."""
        self.ordered = max(self.ordered, ordered)
        self.committed = max(self.committed, committed)
        if everywhere > self.everywhere:
            self.everywhere, self.risen = everywhere, True

    def drain(self, is_awaited: bool = True) -> None:
        """Append what can be appended, and believe what is committed of it, as :meth:`on_order` says.

        Of much that has gathered it takes one window, and the next one when that is on disk: all of it at once would
        hold up this node, and whoever shares its disk.
        """
        if not self._has_log:
            if self.ahead:
                self.context.reach(CoverageProbe.ORDERED_BEFORE_ADOPTION)
            if self.committed > self.journal.committed:
                self.context.reach(CoverageProbe.COMMITTED_NOT_BELIEVED)
            return
        self.journal.append(self._take_window())
        if is_awaited or not self.journal.writing:
            self.believe()
        if self.ahead and self.journal.tail + 1 not in self.ahead and self.transfer is None:
            # A master orders over one link, so what lies before these orders was sent before that link, or before
            # the fetch that is over now: none will bring it, and a voter that waits here holds up the commits.
            self.context.reach(CoverageProbe.GAP_BEFORE_ORDERS)
            self._fetch_missing()

    @property
    def has_news(self) -> bool:
        """Whether :meth:`believe` may have something to do."""
        return self.committed > self.journal.committed or self.risen

    def believe(self) -> None:
        """Have that performed which the master has called committed, as far as the adopted log has it."""
        if self._has_log and (self.journal.commit(self.committed) or self.risen):
            self.risen = False
            self.context.signal(Advanced())

    def _take_window(self) -> list[Entry]:
        """The entries that come next, as far as their orders and payloads are here, but no more than a window."""
        entries: list[Entry] = []
        space = WINDOW_BYTES
        seq = self.journal.tail + 1
        if seq in self.ahead:
            self.journal.check_hash(self.master, seq - 1, self.ahead[seq].parent)
        while seq in self.ahead and space > 0 and len(entries) < WINDOW_ENTRIES:
            entry = self._entry(self.ahead[seq])
            if entry is None:
                break
            del self.ahead[seq]
            entries.append(entry)
            seq += 1
            if seq in self.ahead:  # mostly there is but one, whose bytes need not be counted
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
        held = self.proposals.held.get(fid) if fid is not None else None
        if held is None or not fits(held.core.flight, order.accepted):
            self.context.reach(CoverageProbe.ORDERED_WITHOUT_PAYLOAD)
            return None  # the payload is still on its way, or will be fetched
        return Entry(order.seq, order.epoch, flight=accepted_part(held.core.flight, order.accepted))

    def say_stored(self) -> None:
        """Tell the master what is on disk."""
        if not self.adopted or self.journal.stored < 0 or self.master == self.context.me:
            return
        if self.said != (self.epoch, self.journal.stored):
            self.said = (self.epoch, self.journal.stored)
            self.context.send(self.master, Stored(self.epoch, self.journal.stored, self.context.disk_id))

    def on_tick(self, timeout_s: float) -> None:
        """Fetch what is missing since the last tick; ask again for what does not come."""
        stuck, self.tail_at_tick = self.tail_at_tick == self.journal.tail, self.journal.tail
        if self.transfer is not None:
            if self.context.now_s - self.transfer.asked_s > timeout_s:
                self.context.reach(CoverageProbe.FETCHED_AGAIN_AFTER_TIMEOUT)
                self._ask_master(self.transfer)
            return
        if self.adopted and self.master != self.context.me and self.ordered > self.journal.tail and stuck:
            self.context.reach(CoverageProbe.STUCK_LOG_FETCHED)
            self._forget_appended()
            self._fetch_missing()

    def _fetch_missing(self) -> None:
        source, tail = self._source(self.ordered - self.journal.tail), self.journal.tail
        self.transfer = Transfer(source, self.epoch, self.epoch, tail, self.ordered, 0)
        self._go_on()


def _by_name(order: Order) -> Order:
    """Without the flight that it carries."""
    return msgspec.structs.replace(order, flight=order.flight_id, proposal=None)

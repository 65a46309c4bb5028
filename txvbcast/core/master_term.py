"""A master's term: ORDER, STORED, ``committed`` and ``everywhere``.

A term lasts one epoch; nothing in it is carried over to the next.
"""

from __future__ import annotations

from collections import deque
from itertools import repeat

import attrs
import msgspec
from msgspec import UNSET

from txvbcast.core.context import NEWS, ReplicaContext
from txvbcast.core.effects import SetTimer
from txvbcast.core.journal import Journal
from txvbcast.core.membership_table import is_quorum, is_same_disk, majority_watermark
from txvbcast.core.signals import Advanced
from txvbcast.wire import messages
from txvbcast.wire.messages import Entry, Flight, MembersEntry, Mode, Order, StandingEntry, Start

#: Stands for the id of every member.
EVERYBODY = 0
#: Members that wait for nothing may have watchers.  They hear of a commit at once, but no more often than this, and not
#: as long as orders tell them.
NEWS_S = 0.005
#: Whoever commits more in one go is likely to go on, and the others are to store that first.
NEWS_BYTES_MAX = 16 << 10


@attrs.define(eq=False)
class MasterTerm:
    """What the master of ``epoch`` knows and does.

    :ivar start_last: the last seq of the log that the epoch started with.
    :ivar bootstrap_members: where the log has no voters, the members all of whom must have it before anything follows.
    :ivar founding: the entry that names their disks; None where the epoch began without one.
    :ivar stored: per member the seq up to which it has the log of this epoch on disk.
    :ivar opened: a majority of the voters (all founders) has the log that the epoch started with.
    :ivar paused: why flights are not ordered at the moment, empty when they are.
    :ivar sticky: an operator chose this master, so it does not hand back by itself.
    :ivar at_commit, at_everywhere: who waits to hear that this seq is committed, or held everywhere: a member, or
        EVERYBODY.
    :ivar hastened: who is to hear what there is at the end of this turn.
    :ivar news_at: what was committed when the timer NEWS was set; None: it is not.
    """

    context: ReplicaContext
    journal: Journal
    epoch: int
    start_last: int
    bootstrap_members: set[int] = attrs.field(factory=set)
    founding: MembersEntry | None = None
    sticky: bool = False
    opened: bool = False
    paused: str = ""
    everywhere: int = 0
    stored: dict[int, int] = attrs.field(factory=dict)
    told_committed: int = 0
    told_everywhere: int = 0
    at_commit: deque[tuple[int, int]] = attrs.field(factory=deque)
    at_everywhere: deque[tuple[int, int]] = attrs.field(factory=deque)
    hastened: set[int] = attrs.field(factory=set)
    news_at: int | None = None

    def start_message(self) -> Start:
        """The log that the others must adopt."""
        base, runs = self.journal.runs()
        return Start(self.epoch, base, runs, self.journal.tail, self.founding or UNSET)

    def open(self) -> None:
        """A majority has the log that the epoch started with: whoever waits for something in it hears of it."""
        self.opened = True
        self.at_everywhere.appendleft((self.start_last, EVERYBODY))
        self.notify_now(EVERYBODY)
        if self.bootstrap_members:
            self.count()
            if self.founding is not None:
                self.order_members(MembersEntry((), reason="every member has stored the log"))

    @property
    def waits(self) -> str:
        """Why nothing can be ordered now, empty when it can."""
        if self.bootstrap_members and not self.opened:
            return "every member has to store the log first"
        if self.journal.names_disk:
            return "an entry that names a disk is not committed yet"
        return self.paused

    # --- ordering ------------------------------------------------------------------

    def order_flight(self, flight: Flight, accepted: tuple[int, ...] | None) -> None:
        """Give the flight the next place of the log and tell everybody."""
        entry = Entry(self.journal.tail + 1, self.epoch, flight=accepted_part(flight, accepted))
        # Nobody votes on what comes before having applied it; in broadcast only the coordinator's clients wait.
        if flight.mode.voted:
            self.at_commit.append((entry.seq, EVERYBODY))
        elif flight.id.origin != self.context.me:
            self.at_commit.append((entry.seq, flight.id.origin))
        if flight.mode is Mode.THREE_PHASE:
            self.at_everywhere.append((entry.seq, flight.id.origin))
        watermarks = self._watermarks()
        if flight.id.origin == self.context.me and not flight.mode.voted:
            order = Order(self.epoch, entry.seq, *watermarks, proposal=flight)
        else:
            order = Order(self.epoch, entry.seq, *watermarks, flight=flight.id, accepted=accepted)
        self._order(entry, order)

    def order_standing(self, standing: StandingEntry) -> None:
        """Put a change of a member's standing in the log and tell everybody."""
        entry = Entry(self.journal.tail + 1, self.epoch, standing=standing)
        self.at_commit.append((entry.seq, EVERYBODY))
        self._order(entry, Order(self.epoch, entry.seq, *self._watermarks(), standing=standing))

    def order_members(self, members: MembersEntry) -> None:
        """Put in the log which disks and programs members have, and tell everybody."""
        entry = Entry(self.journal.tail + 1, self.epoch, members=members)
        for row in members.rows:
            if not is_same_disk(self.journal.table[row.node_id].disk_id, row.disk_id):
                self.stored.pop(row.node_id, None)  # what its last disk had
        self.at_commit.append((entry.seq, EVERYBODY))
        self._order(entry, Order(self.epoch, entry.seq, *self._watermarks(), members=members))

    def _order(self, entry: Entry, order: Order) -> None:
        order = msgspec.structs.replace(order, parent=self.journal.chain.last or UNSET)
        self.journal.append((entry,))
        self.context.send_others(order)

    def _watermarks(self) -> tuple[int, int]:
        self.told_committed, self.told_everywhere = self.journal.committed, self.everywhere
        return self.told_committed, self.told_everywhere

    # --- counting ------------------------------------------------------------------

    def on_stored(self, node_id: int, seq: int) -> None:
        """A member (or this node's own disk) has the log of this epoch up to ``seq``."""
        if seq > self.journal.tail or seq <= self.stored.get(node_id, -1):
            return
        self.stored[node_id] = seq
        self.count()

    def count(self) -> None:
        """Work out ``committed`` and ``everywhere`` anew."""
        reached = majority_watermark(self.journal.table.voters, self.stored)
        # Before a majority has all of the log that the epoch started with, a prefix of it
        # held by a majority may still be overtaken: nothing below start_last counts.
        may_commit = reached >= self.start_last and (self.opened or not self.bootstrap_members)
        rose = may_commit and self.journal.commit(reached)
        everywhere = self._held_everywhere()
        if everywhere > self.everywhere:
            self.everywhere = everywhere
            rose = rose or _is_reached(self.at_everywhere, everywhere)
        if rose:
            self.context.signal(Advanced())
            if self.news_at is None:
                self._hold_news()
                if self.journal.bytes_above(self.told_committed) <= NEWS_BYTES_MAX:
                    self.notify_now(EVERYBODY)
            if self._is_awaited():
                self.context.need_turn()

    def _is_awaited(self) -> bool:
        """Whether somebody who is not told yet waits for what is committed, or held everywhere, by now."""
        return _is_reached(self.at_commit, self.journal.committed) or _is_reached(self.at_everywhere, self.everywhere)

    def _awaited(self) -> tuple[tuple[deque[tuple[int, int]], int], ...]:
        return (self.at_commit, self.journal.committed), (self.at_everywhere, self.everywhere)

    def has_majority(self) -> bool:
        """Whether a majority of the voters, or all founders, have the log that the epoch started with."""
        return (
            not self.missing_founders
            if self.bootstrap_members
            else is_quorum(self.journal.table.voters, self._holders())
        )

    @property
    def missing_founders(self) -> set[int]:
        """The founders who have not stored that log yet."""
        return self.bootstrap_members - self._holders() if self.bootstrap_members else self.bootstrap_members

    def _holders(self) -> set[int]:
        return {node_id for node_id, seq in self.stored.items() if seq >= self.start_last}

    def _held_everywhere(self) -> int:
        # A member leaves the count when its STANDING commits and enters it with its
        # STANDING(normal) in the log: so it counts while either table has it normal.
        table, committed_table = self.journal.table, self.journal.committed_table
        normal = table.normal if table is committed_table else table.normal | committed_table.normal
        lowest = min(map(self.stored.get, normal, repeat(0)), default=0)
        return min(lowest, self.journal.committed)

    # --- telling -------------------------------------------------------------------

    def notify_now(self, node_id: int) -> None:
        """Let a member, or EVERYBODY, hear at the end of the turn what is committed by then."""
        self.hastened.add(node_id)
        self.context.need_turn()

    def _hold_news(self) -> None:
        self.news_at = self.journal.committed
        self.context.out.append(SetTimer(NEWS, NEWS_S))

    def on_news_due(self) -> None:
        """The timer NEWS has fired."""
        news_at, self.news_at = self.news_at, None
        if news_at is None:
            return  # an earlier term has set it
        if self.told_committed > news_at:
            self._hold_news()
        elif self.journal.committed > self.told_committed:
            self._hold_news()
            self.notify_now(EVERYBODY)

    def tell_whom_it_concerns(self) -> None:
        """Send COMMITTED to those who wait for it."""
        if not self.hastened and not self._is_awaited():
            return
        whom, self.hastened = self.hastened, set()
        for waiting, reached in self._awaited():
            while waiting and waiting[0][0] <= reached:
                whom.add(waiting.popleft()[1])
        if EVERYBODY in whom or whom.issuperset(self.context.others):
            self.tell_everybody()
        elif self._has_news():
            for node_id in sorted(whom - {self.context.me}):
                self.context.send(node_id, self._committed())

    def tell_everybody(self) -> None:
        """Send COMMITTED unless an ORDER has carried the same news already."""
        if self._has_news():
            self.context.send_others(self._committed())
            self._watermarks()

    def take_leave_of(self, node_id: int) -> None:
        """Let a member that was removed hear that this is committed: the last that is said to it."""
        self.context.send(node_id, self._committed())

    def _has_news(self) -> bool:
        return (self.journal.committed, self.everywhere) != (self.told_committed, self.told_everywhere)

    def _committed(self) -> messages.Committed:
        return messages.Committed(self.epoch, self.journal.committed, self.everywhere)


def _is_reached(waiting: deque[tuple[int, int]], seq: int) -> bool:
    """Whether somebody waits for ``seq`` or one before it."""
    return bool(waiting) and waiting[0][0] <= seq


def accepted_part(flight: Flight, accepted: tuple[int, ...] | None) -> Flight:
    """The flight as it stands in the log: only what was accepted."""
    if accepted is None:
        return flight
    return msgspec.structs.replace(flight, items=tuple(flight.items[index] for index in accepted), indices=accepted)


def fits(flight: Flight, accepted: tuple[int, ...] | None) -> bool:
    """Whether ``accepted`` names some items of ``flight``, each once and in order."""
    if accepted is None:
        return True
    rising = all(one < other for one, other in zip(accepted, accepted[1:], strict=False))
    return bool(accepted) and rising and accepted[0] >= 0 and accepted[-1] < len(flight.items)

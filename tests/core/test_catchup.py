"""A log that a node adopts comes in windows: each is written and performed before the next one is asked for."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

import msgspec
from twisted.trial import unittest

from tests.core.samples import config, entry, flight, only, stored
from txvbcast.core import epochs, membership_table
from txvbcast.core.compacted_prefix import CompactedPrefix, OriginFlights, SnapshotInfo
from txvbcast.core.context import TURN
from txvbcast.core.effects import (
    Apply,
    Effect,
    Install,
    Persist,
    Prepare,
    ReadLog,
    ReadSnapshot,
    ReceiveSnapshotChunk,
    Release,
    ReplyUnknown,
    Send,
)
from txvbcast.core.inputs import (
    LogRead,
    Persisted,
    Prepared,
    Received,
    Restored,
    SnapshotChunkStored,
    SnapshotRead,
    StoredState,
    Submitted,
    TimerFired,
)
from txvbcast.core.participant import LAGGING_BYTES_MAX
from txvbcast.core.replica import Replica
from txvbcast.wire.messages import (
    Claim,
    ClaimWhy,
    Committed,
    Entries,
    Entry,
    Fetch,
    FetchRefused,
    FetchSnapshot,
    FlightId,
    Grant,
    Handoff,
    Label,
    MembersEntry,
    Message,
    Mode,
    Order,
    Propose,
    Run,
    SnapshotChunk,
    Start,
    Stored,
)

Kind = TypeVar("Kind", bound=Message)

FIRST, SECOND, THIRD = epochs.pair(1, 1), epochs.pair(2, 3), epochs.pair(3, 1)


class PieceCase(unittest.SynchronousTestCase):
    """Node 2 of three, with a disk that answers when it is told to."""

    def setUp(self) -> None:
        self.begin(stored())

    def begin(self, state: StoredState, entries: tuple[Entry, ...] = ()) -> None:
        """Start with what a disk holds."""
        self.replica = Replica(config(2), state)
        self.journal = self.replica.journal
        self.replica.step(0.0, Restored(entries, last=True))

    def receive(self, peer: int, message: Message) -> list[Effect]:
        """What comes of a message before the disk has answered."""
        return self.replica.step(0.0, Received(peer, message))

    def sync(self, effects: Iterable[Effect]) -> list[Effect]:
        """What comes of the disk's answers to all writes among ``effects``."""
        return [
            effect
            for write in only(Persist, list(effects))
            for effect in self.replica.step(0.0, Persisted(write.token))
        ]

    def take(self, peer: int, message: Message) -> list[Effect]:
        """The same as both."""
        effects = self.receive(peer, message)
        return effects + self.sync(effects)

    def sent(self, effects: list[Effect], kind: type[Kind]) -> list[Kind]:
        """What of one kind was sent."""
        return only(kind, [effect.message for effect in only(Send, effects)])

    def pieces(self, first: int, last: int, epoch: int = FIRST, number: int = 0) -> tuple[Entry, ...]:
        """Entries of flights whose numbers begin after ``number``."""
        return tuple(entry(seq, flight(number + seq), epoch) for seq in range(first, last + 1))

    def own(self, count: int) -> None:
        """Let the log have so many entries of the first epoch, none of which is known to be committed."""
        self.take(1, Start(FIRST, 0, (), 0))
        self.journal.append(self.pieces(1, count))
        self.sync(self.replica.context.out)
        self.replica.context.out.clear()


class FormerMemberTests(PieceCase):
    """The log speaks of a member that is in no configuration any more."""

    def test_restored(self) -> None:
        """What it says of it is read, and means nothing."""
        gone = membership_table.initial([9])[9]
        told = (
            Entry(1, FIRST, standing=gone.entry),
            Entry(2, FIRST, members=MembersEntry((gone.row(disk_id="its disk"),), reason="it has another disk")),
            entry(3, flight(3), FIRST),
        )
        self.begin(stored(log_epoch=FIRST, last_seq=3, committed=3), told)
        self.assertEqual(self.journal.applied, 3)
        self.assertEqual([member.node_id for member in self.journal.applied_table.members], [1, 2, 3])


class FollowerTests(PieceCase):
    """A node that hears START."""

    def test_pieces(self) -> None:
        """Each is written, and performed as far as the master calls it committed; only with the last one it counts."""
        start = self.receive(3, Start(SECOND, 0, (Run(1, FIRST),), 6))
        self.assertEqual(self.sent(start, Fetch), [Fetch(SECOND, SECOND, 1, 6)])
        self.take(3, Committed(SECOND, 5, 0))
        for first, last, performed in ((1, 2, [1, 2]), (3, 4, [3, 4])):
            out = self.receive(3, Entries(SECOND, SECOND, self.pieces(first, last)))
            (write,) = only(Persist, out)
            self.assertEqual((write.promised_epoch, write.log_epoch, len(write.entries)), (SECOND, None, 2))
            self.assertEqual([effect.entry.seq for effect in only(Apply, out)], performed)
            self.assertEqual(self.sent(out, Fetch), [], "the next one before this one is written")
            out = self.sync(out)
            self.assertEqual(self.sent(out, Fetch), [Fetch(SECOND, SECOND, last + 1, 6)])
            self.assertEqual(self.sent(out, Stored), [])
        out = self.receive(3, Entries(SECOND, SECOND, self.pieces(5, 6)))
        self.assertEqual([write.log_epoch for write in only(Persist, out)], [SECOND])
        self.assertEqual([effect.entry.seq for effect in only(Apply, out)], [5])
        self.assertEqual(self.sent(self.sync(out), Stored), [Stored(SECOND, 6, "disk")])

    def test_never_shorter(self) -> None:
        """Own entries that differ stay until there are as many in their place: others compare logs by their length."""
        self.own(4)
        self.take(3, Start(SECOND, 0, (Run(1, FIRST), Run(2, SECOND - 1)), 9))
        for seq in (2, 3):
            out = self.take(3, Entries(SECOND, SECOND, self.pieces(seq, seq, SECOND - 1, 9)))
            self.assertEqual(only(Persist, out), [])
            self.assertEqual(self.sent(out, Fetch), [Fetch(SECOND, SECOND, seq + 1, 9)])
        (write,) = only(Persist, self.take(3, Entries(SECOND, SECOND, self.pieces(4, 4, SECOND - 1, 9))))
        self.assertEqual((write.truncate_from, [each.seq for each in write.entries]), (2, [2, 3, 4]))
        self.assertEqual((self.journal.log_epoch, self.journal.tail), (FIRST, 4))

    def test_long_history(self) -> None:
        """Where the runs of START begin too late, own entries are compared with those that come, one by one."""
        self.own(4)
        out = self.take(3, Start(SECOND, 3, (Run(4, FIRST),), 6))
        self.assertEqual(self.sent(out, Fetch), [Fetch(SECOND, SECOND, 1, 6)])
        self.assertEqual(only(Persist, self.take(3, Entries(SECOND, SECOND, self.pieces(1, 3)))), [])
        (write,) = only(Persist, self.take(3, Entries(SECOND, SECOND, self.pieces(4, 5))))
        self.assertEqual((write.truncate_from, [each.seq for each in write.entries]), (None, [5]))

    def test_committed_only_as_far_as_known(self) -> None:
        """Of own entries that may differ none is taken for what the master calls committed."""
        self.own(4)
        self.take(3, Start(SECOND, 0, (Run(1, FIRST), Run(3, SECOND - 1)), 9))
        out = self.take(3, Committed(SECOND, 9, 0))
        out += self.take(3, Entries(SECOND, SECOND, self.pieces(3, 3, SECOND - 1, 9)))
        self.assertEqual([effect.entry.seq for effect in only(Apply, out)], [1, 2])

    def test_higher_claim(self) -> None:
        """It is granted for the log as it is, under its old epoch; the pieces that come then are not taken."""
        self.take(3, Start(SECOND, 0, (Run(1, FIRST),), 6))
        self.take(3, Entries(SECOND, SECOND, self.pieces(1, 2)))
        (grant,) = self.sent(self.take(1, Claim(THIRD, ClaimWhy.HANDOVER, SECOND)), Grant)
        self.assertEqual((grant.epoch, grant.log_epoch, grant.stored), (THIRD, 0, 2))
        late = self.take(3, Entries(SECOND, SECOND, self.pieces(3, 4)))
        self.assertEqual((only(Persist, late), self.journal.tail), ([], 2))

    def test_payloads_before_their_turn(self) -> None:
        """While it lags it holds a bounded part of them, the first ones; the log brings the rest."""
        self.take(3, Start(SECOND, 0, (Run(1, FIRST),), 6))
        item = bytes(LAGGING_BYTES_MAX // 4)
        for number in range(1, 9):
            later = msgspec.structs.replace(flight(number, origin=3, items=(item,)), seen=6)
            self.take(3, Propose(later))
        proposals = self.replica.proposals
        self.assertEqual(([fid.number for fid in proposals.held], proposals.held_bytes), ([1, 2, 3, 4], 4 * len(item)))
        self.take(3, Committed(SECOND, 7, 0))
        self.take(3, Entries(SECOND, SECOND, self.pieces(1, 6)))
        self.take(3, Order(SECOND, 7, 7, 0, flight=FlightId(3, 1, 1)))
        self.assertEqual((self.journal.applied, proposals.held_bytes), (7, 3 * len(item)))

    def test_restart(self) -> None:
        """It goes on where it was, and no master below its promise is heard meanwhile."""
        self.take(3, Start(SECOND, 0, (Run(1, FIRST),), 6))
        pieces = self.pieces(1, 2)
        (write,) = only(Persist, self.take(3, Entries(SECOND, SECOND, pieces)))
        self.begin(stored(2, promised_epoch=write.promised_epoch, last_seq=2), pieces)
        self.assertEqual(self.take(1, Start(FIRST, 0, (), 0))[0].message.promised, SECOND)  # type: ignore[union-attr]
        out = self.take(3, Start(SECOND, 0, (Run(1, FIRST),), 6))
        self.assertEqual(self.sent(out, Fetch), [Fetch(SECOND, SECOND, 3, 6)])


class CandidateTests(PieceCase):
    """A node that takes over, and lacks much of the best log."""

    def test_pieces(self) -> None:
        """It writes and performs them as a follower does, and is master when it has all."""
        epoch = epochs.pair(2, 2)
        grant = Grant(epoch, FIRST, 5, 3, (1, 2, 3), (Run(1, FIRST),), "disk")
        out = self.take(1, Handoff(epoch, grant, sticky=False))
        self.assertEqual(self.sent(out, Fetch), [Fetch(epoch, FIRST, 1, 5)])
        for seq, performed in ((1, [1, 2]), (3, [3])):
            out = self.receive(1, Entries(epoch, FIRST, self.pieces(seq, seq + 1)))
            self.assertEqual([write.log_epoch for write in only(Persist, out)], [None])
            self.assertEqual([effect.entry.seq for effect in only(Apply, out)], performed)
            self.assertEqual(self.sent(out, Fetch), [])
            self.assertEqual(self.sent(self.sync(out), Fetch), [Fetch(epoch, FIRST, seq + 2, 5)])
        out = self.take(1, Entries(epoch, FIRST, self.pieces(5, 5)))
        self.assertEqual([start.last for start in self.sent(out, Start)], [5, 5])
        self.assertEqual(self.journal.log_epoch, epoch)


class StateTests(PieceCase):
    """Entries that the others do not keep any more are answered with a state."""

    def state(self, seq: int, epoch: int) -> SnapshotInfo:
        """One that stands for entries of one epoch."""
        rows = tuple(membership_table.Member(node_id) for node_id in (1, 2, 3))
        return SnapshotInfo(CompactedPrefix(seq, 0, (Run(1, epoch),), rows, ()), "file")

    def piece(self, state: SnapshotInfo, offset: int = 0) -> SnapshotChunk:
        """Half of it."""
        prefix = state.prefix
        return SnapshotChunk(THIRD, THIRD, "its name", prefix.seq, prefix.epoch, 2, offset, b"x")

    def take_state(self, state: SnapshotInfo) -> list[Effect]:
        """What comes of it when it is loaded."""
        for offset, wanted in ((0, [FetchSnapshot(THIRD, THIRD, "its name", 1)]), (1, [])):
            (taking,) = only(ReceiveSnapshotChunk, self.receive(1, self.piece(state, offset)))
            self.assertEqual(self.receive(1, self.piece(state, offset)), [], "the same piece again")
            loaded = state if offset else None
            out = self.replica.step(0.0, SnapshotChunkStored(taking.piece.name, offset + 1, loaded))
            if not offset:
                self.assertEqual(self.sent(out, FetchSnapshot), wanted)
        return out

    def test_installed(self) -> None:
        """It takes the place of the log in one write, which drops nothing else; then comes the rest of the log."""
        self.own(2)
        self.take(1, Start(THIRD, 0, (Run(1, SECOND),), 9))
        out = self.take_state(self.state(6, SECOND))
        self.assertEqual(only(Install, out), [Install(6)])
        (write,) = only(Persist, out)
        self.assertEqual((write.begin, write.state, write.committed, write.log_epoch), (6, "file", 6, None))
        self.assertEqual((self.journal.applied, self.journal.tail, self.journal.begin), (6, 6, 6))
        self.assertEqual(self.sent(self.sync(out), Fetch), [Fetch(THIRD, THIRD, 7, 9)])
        out = self.take(1, Entries(THIRD, THIRD, self.pieces(7, 9, SECOND)))
        self.assertEqual(self.sent(out, Stored), [Stored(THIRD, 9, "disk")])

    def test_under_a_longer_log(self) -> None:
        """A log that differs and is longer stays until there is as much in its place."""
        self.own(8)
        self.take(1, Start(THIRD, 0, (Run(1, SECOND),), 10))
        out = self.take_state(self.state(6, SECOND))
        self.assertEqual((only(Persist, out), self.journal.tail), ([], 8))
        self.assertEqual(self.sent(out, Fetch), [Fetch(THIRD, THIRD, 7, 10)])
        out = self.take(1, Entries(THIRD, THIRD, self.pieces(7, 7, SECOND)))
        self.assertEqual((only(Persist, out), self.journal.tail), ([], 8))
        out = self.take(1, Entries(THIRD, THIRD, self.pieces(8, 8, SECOND)))
        (write,) = only(Persist, out)
        self.assertEqual((write.truncate_from, write.begin, len(write.entries)), (7, 6, 2))

    def test_higher_claim(self) -> None:
        """A state that comes, or is loaded, after a higher promise is not adopted."""
        state = self.state(6, SECOND)
        pieces = [msgspec.structs.replace(self.piece(state, at), epoch=SECOND, log_epoch=SECOND) for at in (0, 1)]
        for before in (1, 2):
            self.begin(stored())
            self.take(3, Start(SECOND, 0, (Run(1, FIRST),), 9))
            for piece in pieces[:before]:
                self.assertEqual(len(only(ReceiveSnapshotChunk, self.receive(3, piece))), 1)
            self.take(1, Claim(THIRD, ClaimWhy.HANDOVER, SECOND))
            out = [effect for piece in pieces[before:] for effect in self.receive(3, piece)]
            out += self.replica.step(0.0, SnapshotChunkStored("its name", 2, state))
            self.assertEqual((only(ReceiveSnapshotChunk, out), only(Install, out), only(Persist, out)), ([], [], []))

    def test_prepared_flight_behind_it(self) -> None:
        """What was prepared here, and stands in the log behind the state, is performed and not aborted."""
        self.own(8)
        self.replica.own.core.state = "normal"
        voted = flight(100, origin=3, mode=Mode.TWO_PHASE)
        self.assertEqual(len(only(Prepare, self.take(3, Propose(voted)))), 1)
        self.replica.step(0.0, Prepared(voted.id, ()))
        self.take(1, Start(THIRD, 0, (Run(1, SECOND),), 10))
        out = self.take_state(self.state(6, SECOND))
        behind = (entry(7, voted, SECOND), *self.pieces(8, 8, SECOND))
        out += self.take(1, Entries(THIRD, THIRD, behind))
        self.assertEqual(([effect.seq for effect in only(Install, out)], only(Release, out)), ([6], []))
        self.assertIn(voted.id, self.replica.proposals.held)

    def test_not_needed(self) -> None:
        """Where the own log is the same up to there, what it has behind that stays."""
        self.own(8)
        self.take(1, Start(THIRD, 6, (Run(7, FIRST),), 9))  # it has more epochs than it names
        out = self.receive(1, self.piece(self.state(6, FIRST)))
        self.assertEqual((only(ReceiveSnapshotChunk, out), self.journal.tail), ([], 8))
        self.assertEqual(self.sent(out, Fetch), [Fetch(THIRD, THIRD, 7, 9)])

    def test_served(self) -> None:
        """Who asks for what is kept no longer gets the latest state; so does who asks when it is just dropped."""
        self.own(8)
        self.journal.commit(8)
        self.replica.step(0.0, TimerFired(TURN))
        (asked,) = only(ReadLog, self.receive(3, Fetch(FIRST, FIRST, 3, 8)))
        self.journal.drop(5)
        for out in (self.replica.step(0.0, LogRead(asked.token, ())), self.receive(1, Fetch(FIRST, FIRST, 5, 8))):
            (reading,) = only(ReadSnapshot, out)
            self.assertEqual((reading.name, reading.offset), ("", 0))
        out = self.replica.step(0.0, SnapshotRead(reading.token, "my name", 7, FIRST, 3, 0, b"abc"))
        self.assertEqual(
            self.sent(out, SnapshotChunk), [SnapshotChunk(FIRST, FIRST, "my name", 7, FIRST, 3, 0, b"abc")]
        )
        self.assertEqual(len(only(ReadLog, self.receive(1, Fetch(FIRST, FIRST, 6, 8)))), 1)

    def test_no_state(self) -> None:
        """Who asks a member that has a whole log for a piece of a state is told to ask anew."""
        self.own(2)
        out = self.receive(3, FetchSnapshot(FIRST, FIRST, "its name", 1))
        self.assertEqual((len(self.sent(out, FetchRefused)), only(ReadSnapshot, out)), (1, []))

    def test_own_flights(self) -> None:
        """What came of those in the state nobody here knows: their clients hear that."""
        self.own(2)
        self.replica.own.core.state = "normal"
        self.replica.submissions.master = 1
        self.replica.step(0.0, Submitted(7, Mode.BROADCAST, (b"x",), 5.0, (Label(1, "kv"),)))
        self.replica.step(0.0, TimerFired(TURN))
        self.take(1, Start(THIRD, 0, (Run(1, SECOND),), 9))
        state = self.state(6, SECOND)
        seen = msgspec.structs.replace(state.prefix, seen=(OriginFlights(2, 1, 1, (1,)),))
        out = self.take_state(msgspec.structs.replace(state, prefix=seen))
        self.assertEqual([[share.ticket for share in reply.shares] for reply in only(ReplyUnknown, out)], [[7]])

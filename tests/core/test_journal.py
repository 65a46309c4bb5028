"""Tests of the in-memory log: appending, adoption, durability and applying."""

import attrs
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test
from twisted.trial import unittest

from tests.core.samples import (
    E1_1,
    E2_2,
    E3_3,
    context,
    effects,
    entry,
    examples,
    flight,
    journal,
    last_token,
    only,
    signals,
    standing,
    stored,
    to_self,
)
from tests.properties import given
from txvbcast.core.base import journal as journal_module
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.effects import ForgetResults, Persist, Send
from txvbcast.core.base.journal import Journal, SeenFlights
from txvbcast.core.base.membership_table import Member, MembershipTable, initial, with_standing
from txvbcast.core.base.signals import Advanced
from txvbcast.errors import LocalProtocolError
from txvbcast.wire.messages import Entry, Fetch, FetchSnapshot, FlightId, MembersEntry, Read, Run, Standing

AWAY = standing(3, Standing.INACTIVE, change_id=1)
BACK = standing(3, Standing.CATCHING_UP, change_id=1)


class AppendTests(unittest.TestCase):
    """Appending, committing and applying entries."""

    def setUp(self) -> None:
        self.context = context()
        self.journal = journal(self.context)

    def apply(self, upto: int) -> list[tuple[int, bool]]:
        """Commit and apply up to ``upto``, and return each entry's seq and fenced flag."""
        self.journal.commit(upto)
        return [(each.seq, skipped) for each, skipped in self.journal.take_committed()]

    def test_append_is_one_write_that_carries_the_commit_watermark(self) -> None:
        self.journal.append((entry(1), entry(2)))
        self.journal.commit(1)
        self.journal.append((entry(3),))
        self.journal.append(())
        first, second = effects(self.context)
        self.assertEqual(first, Persist(1, entries=(entry(1), entry(2)), committed=0))
        self.assertEqual(second, Persist(2, entries=(entry(3),), committed=1))

    def test_append_with_a_gap_or_overlap_raises(self) -> None:
        self.journal.append((entry(1),))
        for seq in (1, 3):
            with self.assertRaises(LocalProtocolError) as caught:
                self.journal.append((entry(seq),))
            self.assertEqual(str(caught.exception), f"entry {seq} cannot follow entry 1")
        self.assertEqual(self.journal.tail, 1)

    def test_commit_only_rises_and_stops_at_the_end_of_the_log(self) -> None:
        self.journal.append((entry(1), entry(2)))
        self.assertTrue(self.journal.commit(1))
        self.assertFalse(self.journal.commit(1))
        self.assertFalse(self.journal.commit(0))
        self.assertTrue(self.journal.commit(9))
        self.assertEqual(self.journal.committed, 2)

    def test_committed_entries_are_applied_once_in_order(self) -> None:
        self.journal.append((entry(1), entry(2), entry(3)))
        self.assertEqual(self.apply(2), [(1, False), (2, False)])
        self.assertEqual(self.apply(2), [])
        self.assertEqual(self.apply(3), [(3, False)])
        self.assertEqual(self.journal.dispatched, 3)

    def test_applied_seq_and_table_advance_with_each_yielded_entry(self) -> None:
        self.journal.append((entry(1), entry(2, AWAY)))
        self.journal.commit(2)
        for each, _ in self.journal.take_committed():
            self.assertEqual(self.journal.dispatched, each.seq)
            expected = Standing.NORMAL if each.seq == 1 else Standing.INACTIVE
            self.assertIs(self.journal.dispatched_table[3].standing, expected)

    def test_flight_is_located_until_applied_and_finished_afterwards(self) -> None:
        self.journal.append((entry(1, flight(7, origin=2)),))
        name = FlightId(2, 1, 7)
        self.assertEqual((self.journal.where(name), self.journal.finished(name)), (1, False))
        self.apply(1)
        self.assertEqual((self.journal.where(name), self.journal.finished(name)), (None, True))
        self.assertFalse(self.journal.finished(FlightId(2, 1, 8)))
        self.assertFalse(self.journal.finished(FlightId(3, 1, 7)))

    def test_duplicate_flight_is_fenced(self) -> None:
        self.journal.append((entry(1, flight(7)), entry(2, flight(7)), entry(3, flight(8))))
        self.assertEqual(self.journal.where(FlightId(1, 1, 7)), 1)
        self.assertEqual(self.apply(3), [(1, False), (2, True), (3, False)])

    def test_flight_from_before_its_origins_absence_is_fenced(self) -> None:
        self.journal.append((entry(1, AWAY), entry(2, flight(1, origin=3, born=0)), entry(3, flight(2, 3, born=1))))
        self.assertEqual(self.apply(3), [(1, False), (2, True), (3, False)])

    def test_flight_of_an_earlier_incarnation_is_fenced(self) -> None:
        later = standing(3, Standing.NORMAL, incarnation=2)
        self.journal.append((entry(1, later), entry(2, flight(1, origin=3, incarnation=1, born=5))))
        self.assertEqual(self.apply(2), [(1, False), (2, True)])

    def test_flight_of_a_non_member_is_fenced_only_once_the_log_lists_the_members(self) -> None:
        self.assertFalse(self.journal.is_fenced(flight(1, origin=9), self.journal.table))
        rows = [Member(node_id, peer=f"192.0.2.{node_id}:1").row() for node_id in (1, 2, 3)]
        self.journal.append((Entry(1, E1_1, members=MembersEntry(tuple(rows))),))
        self.assertTrue(self.journal.is_fenced(flight(1, origin=9), self.journal.table))
        self.assertFalse(self.journal.is_fenced(flight(1, origin=3), self.journal.table))

    def test_applied_entries_may_be_snapshotted_although_the_log_ends_with_a_bootstrap_entry(self) -> None:
        bootstrap = MembersEntry(tuple(Member(node_id).row() for node_id in (1, 2, 3)), founding=True)
        self.journal.append((entry(1), Entry(2, E1_1, members=bootstrap), Entry(3, E1_1, members=bootstrap)))
        self.assertFalse(self.journal.may_snapshot)
        for seq in 1, 2, 3:
            self.apply(seq)
            self.assertTrue(self.journal.may_snapshot, seq)

    def test_tables_follow_the_applied_committed_and_last_entry(self) -> None:
        self.journal.append((entry(1, AWAY), entry(2), entry(3, BACK)))
        self.journal.commit(1)

        def standings() -> list[Standing]:
            tables = (self.journal.dispatched_table, self.journal.committed_table, self.journal.table)
            return [each[3].standing for each in tables]

        self.assertEqual(standings(), [Standing.NORMAL, Standing.INACTIVE, Standing.CATCHING_UP])
        self.assertEqual([each.seq for each in self.journal.open_standings], [3])
        self.apply(3)
        self.assertEqual(standings(), [Standing.CATCHING_UP] * 3)
        self.assertEqual(self.journal.open_standings, ())
        self.assertEqual(self.journal.table[3].since, 3)

    def test_bytes_above_counts_only_payloads(self) -> None:
        self.journal.append((entry(1, flight(1, items=(b"12345", b"678"))), entry(2, AWAY), entry(3, flight(3))))
        self.assertEqual([self.journal.bytes_above(seq) for seq in range(6)], [12, 4, 4, 0, 0, 0])
        self.apply(3)
        self.assertEqual(self.journal.bytes_above(1), 4)

    def test_restored_entries_are_stored_and_committed_as_recorded(self) -> None:
        self.context.stored = stored(4, promised_epoch=E3_3, log_epoch=E2_2, committed=3, last_seq=4)
        log = journal(self.context)
        log.restore((entry(1), entry(2)))
        self.assertEqual((log.tail, log.stored, log.committed), (2, 2, 2))
        log.restore((entry(3), entry(4, epoch=E2_2)))
        self.assertEqual((log.tail, log.stored, log.committed, log.dispatched), (4, 4, 3, 0))
        self.assertEqual((log.promised, log.log_epoch, log.epoch_at(4)), (E3_3, E2_2, E2_2))
        self.assertEqual(effects(self.context), [], "restored entries must not be written again")


class AdoptionTests(unittest.TestCase):
    """Adopting the log of another epoch."""

    def setUp(self) -> None:
        self.context = context()
        self.journal = journal(self.context)
        self.journal.adopt(0, (), E1_1)
        self.journal.append((entry(1), entry(2, AWAY), entry(3, flight(3)), entry(4, BACK), entry(5, flight(5))))
        self.journal.on_persisted(last_token(self.context))
        effects(self.context)

    def test_adoption_writes_truncation_entries_epoch_and_promise_atomically(self) -> None:
        new = (entry(3, flight(9), epoch=E2_2),)
        self.journal.adopt(2, new, E2_2)
        (write,) = effects(self.context)
        self.assertEqual(write, Persist(3, 3, new, promised_epoch=E2_2, log_epoch=E2_2, committed=0))
        self.assertEqual((self.journal.tail, self.journal.log_epoch, self.journal.promised), (3, E2_2, E2_2))

    def test_log_that_only_lags_is_not_truncated(self) -> None:
        self.journal.adopt(5, (entry(6),), E2_2)
        (write,) = only(Persist, effects(self.context))
        self.assertIsNone(write.truncate_from)
        self.assertEqual(self.journal.tail, 6)

    def test_epoch_below_the_promise_cannot_be_adopted(self) -> None:
        self.journal.promise(E3_3)
        self.assertRaises(LocalProtocolError, self.journal.adopt, 5, (), E2_2)
        self.assertEqual((self.journal.promised, self.journal.log_epoch), (E3_3, self.journal.epoch_at(5)))

    def test_truncation_rolls_back_tables_flights_sizes_and_epochs(self) -> None:
        self.assertIs(self.journal.table[3].standing, Standing.CATCHING_UP)
        self.journal.adopt(2, (), E2_2)
        self.assertIs(self.journal.table[3].standing, Standing.INACTIVE)
        self.assertEqual([each.seq for each in self.journal.open_standings], [2])
        self.assertEqual([self.journal.where(FlightId(1, 1, k)) for k in (1, 3, 5)], [1, None, None])
        self.assertEqual(self.journal.bytes_above(0), 4)
        self.assertEqual([self.journal.epoch_at(seq) for seq in range(5)], [0, E1_1, E1_1, 0, 0])
        self.journal.append((entry(3, flight(5), epoch=E2_2),))
        self.assertEqual(self.journal.where(FlightId(1, 1, 5)), 3)
        self.assertEqual(self.journal.runs(), (0, (Run(1, E1_1), Run(3, E2_2))))

    def test_first_copy_of_a_flight_is_kept_when_the_second_is_dropped(self) -> None:
        self.journal.append((entry(6, flight(3)),))
        self.journal.adopt(5, (), E2_2)
        self.assertEqual(self.journal.where(FlightId(1, 1, 3)), 3)

    def test_dropping_committed_entries_raises(self) -> None:
        self.journal.commit(3)
        with self.assertRaises(LocalProtocolError) as caught:
            self.journal.adopt(2, (entry(3, epoch=E2_2),), E2_2)
        self.assertEqual(str(caught.exception), "cannot truncate the log at entry 3: it is already committed")
        self.assertEqual((self.journal.tail, self.journal.log_epoch), (5, E1_1))
        self.journal.adopt(3, (), E2_2)
        self.assertEqual(self.journal.tail, 3)

    def test_nothing_counts_as_stored_until_the_adoption_is_durable(self) -> None:
        self.journal.append((entry(6),))
        before = last_token(self.context)
        self.journal.adopt(5, (), E2_2)
        self.assertEqual(self.journal.stored, -1)
        adoption = last_token(self.context)
        self.journal.append((entry(6, flight(7), epoch=E2_2),))
        self.assertFalse(self.journal.on_persisted(before))
        self.assertEqual(self.journal.stored, -1)
        self.assertTrue(self.journal.on_persisted(adoption))
        self.assertEqual(self.journal.stored, 5)
        self.assertTrue(self.journal.on_persisted(last_token(self.context)))
        self.assertEqual(self.journal.stored, 6)

    def test_first_adoption_becoming_durable_does_not_count_for_the_second(self) -> None:
        self.journal.adopt(5, (), E2_2)
        first = last_token(self.context)
        self.journal.adopt(4, (), E3_3)
        self.assertFalse(self.journal.on_persisted(first))
        self.assertEqual(self.journal.stored, -1)
        self.assertTrue(self.journal.on_persisted(last_token(self.context)))
        self.assertEqual(self.journal.stored, 4)

    def test_empty_log_counts_as_stored_only_once_its_adoption_is_durable(self) -> None:
        log = journal(context())
        log.adopt(0, (), E1_1)
        self.assertEqual(log.stored, -1)
        self.assertTrue(log.on_persisted(1))
        self.assertEqual(log.stored, 0)


class DurabilityTests(unittest.TestCase):
    """Promises, and effects that wait for the disk."""

    def setUp(self) -> None:
        self.context = context()
        self.journal = journal(self.context)

    def test_promise_takes_effect_at_once_is_persisted_and_never_decreases(self) -> None:
        self.journal.promise(E2_2)
        self.assertEqual(self.journal.promised, E2_2)
        self.assertEqual(effects(self.context), [Persist(1, promised_epoch=E2_2, committed=0)])
        with self.assertRaises(LocalProtocolError):
            self.journal.promise(E1_1)
        self.assertEqual((self.journal.promised, effects(self.context)), (E2_2, []))

    def test_durable_promise_does_not_raise_stored(self) -> None:
        self.journal.promise(E1_1)
        self.assertFalse(self.journal.on_persisted(1))

    def test_deferred_effects_are_released_in_order_after_their_write(self) -> None:
        self.journal.promise(E1_1)
        self.journal.when_durable((Send(2, Read(1)),), (Advanced(),))
        self.journal.append((entry(1),))
        self.journal.append((entry(2),))
        self.journal.when_durable((Send(1, Read(2)), ForgetResults(FlightId(1, 1, 1)), Send(3, Read(3))))
        self.journal.when_durable(signals=(Advanced(),))
        effects(self.context)
        self.assertTrue(self.journal.on_persisted(2))
        self.assertEqual((effects(self.context), signals(self.context)), ([Send(2, Read(1))], [Advanced()]))
        self.assertTrue(self.journal.on_persisted(3))
        self.assertEqual(effects(self.context), [ForgetResults(FlightId(1, 1, 1)), Send(3, Read(3))])
        self.assertEqual(to_self(self.context), [Read(2)], "to itself, not over a link")
        self.assertEqual(signals(self.context), [Advanced()])

    def test_cancelling_fetches_discards_only_the_waiting_fetches_of_that_epoch(self) -> None:
        self.journal.promise(E2_2)
        kept = [Read(1), Fetch(E2_2, E2_2, 1, 5), FetchSnapshot(E2_2, E2_2, "name", 0)]
        for message in (Fetch(E1_1, E1_1, 1, 5), *kept, FetchSnapshot(E1_1, E1_1, "name", 0)):
            self.journal.when_durable((Send(2, message),))
        effects(self.context)
        self.journal.cancel_fetches(E1_1)
        self.journal.on_persisted(1)
        self.assertEqual(effects(self.context), [Send(2, message) for message in kept])

    def test_effects_are_released_at_once_if_no_write_is_outstanding(self) -> None:
        self.journal.when_durable((Send(2, Read(1)),), (Advanced(),))
        self.assertEqual((effects(self.context), signals(self.context)), ([Send(2, Read(1))], [Advanced()]))

    def test_token_completes_all_earlier_writes_and_stale_tokens_are_ignored(self) -> None:
        self.journal.append((entry(1),))
        self.journal.append((entry(2),))
        self.journal.when_durable((Send(2, Read(1)),))
        effects(self.context)
        self.assertTrue(self.journal.on_persisted(2))
        self.assertEqual((self.journal.stored, effects(self.context)), (2, [Send(2, Read(1))]))
        self.assertFalse(self.journal.on_persisted(1))
        self.assertFalse(self.journal.on_persisted(2))
        self.assertEqual((self.journal.stored, effects(self.context)), (2, []))


class SeenFlightsTests(unittest.TestCase):
    """The record of an origin's flights that keeps any from being applied twice."""

    def test_flights_below_the_oldest_outstanding_one_collapse_into_the_floor(self) -> None:
        seen = SeenFlights()
        for each in (flight(1), flight(4, oldest=2), flight(3, oldest=2)):
            seen.add(each)
        self.assertEqual([k for k in range(1, 7) if seen.holds(FlightId(1, 1, k))], [1, 3, 4])
        seen.add(flight(6, oldest=4))
        self.assertEqual([k for k in range(1, 8) if seen.holds(FlightId(1, 1, k))], [1, 2, 3, 4, 6])
        self.assertEqual(seen.above, {4, 6})

    def test_floor_never_decreases(self) -> None:
        seen = SeenFlights()
        seen.add(flight(9, oldest=9))
        seen.add(flight(5, oldest=2))
        self.assertTrue(all(seen.holds(FlightId(1, 1, k)) for k in range(1, 10)))

    def test_new_incarnation_resets_the_set_and_blocks_earlier_ones(self) -> None:
        seen = SeenFlights()
        seen.add(flight(8, incarnation=3, oldest=8))
        self.assertFalse(seen.holds(FlightId(1, 4, 1)))
        self.assertTrue(seen.holds(FlightId(1, 2, 99)))
        seen.add(flight(1, incarnation=4))
        self.assertEqual([k for k in range(1, 10) if seen.holds(FlightId(1, 4, k))], [1])
        self.assertTrue(seen.holds(FlightId(1, 3, 9)))

    def test_late_flight_of_an_earlier_incarnation_is_ignored(self) -> None:
        seen = SeenFlights()
        seen.add(flight(1, incarnation=2))
        seen.add(flight(50, incarnation=1, oldest=40))
        self.assertEqual([k for k in range(1, 60) if seen.holds(FlightId(1, 2, k))], [1])


rising_epochs = st.lists(st.sampled_from([E1_1, E2_2, E3_3, E3_3 + 65536]), max_size=12).map(sorted)


def log_of(epochs_in_order: list[int], committed: int = 0) -> Journal:
    """Return a log whose entries were ordered in these epochs."""
    log = journal(context())
    log.append([entry(seq, epoch=epoch) for seq, epoch in enumerate(epochs_in_order, 1)])
    log.commit(committed)
    return log


class MatchingTests(unittest.TestCase):
    """Finding the common prefix of two logs from the epochs of their entries."""

    def test_runs_list_the_latest_epochs_with_their_first_seqs(self) -> None:
        log = log_of([E1_1, E1_1, E2_2, E3_3, E3_3])
        self.assertEqual(log.runs(), (0, (Run(1, E1_1), Run(3, E2_2), Run(4, E3_3))))
        self.patch(journal_module, "RUNS_MAX", 2)
        self.assertEqual(log.runs(), (2, (Run(3, E2_2), Run(4, E3_3))))
        self.assertEqual(log_of([]).runs(), (0, ()))

    @examples()
    @given(rising_epochs)
    def test_epoch_at_gives_each_entrys_epoch_and_zero_outside_the_log(self, epochs_in_order: list[int]) -> None:
        log = log_of(epochs_in_order)
        self.assertEqual([log.epoch_at(seq) for seq in range(len(epochs_in_order) + 2)], [0, *epochs_in_order, 0])

    @examples(200)
    @given(rising_epochs, rising_epochs, rising_epochs, st.data())
    def test_matching_agrees_with_an_entry_by_entry_comparison(
        self, common: list[int], mine: list[int], theirs: list[int], data: st.DataObject
    ) -> None:
        here, there = sorted(common + mine), sorted(common + theirs)
        same = 0
        while same < min(len(here), len(there)) and here[same] == there[same]:
            same += 1
        committed = data.draw(st.integers(0, same), label="committed here")
        last = data.draw(st.integers(committed, len(there)), label="last seq of the other log")
        kept = data.draw(st.integers(1, 4), label="runs sent")
        base, runs = log_of(there).runs()
        if len(runs) > kept:
            runs = runs[-kept:]
            base = runs[0].first - 1
        expected = committed if committed < base else min(same, last)
        self.assertEqual(log_of(here, committed).matching(base, runs, last), expected)

    def test_match_is_the_commit_watermark_if_the_runs_start_later_or_differ_before_it(self) -> None:
        log = log_of([E1_1, E1_1, E2_2], committed=1)
        self.assertEqual(log.matching(2, (Run(3, E2_2),), 3), 1)
        self.assertEqual(log.matching(1, (Run(2, E1_1), Run(3, E2_2)), 3), 3)
        self.assertEqual(log_of([E1_1], committed=1).matching(0, (Run(1, E3_3),), 1), 1)

    def test_entries_that_the_runs_omit_do_not_match(self) -> None:
        self.assertEqual(log_of([E1_1, E1_1, E2_2]).matching(0, (Run(2, E1_1), Run(3, E2_2)), 3), 0)


@attrs.define
class Model:
    """A reference model of the journal: a list of entries, and a disk that completes one write at a time."""

    log: list[Entry] = attrs.field(factory=list)
    disk: list[Entry] = attrs.field(factory=list)
    disk_epoch: int = 0
    disk_promised: int = 0
    writes: list[Persist] = attrs.field(factory=list)

    def table(self, upto: int) -> MembershipTable:
        """Return the membership table as of entry ``upto``."""
        made = initial([1, 2, 3])
        for each in self.log[:upto]:
            if each.standing is not None:
                made = with_standing(made, each.seq, each.standing)
        return made

    def write(self) -> int:
        """Complete the next write and return its token."""
        write = self.writes.pop(0)
        if write.truncate_from is not None:
            del self.disk[write.truncate_from - 1 :]
        self.disk += write.entries
        self.disk_epoch = write.log_epoch or self.disk_epoch
        self.disk_promised = write.promised_epoch or self.disk_promised
        return write.token


class JournalMachine(RuleBasedStateMachine):
    """A Hypothesis state machine that compares a journal with the reference model."""

    def __init__(self) -> None:
        super().__init__()
        self.context: ReplicaContext = context()
        self.journal = journal(self.context)
        self.model = Model()
        self.number = 0
        self.epoch_number = 1
        self.adopt(0, 0)

    def entries(self, first: int, count: int, standings: bool) -> list[Entry]:
        """Return ``count`` new entries, starting at seq ``first``."""
        made = []
        for seq in range(first, first + count):
            self.number += 1
            what = standing(self.number % 3 + 1, list(Standing)[self.number % 4], self.number % 2 == 0)
            some_flight = flight(self.number, items=(bytes(self.number % 5),), oldest=1, born=self.number)
            made.append(entry(seq, what if standings else some_flight, self.epoch_number << 16 | 1))
        return made

    @rule(count=st.integers(0, 3), standings=st.booleans())
    def append(self, count: int, standings: bool) -> None:
        new = self.entries(len(self.model.log) + 1, count, standings)
        self.journal.append(new)
        self.model.log += new

    @rule(kept=st.integers(0, 4), count=st.integers(0, 3))
    def adopt(self, kept: int, count: int) -> None:
        """Adopt a new epoch's log that keeps ``kept`` uncommitted entries and adds ``count`` new ones."""
        match = min(self.journal.committed + kept, len(self.model.log))
        self.epoch_number += 1
        new = self.entries(match + 1, count, standings=kept % 2 == 0)
        self.journal.adopt(match, new, self.epoch_number << 16 | 1)
        self.model.log[match:] = new

    @rule()
    def promise(self) -> None:
        """Promise a higher epoch."""
        self.journal.promise((self.epoch_number + 1) << 16)

    @precondition(lambda self: self.model.writes)
    @rule(count=st.integers(1, 3))
    def disk_answers(self, count: int) -> None:
        """Complete up to ``count`` writes with a single notification."""
        before = self.journal.stored
        for _ in range(min(count, len(self.model.writes))):
            token = self.model.write()
        assert self.journal.on_persisted(token) == (self.journal.stored > before)

    @rule(upto=st.integers(0, 20))
    def commit_and_apply(self, upto: int) -> None:
        self.journal.commit(upto)
        for each, _ in self.journal.take_committed():
            assert each == self.model.log[each.seq - 1]

    @invariant()
    def agree(self) -> None:
        """Check the journal against the model after every step."""
        self.model.writes += only(Persist, effects(self.context))
        self.assert_same_log()
        self.assert_stored_is_on_disk()

    def assert_same_log(self) -> None:
        """Assert that the tail, epochs, sizes, tables and flight positions match the model."""
        log, model = self.journal, self.model
        tail = len(model.log)
        assert log.tail == tail
        assert [log.epoch_at(each.seq) for each in model.log] == [each.epoch for each in model.log]
        sizes = [sum(map(len, each.flight.items)) if each.flight else 0 for each in model.log]
        assert [log.bytes_above(seq) for seq in range(tail + 1)] == [sum(sizes[seq:]) for seq in range(tail + 1)]
        assert log.table == model.table(tail)
        assert log.committed_table == model.table(log.committed)
        assert log.dispatched_table == model.table(log.dispatched)
        waiting = {each.flight.id: each.seq for each in model.log[log.dispatched :] if each.flight}
        names = [FlightId(1, 1, number) for number in range(1, self.number + 1)]
        assert list(map(log.where, names)) == list(map(waiting.get, names))

    def assert_stored_is_on_disk(self) -> None:
        """Assert that the entries up to ``stored`` are on disk, and all entries once no write is outstanding."""
        log, model = self.journal, self.model
        if log.stored >= 0:
            assert model.disk_epoch == log.log_epoch
            assert model.disk[: log.stored] == model.log[: log.stored]
            assert log.stored <= len(model.disk)
        if not model.writes:
            assert model.disk == model.log
            assert (log.stored, model.disk_epoch, model.disk_promised) == (log.tail, log.log_epoch, log.promised)


class JournalModelTests(unittest.TestCase):
    def test_journal_matches_the_model_under_random_operations(self) -> None:
        run_state_machine_as_test(JournalMachine, settings=examples(40, stateful_step_count=20))

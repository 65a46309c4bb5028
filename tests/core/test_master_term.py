"""Tests of a master's term: ordering entries and counting acknowledgements."""

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import (
    E1_1,
    E2_2,
    context,
    effects,
    entry,
    examples,
    flight,
    journal,
    last_token,
    signals,
    standing,
)
from tests.properties import given
from txvbcast.core.base.context import COMMIT_NOTIFY, TURN
from txvbcast.core.base.effects import Persist, Send, SetTimer
from txvbcast.core.base.signals import Advanced
from txvbcast.core.terms.master_term import (
    NEXT_ORDER_S,
    NOTIFY_BYTES_MAX,
    NOTIFY_INTERVAL_S,
    MasterTerm,
    accepted_part,
    fits,
)
from txvbcast.wire.messages import Committed, FlightId, Mode, Order, Run, Standing, Start


class TermCase(unittest.TestCase):
    """Node 2 is master, and its log starts with ``before`` entries of an earlier epoch."""

    nodes = 3
    before = 0

    def setUp(self) -> None:
        self.context = context(node_id=2, nodes=self.nodes)
        self.journal = journal(self.context)
        self.journal.append([entry(seq) for seq in range(1, self.before + 1)])
        self.journal.adopt(self.before, (), E2_2)
        self.journal.on_persisted(last_token(self.context))
        self.term = MasterTerm(self.context, self.journal, E2_2, start_last=self.before)
        effects(self.context)

    def order(self, *standings: tuple[int, Standing, bool]) -> None:
        """Order these standing changes, or one flight if none is given."""
        for node_id, to, voter in standings:
            self.term.order_standing(standing(node_id, to, voter))
        if not standings:
            self.term.order_flight(flight(self.journal.tail + 1), None)

    def stored(self, **upto: int) -> None:
        """Record acknowledgements; ``n1=5`` means that node 1 has stored up to seq 5."""
        for name, seq in upto.items():
            self.term.on_stored(int(name[1:]), seq)

    @property
    def marks(self) -> tuple[int, int]:
        """The ``committed`` and ``everywhere`` watermarks."""
        return (self.journal.committed, self.term.everywhere)


class OrderingTests(TermCase):
    """ORDER messages and commit notifications."""

    before = 2

    def test_flight_is_persisted_and_ordered_by_its_id(self) -> None:
        self.term.order_flight(flight(7, origin=3, items=(b"a", b"b", b"c")), (0, 2))
        name = FlightId(3, 1, 7)
        write, *sent = effects(self.context)
        assert isinstance(write, Persist)
        (written,) = write.entries
        assert written.flight is not None
        self.assertEqual((written.seq, written.epoch), (3, E2_2))
        self.assertEqual((written.flight.items, written.flight.indices), ((b"a", b"c"), (0, 2)))
        order = Order(E2_2, 3, 0, 0, flight=name, accepted=(0, 2))
        self.assertEqual(sent, [Send(1, order), Send(3, order)])
        self.assertEqual(self.journal.where(name), 3)

    def test_order_carries_the_masters_own_broadcast_but_not_a_voted_flight(self) -> None:
        own = flight(7, origin=2)
        self.term.order_flight(own, None)
        order = Order(E2_2, 3, 0, 0, proposal=own)
        self.assertEqual(effects(self.context)[1:], [Send(1, order), Send(3, order)])
        self.assertEqual(order.flight_id, own.id)
        voted = flight(8, origin=2, mode=Mode.TWO_PHASE)
        self.term.order_flight(voted, None)
        order = Order(E2_2, 4, 0, 0, flight=voted.id)
        self.assertEqual(effects(self.context)[1:], [Send(1, order), Send(3, order)])

    def test_standing_travels_in_the_order_and_updates_the_table_at_once(self) -> None:
        away = standing(3, Standing.INACTIVE, voter=False)
        self.term.order_standing(away)
        order = Order(E2_2, 3, 0, 0, standing=away)
        self.assertEqual(effects(self.context)[1:], [Send(1, order), Send(3, order)])
        self.assertEqual(self.journal.table.voters, (1, 2))

    def test_start_includes_entries_ordered_in_this_epoch(self) -> None:
        self.order()
        self.assertEqual(self.term.start_message(), Start(E2_2, 0, (Run(1, E1_1), Run(3, E2_2)), 3))

    def test_committed_is_sent_only_if_no_order_has_carried_the_watermarks(self) -> None:
        self.order()
        self.stored(n1=3, n2=3, n3=3)
        effects(self.context)
        self.term.notify_all()
        committed = Committed(E2_2, 3, 3)
        self.assertEqual(effects(self.context), [Send(1, committed), Send(3, committed)])
        self.term.notify_all()
        self.assertEqual(effects(self.context), [])
        self.order()
        self.stored(n1=4, n2=4)
        self.term.order_flight(flight(9), None)
        order = Order(E2_2, 5, 4, 3, flight=FlightId(1, 1, 9))
        self.assertEqual(effects(self.context)[-2:], [Send(1, order), Send(3, order)])
        self.term.notify_all()
        self.assertEqual(effects(self.context), [])

    def notified(self) -> list[int]:
        """End the turn, and return the members that are sent COMMITTED."""
        effects(self.context)
        self.term.notify_waiting()
        return [effect.to for effect in effects(self.context)]

    def commit(self, size_bytes: int = 1) -> None:
        """Commit a flight of the master's own, for which no other member waits."""
        seq = self.journal.tail + 1
        self.term.order_flight(flight(seq, origin=2, items=(b"x" * size_bytes,)), None)
        self.stored(n1=seq, n2=seq)

    def fire_timer(self) -> tuple[bool, list[int]]:
        """Fire the notification timer, and return whether it was rearmed and which members were notified."""
        effects(self.context)
        self.term.on_notify_timer()
        return SetTimer(COMMIT_NOTIFY, NOTIFY_INTERVAL_S) in effects(self.context), self.notified()

    def test_idle_members_are_notified_at_once_but_rate_limited(self) -> None:
        self.commit()
        self.assertEqual(self.notified(), [1, 3])
        self.commit()
        self.assertEqual(self.notified(), [])
        self.assertEqual((self.fire_timer(), self.fire_timer()), ((True, [1, 3]), (False, [])))
        self.commit()
        self.assertEqual(self.notified(), [1, 3])

    def test_consecutive_orders_replace_notifications_except_for_the_last_commit(self) -> None:
        for _ in range(3):
            self.commit()
            self.notified()
        self.assertEqual((self.fire_timer(), self.fire_timer()), ((True, []), (True, [1, 3])))

    def test_back_to_back_writes_need_no_notification_until_the_last(self) -> None:
        """Each write takes longer than the timer, and the next one follows at once."""
        self.commit()
        self.assertEqual(self.notified(), [1, 3])
        for _ in range(3):
            seq = self.journal.tail + 1
            self.term.order_flight(flight(seq, origin=2), None)
            self.assertEqual(self.fire_timer(), (False, []))
            self.stored(n1=seq, n2=seq)
            self.assertIn(SetTimer(COMMIT_NOTIFY, NEXT_ORDER_S), effects(self.context))
            self.assertEqual(self.notified(), [])
        self.assertEqual((self.fire_timer(), self.fire_timer()), ((True, [1, 3]), (False, [])))
        self.commit()
        self.assertEqual(self.notified(), [1, 3])

    def test_large_commit_is_notified_only_when_the_timer_fires(self) -> None:
        self.commit(NOTIFY_BYTES_MAX + 1)
        self.assertEqual((self.notified(), self.fire_timer()), ([], (True, [1, 3])))

    def test_waiting_coordinator_is_notified_despite_the_rate_limit(self) -> None:
        self.commit()
        self.notified()
        self.term.order_flight(flight(7, origin=3), None)
        self.assertEqual(self.notified(), [], "nothing is committed yet")
        self.stored(n1=4, n2=4)
        self.assertEqual((self.notified(), self.notified()), ([3], []))
        self.commit()
        self.assertEqual(self.notified(), [], "no member waits for the master's own flight")
        self.term.notify_now(1)
        self.assertEqual((self.notified(), self.notified()), ([1], []))

    def test_all_members_are_notified_at_once_of_voted_flights_and_standings(self) -> None:
        self.term.order_flight(flight(7, origin=3, mode=Mode.TWO_PHASE), None)
        self.stored(n1=3, n2=3)
        self.assertEqual(self.notified(), [1, 3])
        self.term.order_standing(standing(3, Standing.INACTIVE))
        self.stored(n1=4, n2=4)
        self.assertEqual(self.notified(), [1, 3])

    def test_coordinator_of_a_3pc_flight_is_notified_of_full_replication(self) -> None:
        self.term.order_flight(flight(7, origin=3, mode=Mode.THREE_PHASE), None)
        self.stored(n1=3, n2=3)
        self.assertEqual(self.notified(), [1, 3])
        signals(self.context)
        self.stored(n3=3)
        self.assertEqual(signals(self.context), [Advanced()])
        self.assertEqual(self.notified(), [3])


class WatermarkTests(TermCase):
    def test_majority_raises_committed_and_all_members_raise_everywhere(self) -> None:
        self.order()
        self.order()
        self.stored(n1=2)
        self.assertEqual(self.marks, (0, 0))
        self.stored(n2=1)
        self.assertEqual(self.marks, (1, 0))
        self.stored(n2=2, n3=1)
        self.assertEqual(self.marks, (2, 1))
        self.stored(n3=2)
        self.assertEqual(self.marks, (2, 2))

    def test_followers_can_commit_without_the_masters_disk(self) -> None:
        self.order()
        self.stored(n1=1, n3=1)
        self.assertEqual(self.marks, (1, 0))

    def test_commit_emits_a_signal_and_schedules_notifications(self) -> None:
        self.order()
        effects(self.context)
        self.stored(n1=1)
        self.assertEqual((signals(self.context), effects(self.context)), ([], []))
        self.stored(n2=1)
        timers = [SetTimer(COMMIT_NOTIFY, NOTIFY_INTERVAL_S), SetTimer(TURN, 0.0)]
        self.assertEqual((signals(self.context), effects(self.context)), ([Advanced()], timers))
        self.stored(n3=1)
        self.assertEqual(
            (signals(self.context), effects(self.context)), ([], []), "nothing waits for the third acknowledgement"
        )

    def test_acknowledgement_beyond_the_log_or_below_an_earlier_one_is_ignored(self) -> None:
        self.order()
        self.stored(n1=2, n3=2)
        self.assertEqual((self.marks, self.term.stored), ((0, 0), {}))
        self.stored(n1=1, n2=1)
        self.stored(n1=0)
        self.assertEqual((self.marks, self.term.stored), ((1, 0), {1: 1, 2: 1}))

    def test_master_without_a_vote_does_not_count_itself(self) -> None:
        self.order((2, Standing.NORMAL, False))
        self.stored(n2=1, n1=1)
        self.assertEqual(self.marks, (0, 0))
        self.stored(n3=1)
        self.assertEqual(self.marks, (1, 1))

    def test_vote_is_removed_as_soon_as_the_entry_is_in_the_log(self) -> None:
        self.order()
        self.order((3, Standing.INACTIVE, False))
        self.stored(n2=2, n3=2)
        self.assertEqual(self.marks, (0, 0))
        self.stored(n1=1)
        self.assertEqual(self.marks, (1, 1))
        self.stored(n1=2)
        self.assertEqual(self.marks, (2, 2))

    def test_leaving_member_counts_for_everywhere_until_its_entry_commits(self) -> None:
        self.order()
        self.order((3, Standing.INACTIVE, True))
        self.stored(n2=2, n1=1)
        self.assertEqual(self.marks, (1, 0))
        self.stored(n1=2)
        self.assertEqual(self.marks, (2, 2), "node 3 has stored nothing, but no longer counts")

    def test_returning_member_counts_for_everywhere_once_its_entry_is_in_the_log(self) -> None:
        self.order((3, Standing.INACTIVE, True))
        self.order((3, Standing.CATCHING_UP, True))
        self.stored(n1=2, n2=2)
        self.assertEqual(self.marks, (2, 2))
        self.order()
        self.order((3, Standing.NORMAL, True))
        self.stored(n1=3, n2=4)
        self.assertEqual(self.marks, (3, 2))
        self.stored(n1=4)
        self.assertEqual(self.marks, (4, 2))
        self.stored(n3=1)
        self.assertEqual(self.marks, (4, 2), "a watermark must never decrease")
        self.stored(n3=4)
        self.assertEqual(self.marks, (4, 4))

    def test_everywhere_follows_committed_while_no_member_is_normal(self) -> None:
        for node_id in (1, 2, 3):
            self.order((node_id, Standing.INACTIVE, True))
        self.order()
        self.stored(n1=4, n2=4)
        self.assertEqual(self.marks, (4, 4))

    def test_everywhere_never_exceeds_committed(self) -> None:
        self.order((1, Standing.INACTIVE, True), (3, Standing.INACTIVE, True))
        self.stored(n1=2, n2=2)
        self.assertEqual(self.marks, (2, 2))
        self.order()
        self.stored(n2=3)
        self.assertEqual(self.marks, (2, 2))

    def test_normal_member_without_a_vote_counts_for_everywhere(self) -> None:
        self.order((3, Standing.NORMAL, False))
        self.stored(n1=1, n2=1)
        self.assertEqual(self.marks, (1, 0))
        self.stored(n3=1)
        self.assertEqual(self.marks, (1, 1))


class InitialLogTests(TermCase):
    """Committing the log with which the epoch started."""

    nodes = 5
    before = 3

    def test_nothing_commits_until_a_majority_has_the_whole_initial_log(self) -> None:
        """A later epoch could still overwrite a shorter prefix, even one that a majority holds."""
        self.stored(n2=3, n1=2, n3=2, n4=2, n5=2)
        self.assertEqual((self.marks, self.term.has_majority()), ((0, 0), False))
        self.order()
        self.stored(n2=4, n1=3)
        self.assertEqual((self.marks, self.term.has_majority()), ((0, 0), False))
        self.stored(n5=3)
        self.assertEqual((self.marks, self.term.has_majority()), ((3, 2), True))
        self.stored(n1=4, n5=4)
        self.assertEqual(self.marks, (4, 2))

    def test_only_voters_count_towards_the_majority(self) -> None:
        self.order((4, Standing.FAILED, False), (5, Standing.FAILED, False))
        self.stored(n4=3, n5=3, n2=3)
        self.assertFalse(self.term.has_majority())
        self.stored(n3=3)
        self.assertTrue(self.term.has_majority())


class FirstEpochTests(TermCase):
    def test_empty_log_must_still_be_acknowledged_by_a_majority(self) -> None:
        self.assertFalse(self.term.has_majority())
        self.stored(n2=0)
        self.assertFalse(self.term.has_majority())
        self.stored(n3=0)
        self.assertTrue(self.term.has_majority())
        self.assertEqual(self.marks, (0, 0))


class AcceptedPartTests(unittest.TestCase):
    def test_accepted_part_keeps_the_chosen_items_and_their_offsets(self) -> None:
        whole = flight(1, items=(b"a", b"b", b"c"))
        self.assertIs(accepted_part(whole, None), whole)
        part = accepted_part(whole, (1, 2))
        self.assertEqual((part.id, part.items, part.indices), (whole.id, (b"b", b"c"), (1, 2)))

    def test_only_ascending_offsets_within_the_flight_fit(self) -> None:
        whole = flight(1, items=(b"a", b"b", b"c"))
        for good in (None, (0,), (2,), (0, 1, 2), (0, 2)):
            self.assertTrue(fits(whole, good), good)
        for bad in ((), (3,), (-1, 0), (1, 0), (0, 0), (0, 3), (0, 1, 2, 3)):
            self.assertFalse(fits(whole, bad), bad)

    @examples()
    @given(st.sets(st.integers(0, 4), min_size=1))
    def test_any_sorted_choice_fits_and_selects_exactly_those_items(self, offsets: set[int]) -> None:
        whole = flight(1, items=(b"0", b"1", b"2", b"3", b"4"))
        accepted = tuple(sorted(offsets))
        self.assertTrue(fits(whole, accepted))
        self.assertEqual([int(item) for item in accepted_part(whole, accepted).items], sorted(offsets))

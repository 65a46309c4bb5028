"""A rival queue finds the same transactions as a search of the whole queue, with a limited amount of work."""

from collections import Counter
from random import Random

from twisted.trial import unittest

from tests.core.samples import context
from txvbcast.core.base.effects import RivalTraits, SubmissionSlice
from txvbcast.core.transactions import keyed_queue, rival_queues
from txvbcast.core.transactions.keyed_queue import RivalQueue, traits_of
from txvbcast.core.transactions.queued_submission import QueuedSubmission
from txvbcast.core.transactions.rival_queues import Contention
from txvbcast.wire.messages import Label, Mode


def queued(ticket, keys, deadline_s=100.0, peer=0):
    traits = RivalTraits("rm", Mode.TWO_PHASE, frozenset(keys), 0.0, deadline_s, peer)
    label = Label(1, "rm", "session", ticket + 1)
    return QueuedSubmission.make(SubmissionSlice(ticket, 0, 1, traits=traits), (b"",), (label,), deadline_s)


def queue_of(*keys):
    queue = RivalQueue()
    for ticket, each in enumerate(keys):
        queue.add(queued(ticket, each))
    return queue


def tickets(transactions):
    return [each.tx_slice.ticket for each in transactions]


def search_all(waiting, count_max):
    chosen, taken = [], set()
    for each in sorted(waiting, key=lambda each: each.tx_slice.ticket):
        if len(chosen) < count_max and taken.isdisjoint(traits_of(each.tx_slice).keys):
            chosen.append(each)
            taken |= traits_of(each.tx_slice).keys
    return chosen


class RivalQueueTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.rivals = Contention(context())

    def remove_some(self, queue, waiting, now_s, chance):
        """Return the transactions that an operation should remove, and those that it has removed."""
        if chance < 0.7:
            return search_all(waiting, 3), self.rivals.choose(queue, False)
        if chance < 0.9:
            return [each for each in waiting if each.deadline_s <= now_s], queue.remove_overdue(now_s)
        return [each for each in waiting if each.tx_slice.traits.peer], queue.remove_of_peers()

    def test_random_operations_match_a_search_of_the_whole_queue(self):
        self.patch(rival_queues, "CANDIDATES_MAX", 3)
        for random in map(Random, range(60)):
            queue, waiting, returning = RivalQueue(), [], []
            for step in range(40):
                for ticket in range(8 * step, 8 * step + random.randrange(8)):
                    keys = random.sample("abcde", random.randrange(3))
                    returning.append(queued(ticket, keys, step + random.randrange(30), random.random() < 0.2))
                for each in returning:
                    queue.add(each)
                waiting += returning
                expected, found = self.remove_some(queue, waiting, step, random.random())
                self.assertEqual(tickets(found), sorted(tickets(expected)))
                waiting = [each for each in waiting if each not in found]
                returning = found[: random.randrange(2)]
                self.assertEqual(queue.tickets, Counter(tickets(waiting)))
                for first, count in (1, 1 << 40), (4 * step, 3):
                    numbers = [each.first - 1 for each in queue.labels_among([Label(count, "rm", "session", first)])]
                    self.assertEqual(sorted(numbers), sorted(t for t in tickets(waiting) if 0 <= t + 1 - first < count))
                if waiting:
                    self.assertEqual(queue.first.tx_slice.ticket, min(tickets(waiting)))

    def test_search_moves_a_limited_number_of_transactions_and_loses_none(self):
        self.patch(keyed_queue, "MOVES_MAX", 5)
        queue, examined = queue_of("a", "b", "b", *["ab"] * 100, "a"), []
        self.assertEqual(tickets(self.rivals.choose(queue, False)), [0, 1])
        used = set()
        taken = queue.take(lambda tx: examined.append(tx) or used & tx.traits.keys, used, 128)
        self.assertEqual(tickets(taken), [2])
        self.assertLess(len(examined), 10)
        rest = [ticket for _ in range(101) for ticket in tickets(self.rivals.choose(queue, False))]
        self.assertEqual(rest, list(range(3, 104)))

    def test_forward_takes_all_rivals_in_order_also_from_their_lanes(self):
        queue = queue_of("a", "ab", "a", "b", "c", "c", "c")
        self.assertEqual(tickets(self.rivals.choose(queue, False)), [0, 3, 4])
        self.assertEqual(tickets(self.rivals.choose(queue, True)), [1, 2, 5, 6])

    def test_removed_transactions_do_not_accumulate(self):
        queue = queue_of("a")
        for ticket in range(1, 100):
            queue.add(queued(ticket, "a", deadline_s=1.0))
            queue.remove_overdue(1.0)
        self.assertLessEqual(len(queue._candidates), 2)

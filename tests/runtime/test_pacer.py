"""The pacer spreads jobs over reactor turns."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.turns import most_per_turn
from txvbcast.runtime.pacer import WORK_PER_TURN, Pacer

TENTH = WORK_PER_TURN // 10


class PacerTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.pacer = Pacer(self.clock)
        self.done: list[int] = []

    def add(self, *items: int) -> None:
        self.pacer.for_each(items, self.done.append, TENTH)

    def test_jobs_share_one_allowance_and_keep_their_order(self) -> None:
        most = most_per_turn(self.clock, self.done.__len__, lambda: [*map(self.add, range(35))])
        self.assertEqual((most, self.done, self.pacer.is_busy), (10, [*range(35)], False))

    def test_occasional_small_jobs_never_wait(self) -> None:
        for number in range(35):
            self.add(number)
            self.assertFalse(self.pacer.is_busy)
            self.clock.advance(0)

    def test_job_that_is_added_by_another_runs_after_it(self) -> None:
        self.pacer.for_each((1, 2), lambda number: (self.add(-number), self.done.append(number)))
        self.assertEqual(self.done, [1, 2, -1, -2])

    def test_exception_spares_other_jobs_and_items(self) -> None:
        self.pacer.run(1 // number for number in (0,))
        self.pacer.for_each((0, 1), lambda number: self.done.append(1 // number))
        self.assertEqual((self.done, len(self.flushLoggedErrors(ZeroDivisionError))), ([1], 2))

    def test_hurrying_counts_only_while_jobs_wait(self) -> None:
        self.pacer.hurry(5 * TENTH)
        self.add(*range(35))
        self.pacer.hurry(2 * TENTH)
        self.assertEqual(len(self.done), 12)

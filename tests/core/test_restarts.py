"""Tests of completing the records of absences during which the process exited."""

from twisted.trial import unittest

from tests.store.samples import absence
from txvbcast.core.absences.restarts import BEGUN, concluded, unfinished


class RestartTests(unittest.TestCase):
    def test_only_trailing_begun_records_are_unfinished(self) -> None:
        over, first, second = (absence(n, outcome=outcome) for n, outcome in enumerate(("done", BEGUN, BEGUN)))
        self.assertEqual(unfinished([first, over, first, second]), [first, second])
        self.assertEqual(unfinished([first, over]), [])
        self.assertEqual(unfinished([]), [])

    def test_outcome_follows_the_wall_clock_and_is_failed_if_it_went_backwards(self) -> None:
        begun = absence(1, began_unix_s=1000.0, expected_s=100.0, actual_s=0.0, outcome=BEGUN)
        for now_s, actual_s, outcome in (
            (1090.0, 90.0, "done"),
            (1150.0, 150.0, "done"),
            (1151.0, 151.0, "overdue"),
            (900.0, 0.0, "failed"),
        ):
            past = concluded(begun, now_s, 1.5, "")
            self.assertEqual((past.actual_s, past.outcome, past.confirmed), (actual_s, outcome, True))
        self.assertEqual(concluded(begun, 1090.0, 1.5, "too few voters").confirmed, False)

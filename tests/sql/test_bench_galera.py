"""The comparison with Galera prints the tables of the performance page, whose figures the README quotes."""

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, rows
from tests.sql.bench_galera import Run
from tests.sql.galera import require_galera
from tests.sql_seats.support import run_python
from tests.tiers import sensitive, thorough

PERFORMANCE = (DOCS / "reference/performance.md").read_text()
RATES, GAPS = rows(PERFORMANCE, "### Galera"), rows(PERFORMANCE, "#### A frozen member")


class MeasurementTests(unittest.SynchronousTestCase):
    def test_rate_counts_only_the_window(self) -> None:
        self.assertEqual(Run([0.0, 1.0, 1.5, 2.5, 3.0, 4.0], began_s=1.0, ended_s=3.0).rate, 1.5)

    def test_gap_that_overlaps_the_window_counts_in_full(self) -> None:
        successes = [0.0, 9.0, 13.0, 10.0, 14.0, 16.0, 30.0]
        self.assertEqual(Run(successes, began_s=12.0, ended_s=15.0).longest_gap_s, 3.0)
        self.assertEqual(Run(successes, began_s=13.5, ended_s=17.0).longest_gap_s, 14.0)


class ReadmeTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.readme = " ".join((ROOT / "README.md").read_text().split())

    def test_ratios_are_the_range_on_the_performance_page(self) -> None:
        ratios = sorted(float(row[-1]) for row in RATES)
        self.assertIn(f"{ratios[0]:.1f} to {ratios[-1]:.1f} of", self.readme)

    def test_gaps_are_the_longest_of_txvbcast_and_the_shortest_of_galera(self) -> None:
        announced, _, default, desynchronized, tuned = (row[2].split() for row in GAPS)
        galera_s, tuned_s = min(float(default[0]), float(desynchronized[0])), float(tuned[0])
        self.assertIn(
            f"for {float(announced[2]):.1f} s, against Galera's {galera_s:.0f} s, or {tuned_s:.0f} s", self.readme
        )


@thorough
@sensitive
class BenchmarkTests(unittest.SynchronousTestCase):
    def test_comparison_prints_the_documented_rows(self) -> None:
        require_galera()
        done = run_python("-m", "tests.sql.bench_galera", "--rounds=1", "--seconds=0.1", "--freeze=2")
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        rates, gaps = (rows(f"#\n{table}\n", "#") for table in done.stdout.split("\n\n"))
        self.assertEqual([row[0] for row in rates], [row[0] for row in RATES])
        self.assertEqual([row[:2] for row in gaps], [row[:2] for row in GAPS])
        # The freeze ends before the default suspect timeout, so Galera waits for all of it.
        self.assertGreater(float(gaps[2][2].split()[0]), 1.5)

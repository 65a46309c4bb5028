"""The fill rate of a disk, and reports of low space."""

import itertools
from pathlib import Path

from twisted.trial import unittest

from txvbcast.config.units import format_approximate_size
from txvbcast.store.space import FREE_BYTES_MIN, HORIZON_FACTOR, WINDOW_S, DiskUsage, Space

GIB = 1 << 30


class DiskUsageTests(unittest.SynchronousTestCase):
    """Measurements of a 100 GiB disk."""

    def filled(self, *free: float, every_s: float = 60.0) -> DiskUsage:
        """Return the usage after these measurements of free space, in GiB."""
        usage = DiskUsage()
        for at_s, each in zip(itertools.count(1000.0, every_s), free, strict=False):
            usage.add_sample(at_s, Space(round(each * GIB), 100 * GIB))
        return usage

    def test_no_samples_give_no_prediction(self) -> None:
        usage = DiskUsage()
        self.assertEqual((usage.bytes_per_s, usage.full_in_s, usage.shortage), (0.0, None, ""))

    def test_constant_or_growing_free_space_gives_no_prediction(self) -> None:
        for free in ((50, 50, 50), (50, 60), (50,)):
            usage = self.filled(*free)
            self.assertEqual((usage.bytes_per_s, usage.full_in_s, usage.shortage), (0.0, None, ""))

    def test_free_space_below_minimum_is_a_shortage(self) -> None:
        self.assertEqual(self.filled(0.5).shortage, "512MiB free")
        self.assertEqual(self.filled(FREE_BYTES_MIN / GIB).shortage, "")

    def test_predicted_time_is_rounded_to_a_readable_unit(self) -> None:
        self.assertIn("full in 20m at", self.filled(21.3, 20.3).shortage)
        self.assertIn("full in 5h at", self.filled(*(334 - minute for minute in range(21))).shortage)

    def test_prediction_horizon_is_proportional_to_measured_period(self) -> None:
        usage = self.filled(21, 20)
        self.assertAlmostEqual(usage.bytes_per_s, GIB / 60)
        self.assertAlmostEqual(usage.full_in_s, 20 * 60.0)
        self.assertEqual(usage.shortage, "20.0GiB free, full in 20m at the current rate")
        self.assertEqual(self.filled(HORIZON_FACTOR + 3, HORIZON_FACTOR + 2).shortage, "")

    def test_burst_is_forgotten_after_an_hour(self) -> None:
        self.assertGreater(self.filled(90, 50, every_s=10.0).bytes_per_s, 0)
        since = [50] * round(WINDOW_S / 10.0)
        self.assertEqual(self.filled(90, *since, every_s=10.0).bytes_per_s, 0)

    def test_real_disk_is_measured_and_missing_path_fails(self) -> None:
        space = Space.at(Path())
        self.assertTrue(0 <= space.free <= space.size)
        self.assertRaises(OSError, Space.at, Path("not there"))

    def test_sizes_are_formatted_in_largest_fitting_unit(self) -> None:
        sizes = {0: "0B", 1023: "1023B", 1536: "1.5KiB", 5 << 20: "5MiB", 3 << 30: "3.0GiB", 5 << 40: "5120.0GiB"}
        self.assertEqual({each: format_approximate_size(each) for each in sizes}, sizes)

"""Tests of telling a wait for a CPU from a pause."""

import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from twisted.trial import unittest

from txvbcast.runtime import work_meter
from txvbcast.runtime.work_meter import WorkMeter, run_queue_s


class RunQueueTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.file = Path(self.mktemp())
        self.patch(work_meter, "SCHEDSTAT", str(self.file))
        self.now_s = 0.0
        self.meter = WorkMeter(float, run_queue_s, lambda: self.now_s)

    def reach(self, now_s: float, queued_s: float) -> None:
        self.now_s = now_s
        self.file.write_text(f"5 {round(queued_s * 1e9)} 7\n")

    def test_wait_while_the_timer_is_being_set_counts(self) -> None:
        self.reach(11.0, 1.0)
        self.meter.expect(10.0, 0.1)
        self.assertTrue(self.meter.was_busy(11.0, 10.3))

    def test_pause_while_the_timer_is_being_set_is_a_pause(self) -> None:
        self.reach(11.0, 0.0)
        self.meter.expect(10.0, 0.1)
        self.assertFalse(self.meter.was_busy(11.0, 10.3))

    def test_earlier_wait_does_not_hide_a_pause(self) -> None:
        self.reach(10.0, 3.0)
        self.meter.expect(10.0, 0.1)
        self.assertFalse(self.meter.was_busy(11.0, 10.3))

    def test_file_stays_open_only_for_the_thread_that_opened_it(self) -> None:
        self.reach(0.0, 1.0)
        run_queue_s()
        self.file.unlink()
        self.reach(0.0, 2.0)
        with ThreadPoolExecutor() as threads:
            self.assertEqual((run_queue_s(), threads.submit(run_queue_s).result()), (1.0, 2.0))

    def test_failed_reading_hides_no_pause_and_affects_only_one_timer(self) -> None:
        self.assertTrue(math.isnan(run_queue_s()))
        self.meter.expect(0.0, 0.1)
        self.reach(1.0, 30.0)
        self.assertFalse(self.meter.was_busy(1.0, 0.3))
        self.meter.expect(1.0, 0.1)
        self.reach(2.0, 31.0)
        self.assertTrue(self.meter.was_busy(2.0, 1.3))

"""Tests of the measurement of disk writes."""

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.store.write_timer import WriteTimer


class WriteTimerTests(SynchronousTestCase):
    def test_slow_write_is_recorded_unless_the_whole_node_was_paused(self) -> None:
        for duration_s, ticks, recorded in ((0.01, 0, 1), (3.0, 29, 1), (3.0, 1, 0)):
            timer = WriteTimer()
            timer.tick(0.1)
            began_s = timer.running_s
            for _ in range(ticks):
                timer.tick(0.1)
            timer.record(duration_s, began_s)
            self.assertEqual(timer.durations.count, recorded, (duration_s, ticks))

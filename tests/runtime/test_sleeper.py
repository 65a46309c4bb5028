"""Tests of the thread that tells a stop of the machine from a wait for the GIL."""

import itertools
import os
import statistics
import subprocess
import sys
import threading
import time

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT, gil
from tests.tiers import exclusive, extended
from txvbcast.bench import slowdowns
from txvbcast.node.slowness import LATE_S_MAX, STARVED_LATE_S
from txvbcast.runtime import sleeper
from txvbcast.runtime.sleeper import WAKEUPS_MAX, ThreadSleeper, stopped_s

#: Prints the delays of a sleeper in a process that computes.
BUSY_PROCESS = """
from tests.runtime.test_sleeper import delays_during, gil
print(flush=True)
print(*delays_during(lambda: gil.python(0.01), 9, delay_s=0.05))
"""


def delays_during(work, count, delay_s=0.001):
    """Repeat ``work`` until a sleeper has slept ``count`` times, and return its delays."""
    measuring = ThreadSleeper(time.monotonic)
    measuring.start(itertools.repeat(delay_s))
    while len(measuring.wakeups) < count:
        work()
    measuring.stop()
    return [each.late_s for each in measuring.wakeups]


def sleepers():
    return [each for each in threading.enumerate() if each.name == "txvbcast-sleeper"]


class StoppedTimeTests(SynchronousTestCase):
    def test_delay_with_few_waits_for_the_gil_is_a_stop(self):
        self.assertEqual(stopped_s(0.2, 1), 0.2)
        self.assertAlmostEqual(stopped_s(0.2, 3), 0.2 - 2 * sys.getswitchinterval())

    def test_overruns_of_many_waits_do_not_add_up_to_a_stop(self):
        self.assertEqual(stopped_s(1.2 * 400 * sys.getswitchinterval(), 401), 0)

    def test_delay_is_no_stop_if_the_platform_counts_no_switches(self):
        self.assertEqual(stopped_s(0.2, 0), 0)


class ThreadTests(SynchronousTestCase):
    def setUp(self):
        self.others = sleepers()

    def start(self, started=None):
        started = started or ThreadSleeper(time.monotonic)
        self.addCleanup(started.stop)
        started.start(itertools.repeat(3600))
        return started

    def assert_threads(self, count):
        self.assertEqual(len(set(sleepers()) - set(self.others)), count)

    def test_each_sleeper_has_one_thread_until_it_stops_and_can_start_again(self):
        first, second = self.start(self.start()), self.start()
        self.assert_threads(2)
        first.stop()
        self.assert_threads(1)
        second.stop()
        self.assert_threads(0)
        self.start(first)
        self.assert_threads(1)

    def test_only_the_latest_wakeups_are_kept(self):
        ticks, done = itertools.count(), threading.Event()

        def delays_s():
            yield from [0] * (WAKEUPS_MAX + 1)
            done.set()
            yield 3600

        kept = ThreadSleeper(lambda: next(ticks))
        kept.start(delays_s())
        done.wait()
        kept.stop()
        self.assertEqual([each.at_s for each in kept.wakeups], list(range(3, 2 * WAKEUPS_MAX + 2, 2)))

    def test_fork_can_stop_and_start_an_inherited_sleeper(self):
        inherited = self.start()
        if (pid := os.fork()) == 0:
            try:
                inherited.stop()
                self.start(inherited)
            finally:
                os._exit(len(sleepers()))
        self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), 1)

    def test_start_is_tried_again_after_the_limit_of_threads_was_reached(self):
        def refuse(thread):
            raise RuntimeError("can't start new thread")

        refusing = self.patch(sleeper, "start_thread", refuse)
        refused = self.start()
        self.assert_threads(0)
        refusing.restore()
        self.start(refused)
        self.assert_threads(1)


@extended
@exclusive
class MeasurementTests(SynchronousTestCase):
    def test_waits_for_the_gil_are_no_stop(self):
        for work in gil.WORK.values():
            delays_s = delays_during(lambda work=work: work(0.15), 5)
            self.assertLess(statistics.median(delays_s), LATE_S_MAX, work)

    def test_one_long_call_is_no_stop(self):
        def call_while_it_sleeps():
            time.sleep(0.01)
            gil.c_call(1.0)
            time.sleep(0.01)

        self.assertLess(max(delays_during(call_while_it_sleeps, 1, delay_s=0.2)), STARVED_LATE_S)

    def test_stops_of_a_computing_process_are_measured(self):
        with subprocess.Popen([sys.executable, "-c", BUSY_PROCESS], stdout=subprocess.PIPE, cwd=ROOT) as process:
            process.stdout.readline()
            with slowdowns.throttled([process.pid]):
                delays_s = [float(each) for each in process.stdout.readline().split()]
        self.assertGreater(statistics.median(delays_s), STARVED_LATE_S)

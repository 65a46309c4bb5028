"""The daemon returns the memory of deleted data to the system."""

from functools import partial
from operator import lt

from twisted.trial import unittest

from txvbcast.daemon.heap_trimmer import SMALL_POLLS, HeapTrimmer


def trims(*sizes_mib, timeout_s=0.8, short_polls=0):
    """Return the number of trims after one poll for each size. The node is short of CPU in the first polls."""
    calls = []
    trimmer = HeapTrimmer(lambda: calls.append(None))
    for number, size in enumerate(sizes_mib):
        trimmer.poll(size << 20, timeout_s, partial(lt, number, short_polls))
    return len(calls)


class HeapTrimmerTests(unittest.SynchronousTestCase):
    def test_heap_is_trimmed_once_after_the_data_has_halved(self):
        self.assertEqual(trims(100, *[50] * (SMALL_POLLS - 1)), 0)
        self.assertEqual(trims(100, *[50] * 5 * SMALL_POLLS), 1)

    def test_small_or_brief_deletion_causes_no_trim(self):
        self.assertEqual(trims(100, *[51] * SMALL_POLLS), 0)
        self.assertEqual(trims(10, *[0] * SMALL_POLLS), 0)
        self.assertEqual(trims(*[100, 0] * SMALL_POLLS), 0)

    def test_trim_that_could_cause_an_election_is_skipped(self):
        sizes = 1024, *[0] * SMALL_POLLS
        self.assertEqual((trims(*sizes), trims(*sizes, timeout_s=3.0)), (0, 1))

    def test_trim_waits_while_the_node_is_short_of_cpu(self):
        sizes = 100, *[0] * 2 * SMALL_POLLS
        self.assertEqual((trims(*sizes, short_polls=len(sizes)), trims(*sizes, short_polls=len(sizes) - 1)), (0, 1))

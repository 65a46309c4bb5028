"""Timeouts for child processes."""

import os
import subprocess
import sys

from twisted.trial import unittest

from tests import child_timeouts
from tests.tiers import extended

#: A script that spins on the given CPU until it has used the given CPU time.
BUSY = """\
import os, sys, time
os.sched_setaffinity(0, [int(sys.argv[1])])
print("busy", flush=True)
while time.process_time() < float(sys.argv[2]):
    pass
"""


def busy(seconds: float) -> list[str]:
    return [sys.executable, "-S", "-c", BUSY, str(min(os.sched_getaffinity(0))), str(seconds)]


class ChildTimeoutTests(unittest.TestCase):
    def test_sleeping_or_busy_child_is_killed_with_its_descendants(self) -> None:
        """A surviving descendant would keep the output pipe open."""
        for command in (["sleep", "1000"], busy(1000)):
            with self.assertRaises(subprocess.TimeoutExpired):
                child_timeouts.run(["sh", "-c", '"$@"; echo done', "sh", *command], 0.3)

    @extended
    def test_time_waiting_for_a_cpu_does_not_count(self) -> None:
        """The child gets a tenth of a CPU, so it takes twice as long as its timeout."""
        with subprocess.Popen(busy(100), stdout=subprocess.PIPE) as other:
            try:
                other.stdout.readline()
                ran = child_timeouts.run(["sh", "-c", 'nice -n 10 "$@"; echo done', "sh", *busy(0.2)], 1.0)
            finally:
                other.kill()
        self.assertEqual((ran.returncode, ran.stdout), (0, b"busy\ndone\n"))

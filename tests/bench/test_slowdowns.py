"""Tests of slowing the disk and the CPU of a running process."""

import os
import subprocess
import sys

from twisted.trial import unittest

from tests import ROOT
from tests.blackbox import machine
from tests.tiers import thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench import slowdowns

#: Prints the duration of one sync, in a thread, for each line of input.
SERVER = """
import os, sys, tempfile, threading, time
def serve(file):
    for _ in sys.stdin:
        began_s = time.monotonic()
        os.fdatasync(file)
        print(time.monotonic() - began_s, flush=True)
threading.Thread(target=serve, args=(tempfile.TemporaryFile(),)).start()
"""
#: Computes until its CPU clocks show a second more than the kernel has counted.
GUEST = """
import time
from txvbcast.bench import guest_clock
from txvbcast.runtime.cpu_clocks import cpu_clocks
guest_clock.install()
print(flush=True)
while min(cpu_clocks().thread_s(), cpu_clocks().process_s()) < time.clock_gettime(time.CLOCK_PROCESS_CPUTIME_ID) + 1:
    pass
print("charged", flush=True)
"""


class ServerCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        pipe = subprocess.PIPE
        self.server = subprocess.Popen([sys.executable, "-c", SERVER], stdin=pipe, stdout=pipe, bufsize=0)
        self.addCleanup(self.server.communicate)
        self.addCleanup(self.server.kill)
        self.sync_s()

    def sync_s(self) -> float:
        self.server.stdin.write(b"\n")
        return float(self.server.stdout.readline())


class ThrottleTests(ServerCase):
    def test_process_stops_repeatedly_and_runs_on_after_an_error(self) -> None:
        with self.assertRaises(KeyError), slowdowns.throttled([self.server.pid]):
            for _ in range(2):
                os.waitid(os.P_PID, self.server.pid, os.WSTOPPED)
            raise KeyError
        self.sync_s()

    def test_stops_are_charged_to_the_cpu_clocks_of_a_computing_guest(self) -> None:
        guest = self.enterContext(subprocess.Popen([sys.executable, "-c", GUEST], stdout=subprocess.PIPE, cwd=ROOT))
        self.addCleanup(guest.kill)
        guest.stdout.readline()
        with slowdowns.throttled([guest.pid]):
            self.assertEqual(guest.stdout.readline(), b"charged\n")


@thorough
class SlowDiskTests(ServerCase):
    def setUp(self) -> None:
        if why := machine.lack("tracing"):
            raise unittest.SkipTest(why)
        super().setUp()

    def test_syncs_are_delayed_until_the_block_ends(self) -> None:
        with slowdowns.slow_disks([self.server.pid]):
            self.assertGreaterEqual(self.sync_s(), slowdowns.SYNC_MS / 1000)
        self.assertEqual(slowdowns.tracers_of(self.server.pid), {0})
        self.sync_s()

    def test_process_that_cannot_be_traced_is_an_error(self) -> None:
        pids = [self.server.pid]
        with slowdowns.slow_disks(pids), self.assertRaises(CommandError) as caught, slowdowns.slow_disks(pids):
            pass
        self.assertIn("cannot delay syncs", caught.exception.message)

"""Threads delay neither signals nor the exit of the process."""

import signal
import threading
from pathlib import Path

from twisted.internet import reactor
from twisted.trial import unittest

from tests.patience import WAIT_S
from txvbcast.runtime.threads import call_in_thread
from txvbcast.store.sqlite import SqliteStore


def blocks_sigterm(thread_id):
    lines = Path(f"/proc/self/task/{thread_id}/status").read_text().splitlines()
    (mask,) = (int(line.split()[1], 16) for line in lines if line.startswith("SigBlk:"))
    return bool(mask >> (signal.SIGTERM - 1) & 1)


class SignalMaskTests(unittest.TestCase):
    def test_store_threads_block_sigterm(self):
        before = set(threading.enumerate())
        store, _ = SqliteStore.open(Path(self.mktemp()).absolute(), 1, "test", reactor, self.fail)
        self.addCleanup(store.close)
        started = set(threading.enumerate()) - before
        self.assertEqual({blocks_sigterm(thread.native_id) for thread in started}, {True})
        self.assertFalse(blocks_sigterm(threading.get_native_id()))


class CallTests(unittest.SynchronousTestCase):
    def test_call_runs_in_a_daemon_thread_that_blocks_sigterm(self):
        outcome = call_in_thread(lambda: (threading.current_thread().daemon, blocks_sigterm(threading.get_native_id())))
        self.assertEqual(outcome.result(WAIT_S), (True, True))

    def test_exception_reaches_the_caller(self):
        self.assertRaises(ZeroDivisionError, call_in_thread(lambda: 1 / 0).result, WAIT_S)

    def test_cancelled_call_still_delivers_its_result(self):
        released = threading.Event()
        outcome = call_in_thread(lambda: released.wait(WAIT_S))
        self.assertFalse(outcome.cancel())
        released.set()
        self.assertTrue(outcome.result(WAIT_S))

"""Signals reach the main thread although other threads run."""

import signal
import threading
from pathlib import Path

from twisted.internet import reactor
from twisted.trial import unittest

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

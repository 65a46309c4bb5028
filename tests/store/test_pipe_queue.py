"""Queues between threads."""

import threading
from functools import partial

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.trial import unittest

from tests.patience import WAIT_S
from txvbcast.store.pipe_queue import PipeQueue, ReactorPipeQueue


class PipeQueueTests(unittest.TestCase):
    def test_thread_receives_all_items_in_order(self) -> None:
        queue, taken = PipeQueue(), []
        self.addCleanup(queue.close)

        def take_all() -> None:
            while len(taken) < 5000:
                taken.extend(queue.take())

        thread = threading.Thread(target=take_all, daemon=True)
        thread.start()
        for number in range(5000):
            queue.put(number)
        thread.join(WAIT_S)
        self.assertEqual(taken, list(range(5000)))

    def test_put_does_not_block_when_pipe_is_full(self) -> None:
        """A stalled disk must not block the reactor."""
        queue = PipeQueue()
        self.addCleanup(queue.close)
        for number in range(100_000):
            queue.put(number)
        self.assertEqual(queue.take(), list(range(100_000)))

    async def test_reactor_logs_failed_call_and_runs_later_ones(self) -> None:
        queue, called = ReactorPipeQueue(reactor), []
        for calls in ((partial(called.append, 1), [].pop, partial(called.append, 2)), (partial(called.append, 3),)):
            over = Deferred()
            thread = threading.Thread(target=list, args=[map(queue.put, (*calls, partial(over.callback, None)))])
            thread.start()
            await over
            thread.join()
        queue.close()
        self.assertEqual((called, len(self.flushLoggedErrors(IndexError))), ([1, 2, 3], 1))
        self.assertNotIn(queue, reactor.getReaders())

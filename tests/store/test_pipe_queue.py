"""What threads hand to each other."""

from __future__ import annotations

import threading
from functools import partial

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.trial import unittest

from txvbcast.store.pipe_queue import PipeQueue, ReactorPipeQueue


class MailboxTests(unittest.TestCase):
    """Nothing is lost, and all keeps its order."""

    def test_to_a_thread(self) -> None:
        """Also more than is read of the pipe at a time."""
        mailbox, taken = PipeQueue(), []
        self.addCleanup(mailbox.close)

        def take_all() -> None:
            while len(taken) < 5000:
                taken.extend(mailbox.take())

        thread = threading.Thread(target=take_all, daemon=True)
        thread.start()
        for number in range(5000):
            mailbox.put(number)
        thread.join(60)
        self.assertEqual(taken, list(range(5000)))

    def test_nobody_takes(self) -> None:
        """A disk that stands still does not hold up the reactor, whatever a pipe takes."""
        mailbox = PipeQueue()
        self.addCleanup(mailbox.close)
        for number in range(100_000):
            mailbox.put(number)
        self.assertEqual(mailbox.take(), list(range(100_000)))

    async def test_to_the_reactor(self) -> None:
        """A call that fails is logged, and keeps no later one from being made."""
        mailbox, called = ReactorPipeQueue(reactor), []
        for calls in ((partial(called.append, 1), [].pop, partial(called.append, 2)), (partial(called.append, 3),)):
            over = Deferred()
            thread = threading.Thread(target=list, args=[map(mailbox.put, (*calls, partial(over.callback, None)))])
            thread.start()
            await over
            thread.join()
        mailbox.close()
        self.assertEqual((called, len(self.flushLoggedErrors(IndexError))), ([1, 2, 3], 1))
        self.assertNotIn(mailbox, reactor.getReaders())

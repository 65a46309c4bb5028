"""Tests of the calls that wait for a disk outside the reactor thread."""

import threading

from twisted.internet import reactor
from twisted.internet.defer import CancelledError
from twisted.trial import unittest

from tests.patience import WAIT_S
from txvbcast.runtime.disk_calls import DiskCalls


class DiskCallsTests(unittest.TestCase):
    async def test_call_runs_in_another_thread_and_its_error_is_passed_on(self) -> None:
        calls = DiskCalls(reactor)
        self.assertNotEqual(await calls.run(threading.get_ident), threading.get_ident())
        await self.assertFailure(calls.run(lambda: int("text")), ValueError)

    async def test_cancelled_call_holds_up_the_next_until_it_returns_and_a_waiting_one_is_dropped(self) -> None:
        calls, thawed, ran = DiskCalls(reactor), threading.Event(), []
        self.addCleanup(thawed.set)
        stalled = calls.run(lambda: ran.append(thawed.wait(WAIT_S)))
        dropped = calls.run(lambda: ran.append("dropped"))
        for each in (stalled, dropped):
            each.cancel()
            self.failureResultOf(each, CancelledError)
        last = calls.run(lambda: ran.append("last"))
        self.assertEqual(calls.waiting, 1)
        thawed.set()
        await last
        self.assertEqual(ran, [True, "last"])

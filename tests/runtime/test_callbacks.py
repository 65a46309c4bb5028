"""Tests that a failing or synchronous callback does not disable a shared queue or timer."""

import sys
from functools import partial

from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial import unittest

from txvbcast.api.grpc.deadlines import Deadlines
from txvbcast.api.http2.writer import UNREAD_BYTES_MAX, FrameWriter, OutStream
from txvbcast.runtime.callbacks import call_all, periodic
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.store.memory import Disk, MemoryStore

MANY = sys.getrecursionlimit()


def fail(*args: object) -> None:
    raise ZeroDivisionError


class FailingCallbackTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.called: list[object] = []

    def test_first_error_is_raised_after_all_calls_and_later_ones_are_logged(self) -> None:
        self.assertRaises(IndexError, call_all, [[].pop, fail, partial(self.called.append, 1)])
        self.assertEqual((self.called, len(self.flushLoggedErrors(ZeroDivisionError))), ([1], 1))

    def test_periodic_task_continues(self) -> None:
        periodic(self.clock, fail).start(1)
        self.clock.pump([1, 1])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 3)

    def test_other_deadlines_still_expire(self) -> None:
        class Call:
            expire = staticmethod(fail)

        deadlines = Deadlines(self.clock)
        deadlines.add(Call(), 1)
        deadlines.add(Call(), 2)
        for _ in range(2):
            self.assertRaises(ZeroDivisionError, self.clock.advance, 1)

    def test_other_disk_operations_still_complete(self) -> None:
        store, _ = MemoryStore.open(Disk(""), self.clock, float)
        store.read(1, 1, 1, fail)
        store.read(1, 1, 1, self.called.append)
        self.assertRaises(ZeroDivisionError, self.clock.advance, 0)
        self.assertEqual(self.called, [()])


class Http2WaiterTests(unittest.SynchronousTestCase):
    """Many streams of one connection wait for the client to read."""

    def setUp(self) -> None:
        self.writer = FrameWriter(StringTransport(), EndOfTurnQueue(Clock()))
        self.writer.is_full = True

    def test_streams_that_send_more_as_soon_as_they_may_do_not_nest(self) -> None:
        writer = self.writer

        class Stream(OutStream):
            def on_sent(self) -> None:
                if not self.last:
                    writer.send(self, b"more", b"end")

        streams = [Stream(number, 100) for number in range(MANY)]
        for stream in streams:
            writer.send(stream, b"data")
        writer.on_writable()
        self.assertEqual((writer.unsent_bytes, {stream.last for stream in streams}), (0, {b"end"}))

    def test_queued_calls_that_reset_their_stream_do_not_nest(self) -> None:
        large, started = OutStream(1, 0), []

        def call() -> None:
            started.append(None)
            self.writer.drop(OutStream(3, 0))

        self.writer.send(large, bytes(UNREAD_BYTES_MAX + 1))
        for _ in range(MANY):
            self.writer.begin(call)
        self.writer.drop(large)
        self.assertEqual(len(started), MANY)

"""Tests of the time slices for client work."""

import selectors
import socket
from collections import Counter
from functools import partial
from typing import Any

from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock, LoopingCall
from twisted.trial import unittest

from tests.cluster.embedded import reactor, until
from txvbcast.api.listeners.scheduler import ACCEPTS_MAX, ClientScheduler, ScheduledPort, Stage
from txvbcast.runtime.clock import EndOfTurnQueue


class QueueTests(unittest.SynchronousTestCase):
    """Each call uses up a whole slice."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.served: list[str] = []
        self.scheduler = ClientScheduler(self.clock, lambda: len(self.served))

    def test_slice_ends_with_the_turn_and_needs_no_timer_of_its_own(self) -> None:
        turn = EndOfTurnQueue(self.clock)
        scheduler = ClientScheduler(self.clock, lambda: len(self.served), turn)
        for name in "ab":
            self.assertTrue(scheduler.may_run(Stage.ESTABLISHED))
            self.served.append(name)
            turn.at_end(list)
            self.assertEqual((scheduler.may_run(Stage.ESTABLISHED), len(self.clock.getDelayedCalls())), (False, 1))
            self.clock.advance(0)

    def test_established_clients_do_not_wait_for_new_ones(self) -> None:
        for stage, name in ((Stage.NEW, "a"), (Stage.NEW, "b"), (Stage.ESTABLISHED, "X"), (Stage.ESTABLISHED, "Y")):
            self.scheduler.add(stage, partial(self.served.append, name))
        self.clock.advance(0)
        self.assertEqual(self.served, ["X", "a", "Y", "b"])

    def test_begun_handshakes_are_finished_before_new_ones_begin(self) -> None:
        for name in "XYZ":
            self.scheduler.add(Stage.GREETING, partial(self.served.append, name))
        self.assertFalse(self.scheduler.may_run(Stage.NEW))
        self.scheduler.add(Stage.NEW, partial(self.served.append, "a"))
        self.clock.advance(0)
        self.assertEqual(self.served, ["X", "Y", "Z", "a"])

    def test_expired_timer_is_cancelled_by_work_that_was_queued_before(self) -> None:
        timer = self.scheduler.callLater(0, self.served.append, "cancelled")
        self.scheduler.callLater(0, self.served.append, "expired")
        self.scheduler.add(Stage.NEW, lambda: self.served.append(f"read: {timer.active()} {timer.cancel()}"))
        self.clock.advance(0)
        self.assertEqual(self.served, ["read: True None", "expired"])


class PortTests(unittest.TestCase):
    """Real connections. Each read uses up a whole slice."""

    timeout = 30

    def setUp(self) -> None:
        self.turn = 0
        self.accepts: Counter[int] = Counter()  # by reactor turn
        self.reads: Counter[int] = Counter()
        self.transports: list[Any] = []
        self.lost: Counter[type] = Counter()
        self.called_after: list[int] = []
        self.on_read = lambda: None
        test = self

        class Recorder(Protocol):
            def connectionMade(self) -> None:
                test.accepts[test.turn] += 1
                test.transports.append(self.transport)

            def dataReceived(self, data: bytes) -> None:
                test.reads[test.turn] += 1
                if data == b"call":
                    self.transport.after_input(lambda: test.called_after.append(test.reads.total()))
                test.on_read()
                if data == b"fail":
                    raise ZeroDivisionError
                if data == b"pause" and test.reads.total() == 2:
                    for transport in test.transports:
                        transport.pauseProducing()

            def connectionLost(self, reason: Any = None) -> None:
                test.lost[reason.type] += 1

        scheduler = ClientScheduler(reactor, lambda: self.reads.total() + self.lost.total())
        self.port = ScheduledPort(scheduler, 0, Factory.forProtocol(Recorder), 128, "127.0.0.1", reactor)
        self.port.startListening()
        self.addCleanup(self.port.stopListening)
        turns = LoopingCall(lambda: setattr(self, "turn", self.turn + 1))
        turns.start(0)
        self.addCleanup(turns.stop)

    def connect(self, count: int, data: bytes) -> None:
        for _ in range(count):
            with socket.create_connection(("127.0.0.1", self.port.getHost().port)) as connection:
                connection.sendall(data)

    def test_accepted_connection_is_probed_after_30_idle_seconds(self) -> None:
        self.connect(1, b"x")
        with selectors.DefaultSelector() as selector:
            selector.register(self.port.socket, selectors.EVENT_READ)
            selector.select(60)
        with self.port.socket.accept()[0] as accepted:
            self.assertTrue(accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                self.assertEqual(accepted.getsockopt(socket.IPPROTO_TCP, option), 30)

    async def test_burst_is_spread_over_reactor_turns(self) -> None:
        self.connect(100, b"x")
        await until(lambda: self.lost.total() == 100)
        self.assertEqual((self.reads.total(), self.lost), (100, {ConnectionDone: 100}))
        self.assertLessEqual(max(self.reads.values()), 2)
        self.assertLessEqual(max(self.accepts.values()), 2 * ACCEPTS_MAX)

    async def test_call_waits_for_only_one_more_read_if_its_client_never_stops_sending(self) -> None:
        with socket.create_connection(("127.0.0.1", self.port.getHost().port)) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.on_read = lambda: connection.sendall(b"more")
            connection.sendall(b"call")
            await until(lambda: self.called_after)
            self.on_read = lambda: None
        await until(self.lost.total)
        self.assertLessEqual(max(self.called_after), 2)

    async def test_exception_is_logged_and_closes_its_connection(self) -> None:
        self.connect(5, b"fail")
        await until(lambda: self.lost.total() == 5)
        self.assertEqual((self.lost, len(self.flushLoggedErrors(ZeroDivisionError))), ({ZeroDivisionError: 5}, 5))

    async def test_connection_that_is_paused_in_the_queue_is_not_read_until_it_resumes(self) -> None:
        self.connect(5, b"pause")
        await until(lambda: self.reads.total() >= 2 and self.turn > max(self.reads) + 10)
        self.assertEqual(self.reads.total(), 2)
        for transport in self.transports:
            transport.resumeProducing()
        await until(lambda: self.lost.total() == 5)
        self.assertEqual(self.reads.total(), 5)

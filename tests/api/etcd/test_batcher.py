"""Commands of one turn go to the node together."""

from __future__ import annotations

from twisted.internet.defer import CancelledError
from twisted.trial import unittest

from txvbcast.api.etcd.batcher import CommandBatcher
from txvbcast.config import LimitsConfig, ProtocolConfig
from txvbcast.errors import Overloaded
from txvbcast.wire.messages import Label


class CommandsTests(unittest.SynchronousTestCase):
    """This test is the node."""

    config = ProtocolConfig(1, (), limits=LimitsConfig(pending=4, payload=10, flight_bytes=10))

    def setUp(self) -> None:
        self.later, self.handed_in, self.sinks = [], [], []
        self.commands = CommandBatcher(self, "kv", 7.0, self.later.append)

    def submit_validated(self, payloads, labels, mode, timeout_s, sink) -> int:
        self.assertEqual(labels, (Label(len(payloads), "kv"),))
        self.handed_in.append(payloads)
        self.sinks.append(sink)
        return len(self.sinks)

    def end_turn(self) -> None:
        while self.later:
            self.later.pop(0)()

    def test_each_has_its_answer(self) -> None:
        """In whatever pieces they come, and though one of the clients has given up."""
        first, second, third = map(self.commands.submit, (b"a", b"b", b"c"))
        self.assertEqual(self.handed_in, [])
        self.end_turn()
        self.assertEqual(self.handed_in, [(b"a", b"b", b"c")])
        second.cancel()
        self.sinks[0].committed(1, 9, 0, [b"B", b"C"])
        self.sinks[0].failed([0], Overloaded("too many"))
        self.failureResultOf(first, Overloaded)
        self.failureResultOf(second, CancelledError)
        self.assertEqual(self.successResultOf(third), b"C")

    def test_no_more_than_the_node_takes(self) -> None:
        """By their number, and by their bytes."""
        for payload in (b"1", b"2", b"3", b"4", b"long one", b"56", b"7"):
            self.commands.submit(payload)
        self.end_turn()
        self.assertEqual(self.handed_in, [(b"1", b"2", b"3", b"4"), (b"long one", b"56"), (b"7",)])

    def test_too_large(self) -> None:
        """It is refused alone."""
        self.commands.submit(b"a")
        self.assertRaises(ValueError, self.commands.submit, b"x" * 11)
        self.end_turn()
        self.assertEqual(self.handed_in, [(b"a",)])

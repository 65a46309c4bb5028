"""Tests of batching the commands of one reactor turn."""

from twisted.internet.defer import CancelledError
from twisted.trial import unittest

from txvbcast.config import LimitsConfig, ProtocolConfig
from txvbcast.errors import Overloaded
from txvbcast.kv.batcher import CommandBatcher
from txvbcast.wire.messages import Label


class CommandBatcherTests(unittest.SynchronousTestCase):
    """The test case itself acts as the batcher's driver."""

    config = ProtocolConfig(1, (), limits=LimitsConfig(pending=4, payload=10, flight_bytes=10))

    def setUp(self) -> None:
        self.later, self.submitted, self.sinks = [], [], []
        self.commands = CommandBatcher(self, "kv", 7.0, self.later.append)

    def submit_validated(self, payloads, labels, mode, timeout_s, sink) -> int:
        self.assertEqual(labels, (Label(len(payloads), "kv"),))
        self.submitted.append(payloads)
        self.sinks.append(sink)
        return len(self.sinks)

    def end_turn(self) -> None:
        while self.later:
            self.later.pop(0)()

    def test_each_command_gets_its_own_outcome(self) -> None:
        """Outcomes can arrive in any grouping, and after a client has cancelled."""
        first, second, third = map(self.commands.submit, (b"a", b"b", b"c"))
        self.assertEqual(self.submitted, [])
        self.end_turn()
        self.assertEqual(self.submitted, [(b"a", b"b", b"c")])
        second.cancel()
        self.sinks[0].committed(1, 9, 0, [b"B", b"C"])
        self.sinks[0].failed([0], Overloaded("too many"))
        self.failureResultOf(first, Overloaded)
        self.failureResultOf(second, CancelledError)
        self.assertEqual(self.successResultOf(third), b"C")

    def test_batch_is_split_at_the_count_and_byte_limits(self) -> None:
        for payload in (b"1", b"2", b"3", b"4", b"long one", b"56", b"7"):
            self.commands.submit(payload)
        self.end_turn()
        self.assertEqual(self.submitted, [(b"1", b"2", b"3", b"4"), (b"long one", b"56"), (b"7",)])

    def test_oversized_command_is_rejected_without_affecting_others(self) -> None:
        self.commands.submit(b"a")
        self.assertRaises(ValueError, self.commands.submit, b"x" * 11)
        self.end_turn()
        self.assertEqual(self.submitted, [(b"a",)])

"""Tests of writing to a socket without waiting for the reactor."""

import socket

from twisted.internet import tcp
from twisted.internet.protocol import Protocol
from twisted.internet.testing import MemoryReactor
from twisted.trial import unittest

from txvbcast.runtime.sockets import ImmediateWriter


class ImmediateWriterTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        ours, self.theirs = socket.socketpair()
        self.addCleanup(ours.close)
        self.addCleanup(self.theirs.close)
        self.theirs.setblocking(False)
        self.reactor = MemoryReactor()
        self.transport = tcp.Connection(ours, Protocol(), self.reactor)
        self.transport.connected = True
        self.writer = ImmediateWriter(self.transport)

    def drain(self) -> bytes:
        received = b""
        while self.reactor.getWriters():
            self.transport.doWrite()
            received += self.theirs.recv(1 << 22)
        return received

    def test_write_does_not_overtake_what_was_buffered_before_the_wrapper(self) -> None:
        self.transport.write(b"plain")
        self.writer.write(b"text")
        self.assertEqual(self.drain(), b"plaintext")

    def test_writes_are_buffered_only_until_a_full_socket_has_drained(self) -> None:
        large = bytes(1 << 22)
        self.writer.write(b"first")
        self.writer.write(large)
        received = self.theirs.recv(1 << 22)
        self.writer.write(b"last")  # the socket has space again
        self.assertTrue(received + self.drain() == b"first" + large + b"last")
        self.writer.write(b"direct")
        self.assertEqual(self.theirs.recv(10), b"direct")

    def test_error_is_left_for_the_reactor_to_report(self) -> None:
        self.theirs.close()
        self.writer.write(b"late")
        self.assertIsInstance(self.transport.doWrite(), Exception)

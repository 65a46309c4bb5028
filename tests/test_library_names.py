"""The names of libraries that the package depends on, but that no import or type check would miss if they changed."""

import importlib
import inspect
import pkgutil
import select
import socket
from collections.abc import Iterator

import pymysql
from pymysql.connections import MySQLResult
from twisted.internet.epollreactor import EPollReactor
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import Logger
from twisted.trial import unittest
from twisted.web.http import HTTPChannel

import txvbcast
from txvbcast.api.etcd.proto.descriptors import definitions


def own_classes() -> Iterator[type]:
    for found in pkgutil.walk_packages(txvbcast.__path__, "txvbcast."):
        if found.name.endswith(".__main__"):
            continue
        try:
            module = importlib.import_module(found.name)
        except ModuleNotFoundError as error:
            if error.name != "libvirt":  # the only optional library that the tests' environment may lack
                raise
        else:
            yield from (
                each for each in vars(module).values() if inspect.isclass(each) and each.__module__ == found.name
            )


class OverrideTests(unittest.SynchronousTestCase):
    def test_every_method_that_twisted_calls_by_name_is_marked_as_an_override(self):
        """mypy then reports a method that Twisted has renamed, and would no longer call."""
        methods = [
            method
            for cls in own_classes()
            for name, method in vars(cls).items()
            if inspect.isfunction(method) and method.__module__ == cls.__module__ and not name.startswith("__")
            if any(base.__module__.startswith("twisted.") and name in vars(base) for base in cls.__mro__)
        ]
        self.assertGreater(len(methods), 100)
        self.assertEqual([each.__qualname__ for each in methods if not getattr(each, "__override__", False)], [])


class PrivateNameTests(unittest.SynchronousTestCase):
    def test_epoll_reactor_keeps_its_instance_in_poller(self):
        """``give_own_epoll`` would otherwise let a forked child remove its parent's sockets."""
        reactor = EPollReactor()
        self.addCleanup(reactor.waker.connectionLost, None)
        with reactor._poller as poller:
            self.assertIsInstance(poller, select.epoll)

    def test_http_channel_can_refuse_a_bad_request(self):
        channel, transport = HTTPChannel(), StringTransport()
        channel.makeConnection(transport)
        channel._respondToBadRequestAndDisconnect()
        self.assertEqual((transport.value()[:12], transport.disconnecting), (b"HTTP/1.1 400", True))

    def test_http_channel_reports_a_timeout_through_its_own_logger(self):
        """``ApiChannel`` replaces that logger, because idle timeouts are routine."""
        channel, events = HTTPChannel(), []
        channel.callLater = Clock().callLater
        channel.makeConnection(StringTransport())
        channel._log = Logger(observer=events.append)
        channel.timeoutConnection()
        self.assertEqual(len(events), 1)

    def test_pymysql_marks_an_unread_result_as_active(self):
        """The MariaDB session clears that mark, to abandon a dump."""
        connection = pymysql.connect(defer_connect=True)
        self.assertIsNone(connection._result)
        self.assertIs(MySQLResult(connection).unbuffered_active, False)

    def test_pymysql_can_write_and_read_separately(self):
        """A MariaDB batch sends several queries before it reads the first reply."""
        connection = pymysql.connect(defer_connect=True)
        own, peer = socket.socketpair()
        with own, peer, own.makefile("rb") as connection._rfile:
            connection._sock, connection._current_timeout = own, None
            connection._write_bytes(b"queries")
            self.assertEqual(peer.recv(100), b"queries")
            for count in 3, 4:
                peer.sendall(bytes([7, 0, 0, 1, 0, count, 0, 0, 0, 0, 0]))  # an OK packet with the sequence number 1
                connection._next_seq_id = 1
                connection._read_query_result()
                result = connection._result
                self.assertEqual((result.rows, result.affected_rows, result.description), (None, count, None))

    def test_protobuf_wraps_enums(self):
        self.assertEqual(dict(definitions())["AlarmType"].Name(1), "NOSPACE")

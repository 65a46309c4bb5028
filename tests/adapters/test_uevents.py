"""Tests of opening the uevent socket."""

import errno
import socket

from twisted.internet.testing import MemoryReactor
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.adapters.uevents import Uevents


class OpeningTests(SynchronousTestCase):
    def test_socket_that_cannot_be_bound_as_under_gvisor_is_closed_and_reported(self) -> None:
        refused = []

        class Unbindable(socket.socket):
            def bind(self, address: object) -> None:
                refused.append(self)
                raise PermissionError(errno.EACCES, "Permission denied")

        self.patch(socket, "socket", Unbindable)
        self.assertRaises(PlatformUnreachable, Uevents, MemoryReactor(), lambda: None)
        self.assertEqual([each.fileno() for each in refused], [-1])

"""The long polls of an external resource manager whose client changes or loses its connection."""

import socket
import sys
from unittest import skipUnless

from twisted.trial.unittest import SynchronousTestCase

from tests.api.native.native_case import ClientCase
from tests.patience import WAIT_S
from txvbcast.api.native import protocol
from txvbcast.api.native.external_managers import ExternalManagerHost, ExternalManagerQueries
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.interfaces import Tx
from txvbcast.wire.client_messages import AskWork, Ping
from txvbcast.wire.messages import Mode

IP_MINTTL = 21


class PollTests(SynchronousTestCase):
    def test_late_poll_of_a_closed_connection_does_not_strand_the_live_one(self):
        manager, responses = ExternalManager("seats"), []
        host = ExternalManagerHost(manager, lambda call: call())
        old = ExternalManagerQueries(lambda query: None)
        live = ExternalManagerQueries(lambda query: responses.append(live.ask_work(host, query, 0)))
        poll = AskWork(2, "seats", 0, old.ask_work(host, AskWork(1, "seats", 0, ""), 0).life)
        self.assertIsNone(live.ask_work(host, poll, 0))

        old.ask_work(host, poll, 0)
        old.leave()
        manager.prepare(Tx("seats", b"7", Mode.TWO_PHASE, "1.1.1", 0))

        self.assertEqual([tx.payload for work in responses if work for tx in work.asked], [b"7"])


def drop_all_packets(client):
    """Make the kernel discard the packets for a client's socket without acknowledging them, as a dead host does."""
    client.tcp.getHandle().setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)


@skipUnless(sys.platform == "linux", "needs Linux's socket options")
class DeadHostTests(ClientCase):
    timeout = WAIT_S

    async def test_only_an_instances_connection_is_closed_if_its_host_acknowledges_nothing(self):
        self.patch(protocol, "INSTANCE_UNACKNOWLEDGED_S", 0.5)
        other, instance = await self.welcomed(), await self.welcomed()
        await self.ask(instance, AskWork(1, "seats", 0, ""))
        for client in (other, instance):
            drop_all_packets(client)
            client.say(Ping(1))
        await self.until(lambda: len(self.port._open) < 2)
        (left,) = self.port._open
        self.assertEqual(left.transport.getPeer(), other.tcp.getHost())
        left.abort()

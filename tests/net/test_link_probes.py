"""Tests of the probes and counters by which a node monitors its links."""

from twisted.internet.protocol import Factory
from twisted.internet.testing import MemoryReactorClock
from twisted.trial import unittest

from tests.net.samples import LOOPBACK, MemoryCase, NetCase, hello
from tests.net.test_duplicate_nodes import RESPONSE, sent
from txvbcast.config import Address
from txvbcast.net.dialler import Dialler
from txvbcast.net.link import PADDING_BYTES_MAX
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import Entries, StillThere


class RealLinkTests(NetCase):
    async def test_counters_show_a_part_of_a_frame_and_the_acknowledged_bytes(self):
        network, notes, address, listed = await self.node()
        peer = await self.linked(address, hello(2, listed))
        await self.until(lambda: notes.ups(2) == 1)
        before = network.sample_link(2)
        network.test_link(2, lambda: None)
        await self.until(lambda: isinstance(peer.got[-1], StillThere))
        peer.tcp.write(encode_frame(RESPONSE)[:3])
        while (after := network.sample_link(2)).received == before.received:
            await self.turn()
        self.assertEqual(after.received - before.received, 3 + 1)  # the bytes and their packet
        self.assertEqual(after.acknowledged - before.acknowledged, len(encode_frame(peer.got[-1])) + 2)  # two segments
        self.assertEqual((after.sent - before.sent, after.awaits_ack), (1, False))

    async def test_sample_names_a_message_only_while_it_is_incomplete(self):
        network, notes, address, listed = await self.node()
        peer = await self.linked(address, hello(2, listed))
        await self.until(lambda: notes.ups(2) == 1)
        frame, before = encode_frame(Entries(1, 1, ())), network.sample_link(2)
        peer.tcp.write(frame[:-1])
        while (after := network.sample_link(2)).read_bytes == before.read_bytes:
            await self.turn()
        self.assertEqual((after.begun, after.is_receiving(before)), (Entries, True))
        peer.tcp.write(frame[-1:])
        await self.until(lambda: bool(notes.got))
        self.assertFalse(network.sample_link(2).is_receiving(after))

    async def test_links_that_keep_failing_their_test_are_logged_once(self):
        network, notes, address, listed = await self.node()
        for count in (1, 2, 3):
            await self.linked(address, hello(2, listed))
            await self.until(lambda count=count: notes.ups(2) == count)
            network.test_link(2, self.fail)
            network.reopen_link(2, "stalled")
            await self.until(lambda count=count: len(notes.downs(2)) == count)
        (line,) = self.logged
        self.assertIn("no link with node 2: a reopened link carried no full-size packet", line)


class ProbeTests(MemoryCase):
    def test_padding_is_echoed_up_to_a_limit(self):
        link, transport = self.up(2)
        link.dataReceived(encode_frame(StillThere(False, bytes(2 * PADDING_BYTES_MAX))))
        self.assertEqual(sent(transport), [StillThere(True, bytes(PADDING_BYTES_MAX))])

    def test_response_to_an_earlier_probe_does_not_show_that_a_duplicate_is_alive(self):
        link, _ = self.up(2)
        link.probe()
        link.check_alive()
        link.dataReceived(encode_frame(RESPONSE))
        self.assertIsNone(link.answered_s)
        link.dataReceived(encode_frame(RESPONSE))
        self.assertIsNotNone(link.answered_s)


class RetryTests(unittest.SynchronousTestCase):
    def test_pending_attempt_is_replaced_without_a_report(self):
        reactor = MemoryReactorClock()
        dialler = Dialler(reactor, [Address(LOOPBACK, 1)], Factory(), lambda: 0.0, self.fail)
        dialler.start()
        dialler.retry()
        self.assertEqual([each.stoppedConnecting for each in reactor.connectors], [True, False])
        dialler.stop()
        dialler.retry()
        self.assertEqual(len(reactor.connectors), 2)

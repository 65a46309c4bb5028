"""Two processes with one node id."""

from typing import Any

import msgspec
from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.net.samples import LOOPBACK, PAIR, FakeTransport, MemoryCase, NetCase, config, free_port, hello, members
from txvbcast.config import Address
from txvbcast.net import duplicate_nodes, duplicate_reports, link
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import HelloRefused, Message, Read, RejectedDuplicate, StillThere

REQUEST, RESPONSE = StillThere(answer=False), StillThere(answer=True)


def sent(transport: FakeTransport) -> list[Message]:
    """Return and clear the messages that a node has written, except for its Hello."""
    written = b"".join(transport.writes)
    transport.writes.clear()
    return [message for message in FrameDecoder().feed(written) if type(message).__name__ != "Hello"]


class RealNetworkTests(NetCase):
    async def test_clone_is_rejected_and_stops(self) -> None:
        listed = members(3)
        nodes = {n: await self.network(config(n, listed), start=10 + n) for n in (1, 2, 3)}
        await self.until(lambda: all(len(notes.link_events) == 2 for _, notes in nodes.values()))
        _, clone = await self.network(config(3, listed, Address(LOOPBACK, free_port())), start=14)
        await self.until(lambda: bool(clone.superseded_by))
        (reason,) = clone.superseded_by
        self.assertRegex(
            reason,
            f"^another process is running as node 3: (node [12] sees it at {LOOPBACK}; |it listens at this node's )",
        )
        self.assertIn("a copy of a node needs its own id, name and data_dir", reason)
        for network, notes in nodes.values():
            self.assertEqual((len(notes.link_events), notes.got, notes.superseded_by), (2, [], []))
            self.assertEqual(set(network.links().values()), {True})

    async def test_every_member_lists_a_clone_that_only_its_original_has_met(self) -> None:
        listed = members(3)
        nodes = [(await self.network(config(n, listed), start=n))[0] for n in (1, 2)]
        await self.until(lambda: nodes[0].links()[2])
        _, clone = await self.network(config(1, listed, Address(LOOPBACK, free_port())), start=7)
        await self.until(lambda: bool(clone.superseded_by))
        nodes.append((await self.network(config(3, listed), start=3))[0])
        for network in nodes:
            while not network.duplicates():
                await self.turn()
            self.assertEqual([(each["node_id"], each["host"]) for each in network.duplicates()], [(1, LOOPBACK)])

    async def test_process_with_registered_disk_replaces_earlier_clone(self) -> None:
        listed = members(3)
        nodes = {n: await self.network(config(n, listed)) for n in (1, 2)}
        for _, notes in nodes.values():
            notes.registered = {"disk3"}
        _, clone = await self.network(config(3, listed, Address(LOOPBACK, free_port())), start=1)
        clone.own = msgspec.structs.replace(clone.own, disk_id="copy")
        await self.until(lambda: len(clone.link_events) == 2)
        _, original = await self.network(config(3, listed), start=2)
        await self.until(lambda: bool(clone.superseded_by) and all(notes.ups(3) == 2 for _, notes in nodes.values()))
        (reason,) = clone.superseded_by
        self.assertRegex(
            reason,
            f"^another process is running as node 3: node [12] sees it at {LOOPBACK}, which has the registered disk; ",
        )
        self.assertEqual(original.superseded_by, [])
        for _, notes in nodes.values():
            self.assertEqual([(note[0], note[-1]) for note in notes.of(3)][::2], [("up", "copy"), ("up", "disk3")])

    async def test_successor_of_killed_process_is_accepted_without_liveness_check(self) -> None:
        _, notes, address, listed = await self.node()
        killed = await self.linked(address, hello(2, listed, start=1))
        await self.until(lambda: notes.ups(2) == 1)
        killed.tcp.abortConnection()
        newcomer = await self.linked(address, hello(2, listed, start=2), Read(nonce=1))
        await self.until(lambda: bool(notes.got))
        self.assertEqual(len(newcomer.got), 1)


class ListenerTests(MemoryCase):
    """Two processes connect to node 1 as node 2."""

    def connect_process(self, start: int, disk_id: str = "disk2", stored: int = 0) -> list[Message]:
        """Connect a process as node 2, and return the messages that it receives."""
        accepted, transport = self.connect()
        theirs = msgspec.structs.replace(hello(2, PAIR, start=start), disk_id=disk_id, stored=stored)
        accepted.dataReceived(encode_frame(theirs))
        return sent(transport)

    def test_process_that_responds_keeps_its_link(self) -> None:
        older, transport = self.up(2, start=1)
        self.clock.advance(100)
        (refusal,) = self.connect_process(2)
        assert isinstance(refusal, HelloRefused)
        self.assertIn("is checking whether that process is still alive", refusal.reason)
        self.assertNotIsInstance(refusal.rival_ms, int)
        self.assertEqual(sent(transport), [REQUEST])
        older.dataReceived(encode_frame(RESPONSE))
        self.clock.advance(link.ANSWER_TIMEOUT_S)
        (refusal,) = self.connect_process(2)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, 101_000)
        self.assertEqual(sent(transport), [REQUEST], "each attempt triggers a new liveness check")
        (refusal,) = self.connect_process(2)
        assert isinstance(refusal, HelloRefused)
        self.assertNotIsInstance(refusal.rival_ms, int)
        self.assertEqual([self.notes.ups(2), self.notes.downs(2), self.notes.got], [1, [], []])

    def test_silent_process_is_replaced(self) -> None:
        older, transport = self.up(2, start=1)
        for _ in range(4):
            (refusal,) = self.connect_process(2)
            assert isinstance(refusal, HelloRefused)
            self.assertNotIsInstance(refusal.rival_ms, int)
            self.assertFalse(transport.disconnecting)
            self.clock.advance(link.ANSWER_TIMEOUT_S / 4)
        self.assertEqual(sent(transport), [REQUEST])
        self.assertTrue(transport.disconnecting)
        self.assertEqual(self.connect_process(2), [], "the newcomer is accepted before the old connection closes")
        self.lose(older)
        self.assertEqual([note[0] for note in self.notes.link_events], ["up", "down", "up"])

    def test_response_from_before_a_process_connected_does_not_stop_it(self) -> None:
        """A clone has caused a check. The original's machine is then reset, which leaves its link open."""
        older, _ = self.up(2, start=1)
        self.connect_process(2, "copy")
        older.dataReceived(encode_frame(RESPONSE))
        (refusal,) = self.connect_process(3)
        self.assertNotIsInstance(refusal.rival_ms, int)
        self.clock.advance(link.ANSWER_TIMEOUT_S)
        self.assertEqual((self.connect_process(3), self.links.settings.duplicates.to_json()), ([], []))

    def test_process_beyond_the_limit_of_rivals_needs_another_check(self) -> None:
        older, _ = self.up(2, start=1)
        for start in range(2, 3 + duplicate_nodes.RIVALS_MAX):
            self.connect_process(start)
        for is_stopped in (False, True):
            older.dataReceived(encode_frame(RESPONSE))
            self.assertEqual(isinstance(self.connect_process(2)[0].rival_ms, int), is_stopped)
            self.assertEqual(bool(self.links.settings.duplicates.to_json()), is_stopped)

    def test_expired_response_is_ignored(self) -> None:
        older, transport = self.up(2, start=1)
        self.connect_process(2)
        older.dataReceived(encode_frame(RESPONSE))
        self.clock.advance(duplicate_nodes.RESPONSE_VALID_S + 0.1)
        (refusal,) = self.connect_process(2)
        assert isinstance(refusal, HelloRefused)
        self.assertNotIsInstance(refusal.rival_ms, int)

    def test_same_or_unknown_start_number_replaces_link(self) -> None:
        for older, newer in ((5, 5), (5, 0), (0, 5)):
            self.up(2, start=older)
            self.assertEqual(self.connect_process(newer), [])
        self.assertEqual(self.notes.ups(2), 6)

    def test_link_time_counts_from_first_link_of_process(self) -> None:
        self.lose(self.up(2, start=1)[0])
        self.clock.advance(50)
        older, _ = self.up(2, start=1)
        self.connect_process(2)
        older.dataReceived(encode_frame(RESPONSE))
        (refusal,) = self.connect_process(2)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, 50_000)

    def test_linked_process_with_registered_disk_makes_newcomer_stop(self) -> None:
        self.notes.registered = {"disk2"}
        older, _ = self.up(2, start=1)
        (refusal,) = self.connect_process(2, "copy")
        assert isinstance(refusal, HelloRefused)
        self.assertNotIsInstance(refusal.rival_ms, int)
        older.dataReceived(encode_frame(RESPONSE))
        (refusal,) = self.connect_process(2, "copy")
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, duplicate_nodes.ALWAYS_MS)
        self.assertIn("which has the registered disk", refusal.reason)

    def test_newcomer_with_registered_disk_takes_over(self) -> None:
        self.notes.registered = {"copy"}
        _, transport = self.up(2, start=1)
        self.clock.advance(100)
        self.assertEqual(self.connect_process(2, "copy"), [])
        (refusal,) = sent(transport)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, duplicate_nodes.ALWAYS_MS)
        self.assertEqual([note[0] for note in self.notes.link_events], ["up", "down", "up"])

    def test_first_process_wins_when_both_or_neither_disk_is_registered(self) -> None:
        for registered in ({"disk2", "copy"}, set[str]()):
            self.notes.registered = registered
            older, _ = self.up(2, start=1)
            self.connect_process(2, "copy")
            older.dataReceived(encode_frame(RESPONSE))
            (refusal,) = self.connect_process(2, "copy")
            assert isinstance(refusal, HelloRefused)
            self.assertEqual(refusal.rival_ms, 0)

    def test_lagging_node_does_not_decide_by_registered_disk(self) -> None:
        """The other process's newer log may have registered its disk in the meantime."""
        self.notes.own = msgspec.structs.replace(self.notes.own, stored=5)
        self.notes.registered = {"disk2"}
        older, _ = self.up(2, start=1)
        self.connect_process(2, "copy", stored=6)
        older.dataReceived(encode_frame(RESPONSE))
        (refusal,) = self.connect_process(2, "copy", stored=6)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, 0)
        older.dataReceived(encode_frame(RESPONSE))
        (refusal,) = self.connect_process(2, "copy", stored=5)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, duplicate_nodes.ALWAYS_MS)

    def test_link_responds_to_liveness_check_itself(self) -> None:
        linked, transport = self.up(2)
        linked.dataReceived(encode_frame(REQUEST))
        self.assertEqual(sent(transport), [RESPONSE])
        self.assertEqual(self.notes.got, [])


class NewcomerTests(MemoryCase):
    """Node 3, which has a duplicate, dials nodes 1 and 2."""

    own_id = 3

    def dial(self, peer: int) -> Any:
        """Return node 3's connection to ``peer``, after that peer's Hello."""
        connection = self.clock.tcpClients[peer - 1][2].buildProtocol(None)
        connection.makeConnection(FakeTransport())
        connection.dataReceived(encode_frame(hello(peer, PAIR)))
        return connection

    def report_duplicate(self, connection: Any, rival_s: float) -> None:
        """Deliver a rejection that reports a duplicate which has been linked for ``rival_s`` seconds."""
        connection.dataReceived(encode_frame(HelloRefused("a rival\n", rival_ms=int(1000 * rival_s))))

    def test_process_without_links_stops(self) -> None:
        self.clock.advance(100)
        self.report_duplicate(self.dial(1), rival_s=1)
        self.assertEqual(self.notes.superseded_by, ["a rival?"])
        self.report_duplicate(self.dial(2), rival_s=1)
        self.assertEqual(len(self.notes.superseded_by), 1, "the receiver is notified once")

    def stops(self, rival_s: float) -> bool:
        """Return whether node 3 stops if node 1 rejects it after it has been linked with node 2 for 100 s."""
        self.dial(2)
        self.clock.advance(100)
        self.report_duplicate(self.dial(1), rival_s)
        return bool(self.notes.superseded_by)

    def test_process_older_than_duplicates_link_keeps_running(self) -> None:
        self.assertFalse(self.stops(rival_s=100))

    def test_process_younger_than_duplicates_link_stops(self) -> None:
        self.assertTrue(self.stops(rival_s=100.1))

    def test_process_with_unregistered_disk_stops_however_old(self) -> None:
        """Otherwise neither of two processes would stop if each were linked with part of the cluster."""
        self.dial(2)
        self.clock.advance(10**9)
        self.dial(1).dataReceived(encode_frame(HelloRefused("a rival", rival_ms=duplicate_nodes.ALWAYS_MS)))
        self.assertEqual(self.notes.superseded_by, ["a rival"])

    def test_rejection_without_duplicate_does_not_stop_process(self) -> None:
        self.dial(1).dataReceived(encode_frame(HelloRefused("no")))
        self.assertEqual(self.notes.superseded_by, [])

    def test_duplicate_report_before_hello_is_ignored(self) -> None:
        accepted, _ = self.connect()
        self.report_duplicate(accepted, rival_s=1000)
        self.assertEqual(self.notes.superseded_by, [])


class AddressReportTests(MemoryCase):
    """Node 2 is linked with node 1, and a second process of node 1 reports its address."""

    own_id = 2

    def setUp(self) -> None:
        super().setUp()
        self.notes.registered = {"disk1"}
        self.older = self.clock.tcpClients[0][2].buildProtocol(None)
        self.older.makeConnection(FakeTransport())
        self.older.dataReceived(encode_frame(hello(1, PAIR, start=1)))

    def report(self, was: str) -> tuple[object, int]:
        """Return the rejection's ``rival_ms``, and the number of listed duplicates."""
        accepted, transport = self.connect()
        accepted.dataReceived(encode_frame(msgspec.structs.replace(hello(1, PAIR, start=2), disk_id="x", was=was)))
        return sent(transport)[0].rival_ms, len(self.links.settings.duplicates.to_json())

    def test_untrusted_process_is_stopped_only_after_the_linked_one_has_responded(self) -> None:
        for _ in range(2):
            self.assertEqual(self.report("disk1"), (msgspec.UNSET, 0))
            self.clock.advance(link.ANSWER_TIMEOUT_S)
        self.older.dataReceived(encode_frame(RESPONSE))
        self.assertEqual(self.report("disk1"), (duplicate_nodes.ALWAYS_MS, 1))
        self.assertIsNotNone(self.links.link_to(1))

    def test_replaced_original_is_listed_but_not_stopped(self) -> None:
        self.report("")
        self.older.dataReceived(encode_frame(RESPONSE))
        self.assertEqual(self.report(""), (msgspec.UNSET, 1))


class ReportTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.reports = duplicate_reports.DuplicateReports(self.clock.seconds)

    def test_repeated_rejection_is_shared_only_after_a_while(self) -> None:
        self.assertEqual([self.reports.rejected(3, "h") for _ in range(2)], [True, False])
        self.clock.advance(duplicate_reports.REPEAT_S)
        self.assertTrue(self.reports.rejected(3, "h"))

    def test_latest_report_is_listed_and_not_passed_on(self) -> None:
        self.reports.reported([RejectedDuplicate(3, "h", since_ms) for since_ms in (5000, 9000)])
        self.assertEqual(self.reports.to_json(), [{"node_id": 3, "host": "h", "since_ms": 5000}])
        self.assertEqual(self.reports.own(), ())

    def test_lists_are_limited_and_expire(self) -> None:
        node_ids = list(range(1, duplicate_reports.DUPLICATES_MAX + 2))
        for node_id in node_ids:
            self.reports.rejected(node_id, "h")
            self.clock.advance(1)
        self.assertEqual([each["node_id"] for each in self.reports.to_json()], node_ids[1:])
        self.assertEqual([each.node_id for each in self.reports.own()], node_ids[1:])
        self.clock.advance(duplicate_reports.DUPLICATE_EXPIRY_S)
        self.assertEqual((self.reports.to_json(), self.reports.own()), ([], ()))

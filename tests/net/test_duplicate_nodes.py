"""Two processes with one node id."""

from __future__ import annotations

from typing import Any

import msgspec

from tests.net.samples import LOOPBACK, PAIR, FakeTransport, MemoryCase, NetCase, config, free_port, hello, members
from txvbcast.config import Address
from txvbcast.net import duplicate_nodes, link
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import HelloRefused, Message, Read, StillThere

QUESTION, ANSWER = StillThere(answer=False), StillThere(answer=True)


def said(transport: FakeTransport) -> list[Message]:
    """What a node wrote since this was asked last, but for its Hello."""
    written = b"".join(transport.writes)
    transport.writes.clear()
    return [message for message in FrameDecoder().feed(written) if type(message).__name__ != "Hello"]


class Networks(NetCase):
    """Whole networks."""

    async def test_a_clone_is_refused_and_stops(self) -> None:
        """Whatever it is linked with for moments, until it hears that it is refused."""
        listed = members(3)
        nodes = {n: await self.network(config(n, listed), start=10 + n) for n in (1, 2, 3)}
        await self.until(lambda: all(len(notes.said) == 2 for _, notes in nodes.values()))
        _, clone = await self.network(config(3, listed, Address(LOOPBACK, free_port())), start=14)
        await self.until(lambda: bool(clone.superseded_by))
        (reason,) = clone.superseded_by
        self.assertRegex(
            reason, f"^another process is node 3(, and node [12] hears it at {LOOPBACK}; |: it answers at )"
        )
        self.assertIn("a copy of a node needs an id, a name and a data_dir of its own", reason)
        for network, notes in nodes.values():
            self.assertEqual((len(notes.said), notes.got, notes.superseded_by), (2, [], []))
            self.assertEqual(set(network.links().values()), {True})

    async def test_the_process_with_the_disk_that_the_log_names_takes_over(self) -> None:
        """The other one has come first, and is linked with everybody."""
        listed = members(3)
        nodes = {n: await self.network(config(n, listed)) for n in (1, 2)}
        for _, notes in nodes.values():
            notes.named = {"disk3"}
        _, clone = await self.network(config(3, listed, Address(LOOPBACK, free_port())), start=1)
        clone.own = msgspec.structs.replace(clone.own, disk_id="copy")
        await self.until(lambda: len(clone.said) == 2)
        _, original = await self.network(config(3, listed), start=2)
        await self.until(lambda: bool(clone.superseded_by) and all(notes.ups(3) == 2 for _, notes in nodes.values()))
        (reason,) = clone.superseded_by
        self.assertRegex(
            reason,
            f"^another process is node 3, and node [12] hears it at {LOOPBACK}, with the disk that the log names; ",
        )
        self.assertEqual(original.superseded_by, [])
        for _, notes in nodes.values():
            self.assertEqual([(note[0], note[-1]) for note in notes.of(3)][::2], [("up", "copy"), ("up", "disk3")])

    async def test_a_killed_process_is_followed_at_once(self) -> None:
        """Its machine has closed its connections: nobody is asked."""
        _, notes, address, listed = await self.node()
        killed = await self.linked(address, hello(2, listed, start=1))
        await self.until(lambda: notes.ups(2) == 1)
        killed.tcp.abortConnection()
        newcomer = await self.linked(address, hello(2, listed, start=2), Read(nonce=1))
        await self.until(lambda: bool(notes.got))
        self.assertEqual(len(newcomer.got), 1)


class Meeting(MemoryCase):
    """Node 1, where two processes come as node 2."""

    def come(self, start: int, disk_id: str = "disk2", stored: int = 0) -> list[Message]:
        """A process comes; what it hears."""
        accepted, transport = self.connect()
        theirs = msgspec.structs.replace(hello(2, PAIR, start=start), disk_id=disk_id, stored=stored)
        accepted.dataReceived(encode_frame(theirs))
        return said(transport)

    def test_one_that_answers_stays(self) -> None:
        older, transport = self.up(2, start=1)
        self.clock.advance(100)
        (refusal,) = self.come(2)
        assert isinstance(refusal, HelloRefused)
        self.assertIn("asks that whether it is still there", refusal.reason)
        self.assertNotIsInstance(refusal.rival_ms, int)
        self.assertEqual(said(transport), [QUESTION])
        older.dataReceived(encode_frame(ANSWER))
        self.clock.advance(link.ANSWER_TIMEOUT_S)
        (refusal,) = self.come(2)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, 101_000)
        self.assertEqual(said(transport), [QUESTION], "the next one is to hear of an answer that is as new")
        (refusal,) = self.come(2)
        assert isinstance(refusal, HelloRefused)
        self.assertNotIsInstance(refusal.rival_ms, int)
        self.assertEqual([self.notes.ups(2), self.notes.downs(2), self.notes.got], [1, [], []])

    def test_one_that_does_not_answer_makes_room(self) -> None:
        older, transport = self.up(2, start=1)
        for _ in range(4):
            (refusal,) = self.come(2)
            assert isinstance(refusal, HelloRefused)
            self.assertNotIsInstance(refusal.rival_ms, int)
            self.assertFalse(transport.disconnecting)
            self.clock.advance(link.ANSWER_TIMEOUT_S / 4)
        self.assertEqual(said(transport), [QUESTION])
        self.assertTrue(transport.disconnecting)
        self.assertEqual(self.come(2), [], "it is let in even before the connection is gone")
        self.lose(older)
        self.assertEqual([note[0] for note in self.notes.said], ["up", "down", "up"])

    def test_an_old_answer_does_not_count(self) -> None:
        older, transport = self.up(2, start=1)
        self.come(2)
        older.dataReceived(encode_frame(ANSWER))
        self.clock.advance(duplicate_nodes.ANSWER_COUNTS_S + 0.1)
        (refusal,) = self.come(2)
        assert isinstance(refusal, HelloRefused)
        self.assertNotIsInstance(refusal.rival_ms, int)

    def test_the_same_process_and_one_that_tells_nothing_only_have_a_new_link(self) -> None:
        for older, newer in ((5, 5), (5, 0), (0, 5)):
            self.up(2, start=older)
            self.assertEqual(self.come(newer), [])
        self.assertEqual(self.notes.ups(2), 6)

    def test_the_time_counts_from_the_first_link_of_a_process(self) -> None:
        self.lose(self.up(2, start=1)[0])
        self.clock.advance(50)
        older, _ = self.up(2, start=1)
        self.come(2)
        older.dataReceived(encode_frame(ANSWER))
        (refusal,) = self.come(2)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, 50_000)

    def test_one_with_the_disk_that_the_log_names_stays(self) -> None:
        """The other hears that it is to stop, whatever it is linked with, once this one has answered."""
        self.notes.named = {"disk2"}
        older, _ = self.up(2, start=1)
        (refusal,) = self.come(2, "copy")
        assert isinstance(refusal, HelloRefused)
        self.assertNotIsInstance(refusal.rival_ms, int)
        older.dataReceived(encode_frame(ANSWER))
        (refusal,) = self.come(2, "copy")
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, duplicate_nodes.ALWAYS_MS)
        self.assertIn("with the disk that the log names", refusal.reason)

    def test_one_with_the_disk_that_the_log_names_comes(self) -> None:
        self.notes.named = {"copy"}
        _, transport = self.up(2, start=1)
        self.clock.advance(100)
        self.assertEqual(self.come(2, "copy"), [])
        (refusal,) = said(transport)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, duplicate_nodes.ALWAYS_MS)
        self.assertEqual([note[0] for note in self.notes.said], ["up", "down", "up"])

    def test_both_have_the_disk_that_the_log_names(self) -> None:
        """Or one that it does not name: nothing tells them apart but who was first."""
        for named in ({"disk2", "copy"}, set[str]()):
            self.notes.named = named
            older, _ = self.up(2, start=1)
            self.come(2, "copy")
            older.dataReceived(encode_frame(ANSWER))
            (refusal,) = self.come(2, "copy")
            assert isinstance(refusal, HelloRefused)
            self.assertEqual(refusal.rival_ms, 0)

    def test_a_node_that_is_behind_does_not_know_which_disk_the_log_names(self) -> None:
        """Not by the log that the other process has: that one may have been taken in meanwhile."""
        self.notes.own = msgspec.structs.replace(self.notes.own, stored=5)
        self.notes.named = {"disk2"}
        older, _ = self.up(2, start=1)
        self.come(2, "copy", stored=6)
        older.dataReceived(encode_frame(ANSWER))
        (refusal,) = self.come(2, "copy", stored=6)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, 0)
        older.dataReceived(encode_frame(ANSWER))
        (refusal,) = self.come(2, "copy", stored=5)
        assert isinstance(refusal, HelloRefused)
        self.assertEqual(refusal.rival_ms, duplicate_nodes.ALWAYS_MS)

    def test_the_question_is_answered_by_the_link(self) -> None:
        linked, transport = self.up(2)
        linked.dataReceived(encode_frame(QUESTION))
        self.assertEqual(said(transport), [ANSWER])
        self.assertEqual(self.notes.got, [])


class Newcomer(MemoryCase):
    """Node 3, which dials nodes 1 and 2, and of which there is another process."""

    own_id = 3

    def dial(self, peer: int) -> Any:
        """Its connection to a peer, which has said Hello."""
        connection = self.clock.tcpClients[peer - 1][2].buildProtocol(None)
        connection.makeConnection(FakeTransport())
        connection.dataReceived(encode_frame(hello(peer, PAIR)))
        return connection

    def hear(self, connection: Any, rival_s: float) -> None:
        """The peer refuses, since it has heard a rival for so long."""
        connection.dataReceived(encode_frame(HelloRefused("a rival\n", rival_ms=int(1000 * rival_s))))

    def test_linked_with_nobody(self) -> None:
        self.clock.advance(100)
        self.hear(self.dial(1), rival_s=1)
        self.assertEqual(self.notes.superseded_by, ["a rival?"])
        self.hear(self.dial(2), rival_s=1)
        self.assertEqual(len(self.notes.superseded_by), 1, "it is told once")

    def stops(self, rival_s: float) -> bool:
        """Whether it stops when it is linked with node 2, and has run for 100 s, and node 1 refuses."""
        self.dial(2)
        self.clock.advance(100)
        self.hear(self.dial(1), rival_s)
        return bool(self.notes.superseded_by)

    def test_one_that_ran_before_the_other_was_heard_goes_on(self) -> None:
        self.assertFalse(self.stops(rival_s=100))

    def test_one_that_came_later_stops_whomever_it_is_linked_with(self) -> None:
        self.assertTrue(self.stops(rival_s=100.1))

    def test_one_whose_disk_the_log_does_not_name_stops_however_long_it_ran(self) -> None:
        """Of two that are each linked with a part of the cluster, neither would."""
        self.dial(2)
        self.clock.advance(10**9)
        self.dial(1).dataReceived(encode_frame(HelloRefused("a rival", rival_ms=duplicate_nodes.ALWAYS_MS)))
        self.assertEqual(self.notes.superseded_by, ["a rival"])

    def test_a_refusal_without_a_rival(self) -> None:
        self.dial(1).dataReceived(encode_frame(HelloRefused("no")))
        self.assertEqual(self.notes.superseded_by, [])

    def test_a_stranger_is_not_believed(self) -> None:
        accepted, _ = self.connect()
        self.hear(accepted, rival_s=1000)
        self.assertEqual(self.notes.superseded_by, [])

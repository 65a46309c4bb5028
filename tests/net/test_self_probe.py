"""Another process of this node at its own peer address."""

from __future__ import annotations

import attrs

from tests.net.samples import LOOPBACK, Listed, NetCase, Notes, config, free_port, hello, members
from txvbcast.config import Address
from txvbcast.net import self_probe
from txvbcast.net.network import Network
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import HelloRefused, Message, Read

WARNING = f"no link with a peer at {LOOPBACK}: both sides say that they are node 1: give each node its own id"


class MirrorCase(NetCase):
    """Mostly of node 1, which dials nobody."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(self_probe, "PAUSE_S", 0.01)

    async def clone(self, listed: Listed) -> tuple[Network, Notes]:
        """Another process of node 1, which listens elsewhere."""
        return await self.network(config(1, listed, Address(LOOPBACK, free_port())), start=7)


class Processes(MirrorCase):
    """Nodes alone."""

    async def test_a_clone_stops_when_its_original_is_linked(self) -> None:
        """Whether it was before or is later; nobody else suffers, and the original says once that there is a clone."""
        listed = members(2)
        original, notes = await self.network(config(1, listed), start=1)
        _, early = await self.clone(listed)
        await self.until(lambda: WARNING in self.logged)
        self.assertEqual(early.superseded_by, [])
        _, second = await self.network(config(2, listed), start=2)
        await self.until(lambda: bool(early.superseded_by))
        _, late = await self.clone(listed)
        await self.until(lambda: bool(late.superseded_by))
        reason = (
            f"another process is node 1: it answers at {listed[0].peer}, where the others dial node 1, "
            "and is linked with them; a copy of a node needs an id, a name and a data_dir of its own"
        )
        self.assertEqual([early.superseded_by, late.superseded_by], [[reason], [reason]])
        self.assertEqual([notes.said, second.said], [[("up", 2, 1, "disk2")], [("up", 1, 1, "disk1")]])
        self.assertEqual((notes.superseded_by, original.links(), self.logged), ([], {2: True}, [WARNING]))

    async def test_a_node_that_hears_itself_is_content(self) -> None:
        """And nothing is logged of it."""
        network, notes = await self.network(config(1, members(2)), start=1)
        while not network._mirror._looking.called or network._links._open:
            await self.turn()
        self.assertEqual((notes.said, notes.superseded_by, self.logged), ([], [], []))

    async def test_stopped_while_a_name_is_looked_up(self) -> None:
        """It ends then, though the look-up takes the end for a failure."""
        listed = tuple(attrs.evolve(each, peer=Address("localhost", each.peer.port)) for each in members(2))
        network, _ = await self.network(config(1, listed))
        self.assertFalse(network._mirror._looking.called)
        await network.stop()
        self.assertTrue(network._mirror._looking.called)

    async def test_a_clone_of_any_node(self) -> None:
        """The members that it dials are off: it stops before one of them comes back to it."""
        listed = members(3)
        original, _ = await self.network(config(2, listed), start=2)
        await self.network(config(3, listed), start=3)
        await self.until(lambda: original.links()[3])
        _, clone = await self.network(config(2, listed, Address(LOOPBACK, free_port())), start=7)
        await self.until(lambda: bool(clone.superseded_by))


class ByHand(MirrorCase):
    """Others who answer."""

    async def test_a_node_that_is_linked_asks_no_more(self) -> None:
        """Nobody answers at its address, as where that is translated."""
        listed = members(2)
        network, notes = await self.clone(listed)
        self.assertFalse(network._mirror._looking.called)
        await self.linked(network._address, hello(2, listed))
        while not network._mirror._looking.called:
            await self.turn()
        self.assertEqual((notes.ups(2), notes.superseded_by, self.logged), (1, [], []))

    async def test_whoever_else_answers(self) -> None:
        """It is asked again, and told this node's Hello only when it says that it is this node."""
        self.patch(self_probe, "CONVERSATION_TIMEOUT_S", 0.02)
        listed = members(2)
        accepted = self.accept(listed[0].peer)
        _, notes = await self.clone(listed)
        twin = hello(1, listed, start=1)
        answers: list[tuple[Message, ...]] = [
            (),
            (hello(2, listed),),
            (hello(1, listed, cluster_id="decaf"),),
            (Read(nonce=1),),
            (twin,),
            (twin, HelloRefused("no")),
            (twin, Read(nonce=1)),
        ]
        for number, answer in enumerate(answers):
            await self.until(lambda number=number: len(accepted) > number)  # type: ignore[misc]
            accepted[number].say(*answer)
            await self.until(lambda number=number: accepted[number].lost)  # type: ignore[misc]
        await self.until(lambda: len(accepted) > len(answers))
        accepted[-1].tcp.write(b"GET / HTTP/1.1\r\n\r\n")
        await self.until(lambda: len(accepted) > len(answers) + 1)
        self.assertEqual([len(caller.got) for caller in accepted[:4]], [0, 0, 0, 0])
        self.assertEqual((notes.superseded_by, self.logged), ([], []))
        accepted[-1].tcp.write(encode_frame(twin))
        await self.until(lambda: len(accepted[-1].got) == 1)
        accepted[-1].say(HelloRefused("both", rival_ms=0))
        await self.until(lambda: bool(notes.superseded_by))

    async def test_stop(self) -> None:
        """In an attempt, in a conversation and in a pause."""
        listed = members(2)
        network, _ = await self.clone(listed)
        await network.stop()
        accepted = self.accept(listed[0].peer)
        network, _ = await self.clone(listed)
        await self.until(lambda: bool(accepted))
        await network.stop()
        await self.until(lambda: accepted[0].lost)
        self.patch(self_probe, "PAUSE_S", 1000)
        network, _ = await self.clone(listed)
        await self.until(lambda: len(accepted) == 2)
        accepted[1].say(Read(nonce=1))
        await self.until(lambda: accepted[1].lost)
        await network.stop()

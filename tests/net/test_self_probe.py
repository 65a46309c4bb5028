"""The self-probe, which detects a duplicate process at this node's own peer address."""

import attrs

from tests.net.samples import LOOPBACK, Listed, NetCase, RecordingReceiver, config, free_port, hello, members
from txvbcast.config import Address
from txvbcast.net import self_probe
from txvbcast.net.network import Network
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import HelloRefused, Message, Read

WARNING = f"no link with a peer at {LOOPBACK}: both sides claim to be node 1: give each node its own id"


class SelfProbeCase(NetCase):
    """A base class for tests of node 1, which dials no other member."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(self_probe, "PAUSE_S", 0.01)

    async def clone(self, listed: Listed) -> tuple[Network, RecordingReceiver]:
        """Start another process of node 1 that listens at a different address."""
        return await self.network(config(1, listed, Address(LOOPBACK, free_port())), start=7)


class RealNodeTests(SelfProbeCase):
    async def test_clone_stops_once_original_is_linked(self) -> None:
        """This holds whether the clone starts before or after the link. The original logs one warning."""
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
            f"another process is running as node 1: it listens at this node's peer address {listed[0].peer}, "
            "and is linked with other members; a copy of a node needs its own id, name and data_dir"
        )
        self.assertEqual([early.superseded_by, late.superseded_by], [[reason], [reason]])
        self.assertEqual([notes.link_events, second.link_events], [[("up", 2, 1, "disk2")], [("up", 1, 1, "disk1")]])
        self.assertEqual((notes.superseded_by, original.links(), self.logged), ([], {2: True}, [WARNING]))

    async def test_node_that_reaches_itself_stops_probing_silently(self) -> None:
        network, notes = await self.network(config(1, members(2)), start=1)
        while not network._self_probe._probing.called or network._links._open:
            await self.turn()
        self.assertEqual((notes.link_events, notes.superseded_by, self.logged), ([], [], []))

    async def test_stop_during_name_lookup_ends_probe(self) -> None:
        listed = tuple(attrs.evolve(each, peer=Address("localhost", each.peer.port)) for each in members(2))
        network, _ = await self.network(config(1, listed))
        self.assertFalse(network._self_probe._probing.called)
        await network.stop()
        self.assertTrue(network._self_probe._probing.called)

    async def test_clone_stops_while_members_that_it_dials_are_down(self) -> None:
        listed = members(3)
        original, _ = await self.network(config(2, listed), start=2)
        await self.network(config(3, listed), start=3)
        await self.until(lambda: original.links()[3])
        _, clone = await self.network(config(2, listed, Address(LOOPBACK, free_port())), start=7)
        await self.until(lambda: bool(clone.superseded_by))


class ScriptedPeerTests(SelfProbeCase):
    async def test_fully_linked_node_stops_probing(self) -> None:
        """The node's own address is unreachable, as it may be behind NAT."""
        listed = members(2)
        network, notes = await self.clone(listed)
        self.assertFalse(network._self_probe._probing.called)
        await self.linked(network._address, hello(2, listed))
        while not network._self_probe._probing.called:
            await self.turn()
        self.assertEqual((notes.ups(2), notes.superseded_by, self.logged), (1, [], []))

    async def test_hello_is_sent_only_to_process_with_same_node_id(self) -> None:
        self.patch(self_probe, "EXCHANGE_TIMEOUT_S", 0.02)
        self.patch(self_probe, "HELLO_ROUND_TRIPS", 0)
        listed = members(2)
        accepted = self.accept(listed[0].peer)
        _, notes = await self.clone(listed)
        duplicate = hello(1, listed, start=1)
        responses: list[tuple[Message, ...]] = [
            (),
            (hello(2, listed),),
            (hello(1, listed, cluster_id="decaf"),),
            (Read(nonce=1),),
            (duplicate,),
            (duplicate, HelloRefused("no")),
            (duplicate, Read(nonce=1)),
        ]
        for number, response in enumerate(responses):
            await self.until(lambda number=number: len(accepted) > number)  # type: ignore[misc]
            accepted[number].send(*response)
            await self.until(lambda number=number: accepted[number].lost)  # type: ignore[misc]
        await self.until(lambda: len(accepted) > len(responses))
        accepted[-1].tcp.write(b"GET / HTTP/1.1\r\n\r\n")
        await self.until(lambda: len(accepted) > len(responses) + 1)
        self.assertEqual([len(caller.got) for caller in accepted[:4]], [0, 0, 0, 0])
        self.assertEqual((notes.superseded_by, self.logged), ([], []))
        accepted[-1].tcp.write(encode_frame(duplicate))
        await self.until(lambda: len(accepted[-1].got) == 1)
        accepted[-1].send(HelloRefused("both", rival_ms=0))
        await self.until(lambda: bool(notes.superseded_by))

    async def test_stop_works_during_attempt_exchange_and_pause(self) -> None:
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
        accepted[1].send(Read(nonce=1))
        await self.until(lambda: accepted[1].lost)
        await network.stop()

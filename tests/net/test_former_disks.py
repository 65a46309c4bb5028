"""Links to a machine that was replaced, and the evidence that a connection comes from another address."""

from msgspec.structs import replace
from twisted.internet.address import IPv4Address

from tests.net.samples import LOOPBACK, PAIR, FakeTransport, MemoryCase, NetCase, config, hello, members
from txvbcast.net.link import identity_of
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import HelloRefused

REASON = "it was replaced"


class RejectionTests(NetCase):
    async def check_waits(self, replaced: int, other: int) -> None:
        listed = members(2)
        network, notes = await self.network(config(other, listed))
        notes.former_disks[f"disk{replaced}"] = REASON
        _, waiting = await self.network(config(replaced, listed))
        await self.until(lambda: self.log_has(f"the peer rejected the link: {REASON}"))
        self.assertEqual((notes.link_events, waiting.superseded_by), ([], []))
        self.assertEqual([(each["node_id"], each["host"]) for each in network.duplicates()], [(replaced, LOOPBACK)])
        self.assertEqual(network.link_problems(), {})
        notes.former_disks.clear()
        await self.until(lambda: notes.ups(replaced) == 1)

    async def test_former_disk_that_dials_logs_the_reason_and_is_linked_later(self) -> None:
        await self.check_waits(replaced=2, other=1)

    async def test_former_disk_that_is_dialled_logs_the_reason_and_is_linked_later(self) -> None:
        await self.check_waits(replaced=1, other=2)

    async def test_connection_is_compared_with_the_listed_address(self) -> None:
        listed = (*members(2), members(3, "127.0.0.2")[2])
        _, notes = await self.network(config(1, listed))
        for peer in (2, 3):
            await self.linked(listed[0].peer, hello(peer, listed))
        await self.until(lambda: len(notes.identities) == 2)
        self.assertEqual([notes.identities[peer].is_other_host for peer in (2, 3)], [False, True])


class EvidenceTests(MemoryCase):
    def is_other_host(self, host: str, disk_id: str = "former") -> bool:
        """Open and close a link from node 2 at this IP address, and return how the receiver saw it."""
        link, transport = self.clock.tcpServers[0][1].buildProtocol(None), FakeTransport()
        transport.peerAddr = IPv4Address("TCP", host, 1)
        link.makeConnection(transport)
        link.dataReceived(encode_frame(replace(hello(2, PAIR), disk_id=disk_id)))
        self.lose(link)
        return self.notes.identities[2].is_other_host

    def test_any_address_of_the_host_name_is_the_members_own(self) -> None:
        self.links.hosts_of = lambda peer: ("127.0.0.2", "127.0.0.3")
        hosts = ("127.0.0.2", "::ffff:127.0.0.3", "127.0.0.4", "127.0.0.4")
        self.assertEqual([self.is_other_host(host) for host in hosts], [False, False, True, True])

    def test_address_from_which_the_registered_disk_connected_is_the_members_own(self) -> None:
        self.links.hosts_of = lambda peer: ("127.0.0.2",)
        self.notes.registered.add("current")
        self.is_other_host("127.0.0.4", "current")
        hosts = ("127.0.0.4", "127.0.0.4", "127.0.0.5")
        self.assertEqual([self.is_other_host(host) for host in hosts], [False, False, True])

    def test_receiver_knows_the_evidence_when_it_decides(self) -> None:
        self.links.hosts_of = lambda peer: ("127.0.0.2",)
        self.patch(self.notes, "former_disk_reason", lambda peer, identity: REASON if identity.is_other_host else None)
        self.assertTrue(self.up(2)[0].was_former_disk)

    def test_host_name_that_does_not_resolve_is_no_evidence(self) -> None:
        self.assertFalse(self.is_other_host("127.0.0.4"))

    def test_node_has_moved_if_its_own_member_list_has_another_address(self) -> None:
        theirs = hello(2, PAIR)
        self.assertEqual([identity_of(each).has_moved for each in (theirs, replace(theirs, peer="x:1"))], [False, True])

    def test_former_disk_is_rejected_while_the_link_of_the_member_is_closing(self) -> None:
        self.notes.former_disks["former"] = REASON
        self.up(2, start=1)[0].abort("it has stalled")
        link, transport = self.connect()
        link.dataReceived(encode_frame(replace(hello(2, PAIR, start=2), disk_id="former")))
        self.assertEqual(list(FrameDecoder().feed(transport.writes[-1])), [HelloRefused(REASON, node_id=1)])

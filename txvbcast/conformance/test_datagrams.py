"""Cases for ``datagrams.md``: UDP messages and their sealing."""

from msgspec import UNSET

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.log import next_epoch
from txvbcast.conformance.raw import raw_body, raw_datagram
from txvbcast.conformance.steps import ask_lost, fall_silent, next_reply, relink
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, Inactive, Probe, ProbeReply

_DATAGRAM_BYTES_MAX = 1400


def _padded(heartbeat: Heartbeat, cluster_id: str, size: int) -> bytes:
    """Encode a heartbeat of member 1 as a datagram of ``size`` bytes, by adding an unknown field."""

    def encode(padding_bytes: int) -> bytes:
        return raw_datagram(heartbeat, 1, cluster_id, body=raw_body(heartbeat, padding=bytes(padding_bytes)))

    return encode(256 + size - len(encode(256)))


class FormatTests(ConformanceCase):
    @checks("DGRAM-1")
    def test_reply_goes_to_the_peer_address_of_the_sender_in_the_header(self) -> None:
        """The simulated members check the format, the size, the type and the sender of each datagram."""
        cluster = self.start_follower()
        master, other = cluster.master, cluster[2]
        fall_silent(master)
        heartbeat = master.heartbeat()

        other.send_datagram(master.datagram(heartbeat))

        master.expect(HeartbeatReply, beat=heartbeat.beat, via="datagram")
        other.expect_none(HeartbeatReply)

    @checks("DGRAM-2")
    def test_datagram_messages_are_accepted_over_a_link(self) -> None:
        cluster = self.start_follower()
        master, other = cluster.master, cluster[2]
        fall_silent(master)
        heartbeat = master.heartbeat()

        master.send(heartbeat, master.heartbeat_reply(heartbeat))
        master.expect(HeartbeatReply, beat=heartbeat.beat)
        self.assertFalse(ask_lost(other, 1), "the node must have contact with the master")

        master.announce()
        master.sync()
        self.assertTrue(ask_lost(other, 2), "the node must not hear a master that has sent Inactive")

    @checks("DGRAM-3")
    def test_invalid_datagrams_are_dropped_and_leave_the_links_open(self) -> None:
        cluster = self.start_follower()
        master, cluster_id = cluster.master, cluster.id
        fall_silent(master)
        heartbeat = master.heartbeat()
        valid = raw_datagram(heartbeat, 1, cluster_id)
        links = [member.link for member in cluster.members.values()]

        for data in (
            *(valid[:size] for size in (0, 5, 18, len(valid) - 1)),
            _padded(heartbeat, cluster_id, _DATAGRAM_BYTES_MAX + 1),
            raw_datagram(heartbeat, 1, cluster_id, magic=b"XB"),
            raw_datagram(heartbeat, 1, cluster_id, version=2),
            raw_datagram(heartbeat, 1, cluster_id, checksum=int.from_bytes(valid[6:10], "big") ^ 1),
            raw_datagram(heartbeat, 1, "another"),
            raw_datagram(heartbeat, 1, cluster_id, type_number=255),
            raw_datagram(Probe(master.epoch, 1), 1, cluster_id),
            raw_datagram(heartbeat, 1, cluster_id, body=raw_body(heartbeat, committed=UNSET)),
            raw_datagram(heartbeat, 1, cluster_id, body=raw_body(heartbeat) + b"\x00"),
            *(raw_datagram(master.heartbeat(epoch=next_epoch(master.epoch, n)), n, cluster_id) for n in (0, 3, 9)),
            raw_datagram(Inactive(1, 1, 1, 0, "freeze", 30_000, master.epoch, 2, "node9"), 9, cluster_id),
        ):
            master.send_datagram(data)
            master.sync()  # a late node may merge the heartbeats that it reads together
        longest = master.heartbeat()
        master.send_datagram(_padded(longest, cluster_id, _DATAGRAM_BYTES_MAX))

        master.expect(HeartbeatReply, epoch=master.epoch, beat=longest.beat)
        master.expect_none(HeartbeatReply, beat=heartbeat.beat)
        master.expect_none(ProbeReply, quiet_s=0)
        self.assertFalse(ask_lost(cluster[2], 2), "the node must keep contact with the master")
        self.assertTrue(all(link and not link.is_closed for link in links), "the links must stay open")


class SealingTests(ConformanceCase):
    @checks("DGRAM-4")
    def test_datagrams_are_sealed_with_the_keys_of_a_tls_link(self) -> None:
        master = self.start_follower(tls=True).master
        numbers = set()

        for _ in range(3):
            master.expect(HeartbeatReply, via="sealed")
            numbers.add(master.last.data[8:16])

        self.assertEqual(len(numbers), 3, "the node used a datagram number twice")
        master.expect_none(HeartbeatReply, via="datagram")

    @checks("DGRAM-5")
    def test_altered_replayed_misattributed_and_unsealed_datagrams_are_dropped(self) -> None:
        cluster = self.start_follower(tls=True)
        master, other_keys = cluster.master, cluster[2].keys
        assert other_keys is not None
        fall_silent(master)
        heartbeat = master.heartbeat()
        plaintext, sealed = raw_datagram(heartbeat, master.id, cluster.id), master.datagram(heartbeat)

        for offset in (15, 20, len(sealed) - 1):  # the number, the content and the tag
            master.send_datagram(sealed[:offset] + bytes([sealed[offset] ^ 1]) + sealed[offset + 1 :])
        master.send_datagram(other_keys.seal(plaintext))
        master.send_datagram(plaintext)
        master.expect_none(HeartbeatReply, beat=heartbeat.beat)

        master.send_datagram(sealed)
        master.expect(HeartbeatReply, beat=heartbeat.beat)
        master.send_datagram(sealed)
        next_reply(master)
        master.expect_none(HeartbeatReply, beat=heartbeat.beat)

    @checks("DGRAM-5")
    def test_reordered_datagram_is_accepted_at_most_once(self) -> None:
        master = self.start_follower(tls=True).master
        fall_silent(master)
        heartbeat = master.heartbeat()  # a repeated beat gets a reply, so only the seal can stop a replay
        copies = [master.datagram(heartbeat) for _ in range(3)]

        for index in (1, 0, 0, 0, 1, 2, 0, 1, 2):
            master.send_datagram(copies[index])
            master.sync()  # a late node may merge the heartbeats that it reads together
        master.expect(HeartbeatReply, beat=heartbeat.beat)
        next_reply(master)

        self.assertLess(len(master.received(HeartbeatReply, beat=heartbeat.beat)), 3, "the node accepted a replay")

    @checks("DGRAM-4", "DGRAM-6")
    def test_keys_outlive_their_link_until_a_new_link_replaces_them(self) -> None:
        cluster = self.start_follower(tls=True)
        master = cluster.master
        fall_silent(master)

        master.disconnect()
        cluster[2].sync()
        next_reply(master)
        heartbeat = master.heartbeat()
        delayed = master.datagram(heartbeat)
        relink(master)
        master.sync()
        master.send_datagram(delayed)

        master.expect(HeartbeatReply, beat=heartbeat.beat, via="sealed")
        self.assertTrue(master.keys and master.keys.open(master.last.data), "the node must use the latest link's key")
        next_reply(master)

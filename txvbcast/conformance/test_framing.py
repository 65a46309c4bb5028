"""Cases for ``framing.md``: frames and the encoding of messages."""

import struct

import msgspec

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.raw import raw_body, raw_frame
from txvbcast.conformance.steps import expect_log, switch_off
from txvbcast.wire import messages as m

_BODY_BYTES_MAX = 32 << 20


class FrameTests(ConformanceCase):
    @checks("FRAME-1", "FRAME-4")
    def test_responses_are_valid_frames_with_valid_bodies(self) -> None:
        """The connection checks the header, the checksum and every field of each frame that it receives."""
        cluster = self.start_follower()
        master, other = cluster.master, cluster[2]

        master.expect(m.Stored, seq=master.order().seq, via="link")
        master.send(master.heartbeat(urgent=True), m.QuorumCheck(master.epoch, 1))
        master.expect(m.HeartbeatReply, via="link")
        master.expect(m.QuorumCheckReply)
        expect_log(other, master.log.entries)
        other.send(m.Fetch(master.epoch, master.epoch, 100, 100), m.Probe(master.epoch, 1))
        other.expect(m.FetchRefused)
        other.expect(m.ProbeReply)
        other.expect(m.Grant, epoch=other.claim())

    @checks("FRAME-2")
    def test_frames_are_accepted_however_the_stream_is_divided(self) -> None:
        cluster = self.start_follower()
        member = cluster[2]
        frames = [raw_frame(m.Probe(member.epoch, nonce)) for nonce in range(1, 24)]

        for byte in frames[0]:
            member.send(bytes([byte]))
            cluster.run_for(0.002)
        member.expect(m.ProbeReply, nonce=1)
        member.send(*frames[1:-1], frames[-1][:7])
        for nonce in range(2, 23):
            member.expect(m.ProbeReply, nonce=nonce)
        member.send(frames[-1][7:])
        member.expect(m.ProbeReply, nonce=23)

    @checks("FRAME-3")
    def test_body_of_32_mib_is_accepted(self) -> None:
        member = self.start_follower()[2]
        probe = m.Probe(member.epoch, 1)
        overhead = len(raw_body(probe, padding=bytes(1 << 16))) - (1 << 16)

        member.send(raw_frame(probe, body=raw_body(probe, padding=bytes(_BODY_BYTES_MAX - overhead))))

        member.expect(m.ProbeReply, nonce=1)


class BodyTests(ConformanceCase):
    @checks("FRAME-5")
    def test_unknown_fields_any_order_wide_integers_and_missing_defaults_are_accepted(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        switch_off(cluster, "fetches")  # the entry can only come from the Order
        order = master.append(master.flight(seen=0))
        fields = msgspec.msgpack.decode(raw_body(order, unknown={"list": [1.5, None, b""]}))
        fields["proposal"]["unknown"] = "text"
        fields["proposal"]["id"]["unknown"] = [{}]
        fields["proposal"]["labels"][0]["unknown"] = -1
        del fields["flight"], fields["accepted"], fields["standing"]
        del fields["proposal"]["seen"], fields["proposal"]["indices"]

        master.send(raw_frame(order, body=_encode_unusually(fields)))

        master.expect(m.Stored, seq=order.seq)
        expect_log(master, master.log.entries[-1:])


def _encode_unusually(value: object) -> bytes:
    """Encode ``value`` with the fields of each map in descending order, and with integers and counts at full width."""
    if isinstance(value, dict):
        parts = (_encode_unusually(part) for name in sorted(value, reverse=True) for part in (name, value[name]))
        return struct.pack("!BI", 0xDF, len(value)) + b"".join(parts)
    if isinstance(value, list):
        return struct.pack("!BI", 0xDD, len(value)) + b"".join(map(_encode_unusually, value))
    return struct.pack("!Bq", 0xD3, value) if type(value) is int else msgspec.msgpack.encode(value)

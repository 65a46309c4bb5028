"""Cases for ``datagrams.md``: UDP messages and their sealing."""

from __future__ import annotations

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.wire.messages import HeartbeatReply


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

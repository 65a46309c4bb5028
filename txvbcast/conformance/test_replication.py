"""Cases for ``replication.md``: ordering, acknowledging, committing and applying entries."""

from __future__ import annotations

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.inbox import AtLeast
from txvbcast.wire.messages import Committed, Heartbeat, HeartbeatReply, Order, Stored


class FollowerTests(ConformanceCase):
    @checks("REPL-6", "REPL-13")
    def test_entry_is_acknowledged_and_applied_only_once_it_is_committed(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        master.auto.commits = False

        order = master.order()
        master.expect(Stored, epoch=master.epoch, seq=order.seq, disk_id=cluster.hello.disk_id)
        master.expect_none(HeartbeatReply, applied=AtLeast(order.seq))

        master.commit()
        master.expect(HeartbeatReply, applied=order.seq)


class MasterTests(ConformanceCase):
    @checks("REPL-5", "REPL-9")
    def test_flight_is_ordered_and_committed_only_once_a_quorum_has_stored_it(self) -> None:
        cluster = self.start_master(size=5)
        coordinator, second, *_ = cluster.followers
        for member in cluster.followers:
            member.auto.stored = False
        seq = coordinator.log.last + 1

        flight = coordinator.propose()
        for member in cluster.followers:
            member.expect(Order, seq=seq, flight=flight.id)
        coordinator.acknowledge(seq)
        coordinator.expect_none((Committed, Heartbeat), committed=AtLeast(seq))

        second.acknowledge(seq)
        coordinator.expect((Committed, Heartbeat), committed=seq)

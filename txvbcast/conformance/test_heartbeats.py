"""Cases for ``heartbeats.md``: heartbeats, their replies, and failure detection."""

import time

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.inbox import AtLeast
from txvbcast.conformance.steps import (
    SHORT_TIMEOUT,
    SHORT_TIMEOUT_S,
    TOLERANCE_S,
    begin_absence,
    expect_not_before,
    expect_standing,
    next_reply,
    switch_off,
)
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, Order, Standing, StillThere


class MemberTests(ConformanceCase):
    @checks("BEAT-6", "BEAT-7", "BEAT-8", "BEAT-9")
    def test_heartbeat_reply_describes_the_node_and_its_log(self) -> None:
        cluster = self.start_follower()
        master, hello = cluster.master, cluster.hello
        master.auto.heartbeats = master.auto.commits = False
        order = master.order()
        master.wait_stored()

        overtaken, heartbeat = master.heartbeat(), master.heartbeat()
        master.send_datagram(heartbeat)
        reply = master.expect(HeartbeatReply, via="datagram", epoch=master.epoch, beat=heartbeat.beat)
        self.assertEqual((reply.incarnation, reply.disk_id), (hello.incarnation, hello.disk_id))
        self.assertEqual((reply.log_epoch, reply.stored, reply.applied), (master.epoch, order.seq, order.seq - 1))
        self.assertEqual(reply.standing, Standing.NORMAL)

        master.send_datagram(heartbeat)  # an extra heartbeat repeats the beat
        master.expect(HeartbeatReply, via="datagram", beat=heartbeat.beat)
        master.send_datagram(overtaken)
        urgent = master.heartbeat(urgent=True)
        master.send(urgent)
        master.expect(HeartbeatReply, via="link", beat=urgent.beat)
        master.expect(HeartbeatReply, via="datagram", beat=urgent.beat)
        master.expect_none(HeartbeatReply, beat=overtaken.beat)

        master.wake()
        begin_absence(cluster)
        self.assertEqual(next_reply(master).standing, Standing.INACTIVE)


class MasterTests(ConformanceCase):
    @checks("BEAT-1")
    def test_heartbeats_carry_the_watermarks_and_the_row_of_each_member(self) -> None:
        cluster = self.start_master()
        normal, absent = cluster.followers
        switch_off(cluster, "stored")
        absent.announce()
        seq = expect_standing(normal, absent.id, Standing.INACTIVE).seq
        log = normal.log

        for member in cluster.followers:
            row = log.table.rows[member.id]
            heartbeat = member.expect(Heartbeat, via="datagram", epoch=log.epoch, ordered=seq)
            self.assertEqual((heartbeat.committed, heartbeat.everywhere), (seq - 1, seq - 1))
            self.assertEqual(
                (heartbeat.standing, heartbeat.incarnation, heartbeat.change_id), (row.standing, *row.absence)
            )
            self.assertEqual(heartbeat.table_digest, log.table_at(seq - 1).digest)

        normal.acknowledge()
        for member in cluster.followers:
            beat = member.expect(Heartbeat, committed=seq, everywhere=seq, table_digest=log.table.digest).beat
            for _ in range(10):
                beat = member.expect(Heartbeat, via="datagram", beat=AtLeast(beat + 1)).beat

    @checks("BEAT-2", "BEAT-3")
    def test_silent_member_gets_urgent_heartbeats_and_is_then_marked_failed(self) -> None:
        cluster = self.start_master(config=SHORT_TIMEOUT)
        observer, silent = cluster.followers
        silent.silence()
        heard_s = time.monotonic()
        silent.acknowledge()

        silent.expect(Heartbeat, via="link", urgent=True)
        sent_s = time.monotonic()
        silent.acknowledge()
        silent.sync()
        if time.monotonic() < heard_s + SHORT_TIMEOUT_S - TOLERANCE_S:  # after a stall, the message may be too late
            heard_s = sent_s

        expect_standing(observer, silent.id, Standing.FAILED, voter=True, incarnation=silent.incarnation, change_id=0)
        expect_not_before(observer, heard_s, SHORT_TIMEOUT_S)
        observer.expect_none(Order, standing__node_id=observer.id)
        silent.expect(Heartbeat, via="datagram", standing=Standing.FAILED)


class LinkHealthTests(ConformanceCase):
    @checks("BEAT-12")
    def test_link_that_carries_nothing_beside_the_heartbeats_is_closed_and_the_next_one_is_tested(self) -> None:
        master = self.start_follower(config=SHORT_TIMEOUT).master
        master.send(StillThere(False, bytes(2000)))
        master.expect(StillThere, answer=True, padding=bytes(2000))
        master.auto.still_there = master.auto.links = False

        master.expect(StillThere, answer=False)
        master.expect_closed()

        master.clear()
        master.connect()
        self.assertGreater(len(master.expect(StillThere, answer=False).padding or b""), 500)

    @checks("BEAT-13")
    def test_member_that_replies_to_heartbeats_without_a_link_fails_but_keeps_its_vote(self) -> None:
        observer, unlinked = self.start_master(config={**SHORT_TIMEOUT, "quorum.last_man_standing": True}).followers

        unlinked.disconnect()

        expect_standing(observer, unlinked.id, Standing.FAILED, voter=True)

"""Cases for ``handover.md``: planned changes of master, and handback."""

import time
from typing import Final

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.inbox import AtLeast
from txvbcast.conformance.log import next_epoch
from txvbcast.conformance.steps import (
    ask_lost,
    expect_commit,
    expect_not_before,
    expect_standing,
    fall_silent,
    leave_behind,
    switch_off,
)
from txvbcast.wire.messages import (
    Claim,
    ClaimWhy,
    Confirmed,
    Grant,
    Handoff,
    Heartbeat,
    Inactive,
    MoveMaster,
    MoveRefused,
    Order,
    Probe,
    Refuse,
    Standing,
    Start,
)

_HANDBACK_DELAY_S: Final = 0.4


def _handback(*, enabled: bool) -> dict[str, object]:
    return {"master.handback": enabled, "master.handback_delay": f"{_HANDBACK_DELAY_S * 1000:.0f}ms"}


class SuccessorTests(ConformanceCase):
    @checks("HAND-5", "ELECT-2")
    def test_handover_claim_is_granted_only_if_it_succeeds_the_followed_epoch(self) -> None:
        cluster = self.start_follower()
        successor, earlier = cluster.master, cluster.master.epoch
        cluster[2].take_over()
        followed = cluster.master.epoch
        claimed = next_epoch(followed, successor.id)

        successor.send(Claim(claimed, ClaimWhy.HANDOVER, earlier))
        successor.expect(Refuse, epoch=claimed, promised=followed)

        successor.send(Claim(claimed, ClaimWhy.HANDOVER, followed))
        successor.expect(Grant, epoch=claimed)

    @checks("HAND-4", "ABS-10")
    def test_successor_in_a_cluster_of_three_starts_on_the_handoff_alone(self) -> None:
        cluster = self.start_follower(node_id=2)
        old, other = cluster.master, cluster[3]
        switch_off(cluster, "elections", "commits")
        order = old.order(old.standing_entry(old.id, Standing.INACTIVE, change_id=1, expected_ms=600_000))
        old.wait_stored()

        epoch = old.hand_over()

        for member in (old, other):
            member.expect(Start, epoch=epoch, last=order.seq)
        old.expect(Confirmed, incarnation=old.incarnation, change_id=1)
        other.expect_none(Probe, quiet_s=0)

    @checks("HAND-4")
    def test_successor_in_a_cluster_of_five_claims_the_grant_that_it_lacks(self) -> None:
        cluster = self.start_follower(size=5, node_id=2)
        old, *others = cluster.members.values()
        switch_off(cluster, "elections")
        fall_silent(old)
        old_epoch, voter = old.epoch, others[0]

        epoch = old.hand_over()
        for member in others:
            member.expect(Claim, epoch=epoch, why=ClaimWhy.HANDOVER, of_epoch=old_epoch)
        self.assertFalse(ask_lost(voter, 1), "a successor must not encourage a rival")
        voter.expect_none((Probe, Start))

        voter.send(voter.grant(epoch))
        voter.expect(Start, epoch=epoch)


class OutgoingMasterTests(ConformanceCase):
    @checks("HAND-1", "HAND-2")
    def test_master_records_its_absence_and_hands_over_once_the_successor_has_its_log(self) -> None:
        cluster = self.start_master(size=5)
        unlinked, successor, other, _ = cluster.followers
        unlinked.disconnect()
        other.sync()
        successor.auto.stored = False
        epoch, claimed = successor.epoch, next_epoch(successor.epoch, successor.id)

        cluster.adapter.begin(kind="snapshot", expected_s=600)
        seq = expect_standing(successor, cluster.node_id, Standing.INACTIVE, change_id=1, kind="snapshot").seq
        other.propose()
        successor.expect_none((Order, Handoff))

        successor.acknowledge(seq)
        grant = successor.expect(Handoff, epoch=claimed, sticky=False).grant
        self.assertEqual((grant.epoch, grant.log_epoch, grant.stored), (claimed, epoch, seq))
        self.assertEqual((grant.runs, grant.voters), (successor.log.runs, successor.log.table.voters))
        self.assertEqual(grant.disk_id, cluster.hello.disk_id)
        other.propose()
        other.expect_none(Order, seq=AtLeast(seq + 1))
        other.expect_none(Handoff, quiet_s=0)

        cluster.restart()
        self.assertEqual(cluster.hello.promised, claimed)

    @checks("HAND-1", "HAND-4")
    def test_successor_whose_announcement_has_crossed_the_handoff_hands_over_again(self) -> None:
        cluster = self.start_follower(node_id=2)
        old = cluster.master
        switch_off(cluster, "elections", "standings")
        cluster.adapter.begin(kind="snapshot", expected_s=600)
        old.expect(Inactive, member=cluster.node_id)

        epoch = old.hand_over()

        expect_standing(old, cluster.node_id, Standing.INACTIVE, change_id=1)
        old.expect(Handoff, epoch=next_epoch(epoch, old.id))

    @checks("HAND-2", "HAND-3")
    def test_move_request_is_refused_unless_the_master_can_hand_over_to_that_member(self) -> None:
        cluster = self.start_follower(node_id=1)
        requester, lagging = cluster.master, cluster[3]

        def expect_refused(to: int) -> None:
            requester.send(MoveMaster(to))
            requester.expect(MoveRefused, to=to)

        expect_refused(lagging.id)  # the node is not the master
        requester.hand_over()
        epoch = cluster.wait_master()

        leave_behind(lagging, requester)
        requester.send(MoveMaster(lagging.id))
        expect_refused(requester.id)  # the master is busy
        lagging.announce()  # this cancels the handover
        expect_commit(requester, expect_standing(requester, lagging.id, Standing.INACTIVE).seq)
        expect_refused(lagging.id)
        lagging.expect_none(Handoff)

        requester.send(MoveMaster(requester.id))
        requester.expect(Handoff, epoch=next_epoch(epoch, requester.id), sticky=True, grant__stored=requester.log.last)


class HandbackTests(ConformanceCase):
    @checks("HAND-7", "HAND-8")
    def test_handback_to_the_lowest_member_waits_for_all_members_and_then_for_the_delay(self) -> None:
        cluster = self.start_follower(size=4, node_id=3, config=_handback(enabled=True))
        lowest, other, absent = cluster.members.values()
        absent.announce(expected_ms=600_000)
        lowest.replicate(lowest.standing_entry(absent.id, Standing.INACTIVE, change_id=1, expected_ms=600_000))
        epoch = lowest.hand_over()
        other.expect(Start, epoch=epoch)
        lowest.expect_none(Handoff, quiet_s=2 * _HANDBACK_DELAY_S)

        leave_behind(absent, other)
        absent.resume()
        expect_standing(lowest, absent.id, Standing.CATCHING_UP)
        lowest.expect_none(Handoff, quiet_s=2 * _HANDBACK_DELAY_S)

        caught_up_s = time.monotonic()
        absent.auto.stored = True
        lowest.expect(Handoff, epoch=next_epoch(epoch, lowest.id), sticky=False)
        expect_not_before(lowest, caught_up_s, _HANDBACK_DELAY_S)

    @checks("HAND-8")
    def test_master_that_an_operator_chose_does_not_hand_back(self) -> None:
        cluster = self.start_follower(node_id=2, config=_handback(enabled=True))
        lowest = cluster.master

        lowest.expect(Start, epoch=lowest.hand_over(sticky=True))

        lowest.expect_none(Handoff, quiet_s=3 * _HANDBACK_DELAY_S)

    @checks("HAND-8")
    def test_successor_of_a_starved_master_does_not_hand_back_after_its_probation(self) -> None:
        cluster = self.start_follower(node_id=2, config=_handback(enabled=True))
        lowest = cluster.master

        lowest.expect(Start, epoch=lowest.hand_over(sticky=True, probation_ms=1))

        lowest.expect_none(Handoff, quiet_s=3 * _HANDBACK_DELAY_S)

    @checks("HAND-1", "HAND-8")
    def test_master_without_handback_hands_over_only_when_it_shuts_down(self) -> None:
        cluster = self.start_follower(node_id=2, config=_handback(enabled=False))
        lowest = cluster.master
        epoch = lowest.hand_over()
        lowest.expect(Heartbeat, epoch=epoch, everywhere=lowest.log.last)
        lowest.expect_none(Handoff, quiet_s=3 * _HANDBACK_DELAY_S)

        cluster.node.terminate()
        lowest.expect(Handoff, epoch=next_epoch(epoch, lowest.id))

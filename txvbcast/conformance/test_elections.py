"""Cases for ``elections.md``: probes, claims, grants and bootstrap."""

import time
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.gap_steps import begin_recovery, recover
from txvbcast.conformance.inbox import QUIET_S, AtLeast
from txvbcast.conformance.log import master_of, next_epoch
from txvbcast.conformance.steps import (
    SHORT_TIMEOUT,
    SHORT_TIMEOUT_S,
    ask_lost,
    begin_absence,
    expect_commit,
    expect_log,
    expect_no_commit,
    expect_not_before,
    fall_silent,
    leave_without_handover,
    switch_off,
)
from txvbcast.wire.levels import GAP_LEVEL
from txvbcast.wire.messages import (
    LEVEL_MIN,
    Claim,
    ClaimWhy,
    Fetch,
    Gap,
    Grant,
    MemberRow,
    MembersEntry,
    Order,
    Probe,
    ProbeReply,
    Refuse,
    Run,
    Standing,
    Start,
    Stored,
)

#: The pause between the probes that wait for the node to lose its master, and their maximum number.
_PROBE_INTERVAL_S: Final = 0.1
_PROBES_MAX: Final = 150
#: The start of 2026 in Unix microseconds, from which the seqs after a gap count.
_CLOCK_START_US: Final = 1_767_225_600 * 10**6


class ProbeTests(ConformanceCase):
    @checks("ELECT-1", "ELECT-2")
    def test_node_that_hears_the_master_says_so_and_refuses_claims(self) -> None:
        cluster = self.start_follower()
        master, rival = cluster.master, cluster[2]
        epoch, claimed = master.epoch, next_epoch(master.epoch, rival.id)

        rival.send(Probe(claimed, 7))
        rival.expect(ProbeReply, nonce=7, epoch=epoch, lost=False)
        rival.send(Claim(claimed, ClaimWhy.SILENCE, epoch))
        rival.expect(Refuse, epoch=claimed, promised=epoch)
        master.send(Claim(epoch, ClaimWhy.HANDOVER, epoch))  # it is not above the log epoch
        master.expect(Refuse, epoch=epoch, promised=epoch)

        master.replicate()
        rival.expect_none(Grant)

    @checks("ELECT-1")
    def test_master_is_lost_at_once_when_it_probes_is_deposed_leaves_or_restarts(self) -> None:
        cluster = self.start_node()
        first, second = cluster.members.values()
        switch_off(cluster, "elections")
        cluster.connect()
        self.assertTrue(ask_lost(second, 1), "a node that has just started has no contact with a master")
        cluster.bootstrap()

        fall_silent(first)
        self.assertFalse(ask_lost(second, 2), "the heartbeat timeout has not passed")
        ask_lost(first, 3)
        self.assertTrue(ask_lost(second, 4), "the master has sent Probe")

        second.take_over()
        self.assertFalse(ask_lost(first, 5), "there is a new master")
        leave_without_handover(second)
        self.assertTrue(ask_lost(first, 6), "the master has announced an absence")

        first.auto.starts = True
        first.take_over()
        cluster.run_for(QUIET_S)  # claims in quick succession can count as a slow election
        self.assertFalse(ask_lost(second, 7), "there is a new master")
        first.expect(Grant, epoch=first.claim())
        self.assertTrue(ask_lost(second, 8), "the node has promised a higher epoch")

        first.lead(first.promised)
        first.wait_stored()
        self.assertFalse(ask_lost(second, 9), "there is a new master")
        first.auto.starts = False
        first.restart()
        self.assertTrue(ask_lost(second, 10), "the master has restarted")

    @checks("ELECT-1", "ELECT-4")
    def test_master_is_lost_after_the_heartbeat_timeout_and_a_claim_is_then_granted(self) -> None:
        cluster = self.start_follower(config=SHORT_TIMEOUT)
        master, candidate = cluster.master, cluster[2]
        switch_off(cluster, "elections")
        silent_s = time.monotonic()
        fall_silent(master)

        for nonce in range(_PROBES_MAX):
            master.send(Fetch(master.epoch, master.epoch, 1, 1))  # this is not a master message
            if ask_lost(candidate, nonce):
                break
            cluster.run_for(_PROBE_INTERVAL_S)
        else:
            self.fail("the node does not report a master as lost after many heartbeat timeouts of silence")
        expect_not_before(candidate, silent_s, SHORT_TIMEOUT_S)

        candidate.expect(Grant, epoch=candidate.claim(ClaimWhy.SILENCE))


class GrantTests(ConformanceCase):
    @checks("ELECT-3", "ELECT-4")
    def test_epoch_is_granted_only_to_one_process_of_the_node_that_it_names(self) -> None:
        cluster = self.start_follower()
        master, candidate = cluster.master, cluster[2]
        switch_off(cluster, "elections", "commits")
        master.order(master.standing_entry(master.id, Standing.NORMAL, voter=False))
        master.wait_stored()
        log = master.log

        claim = Claim(candidate.claim(), ClaimWhy.HANDOVER, log.epoch)
        grant = candidate.expect(Grant, epoch=claim.epoch)
        self.assertEqual((grant.log_epoch, grant.stored, grant.committed), (log.epoch, log.last, log.committed))
        self.assertEqual((grant.runs, grant.voters, grant.disk_id), (log.runs, log.table.voters, cluster.hello.disk_id))
        disks = {row.node_id: row.disk_id for row in grant.disks or ()}
        self.assertEqual(disks, {node_id: row.disk_id for node_id, row in log.table.rows.items()})

        master.send(claim, replace(claim, epoch=next_epoch(claim.epoch, candidate.id)))
        master.sync()
        candidate.send(claim)
        candidate.expect(Grant, epoch=claim.epoch)
        master.expect_none(Grant)

        candidate.restart()
        candidate.send(claim)
        self.assertIsInstance(candidate.expect((Grant, Refuse), epoch=claim.epoch), Refuse)

    @checks("ELECT-2", "ELECT-4", "ELECT-5")
    def test_inactive_node_without_a_vote_grants_a_claim_and_keeps_its_promise_through_a_crash(self) -> None:
        cluster = self.start_follower()
        rival, candidate = cluster.master, cluster[2]
        switch_off(cluster, "elections")
        begin_absence(cluster)
        rival.replicate(rival.standing_entry(cluster.node_id, Standing.INACTIVE, voter=False))
        lower = Claim(next_epoch(rival.epoch, rival.id), ClaimWhy.HANDOVER, rival.epoch)

        promised = candidate.expect(Grant, epoch=candidate.claim()).epoch
        rival.send(lower)
        rival.expect(Refuse, epoch=lower.epoch, promised=promised)

        cluster.restart()
        rival.send(lower)
        rival.expect(Refuse, epoch=lower.epoch, promised=promised)


class CandidateTests(ConformanceCase):
    @checks("ELECT-6", "ELECT-7", "ELECT-8", "ELECT-9")
    def test_candidate_needs_a_quorum_of_probe_replies_and_then_a_quorum_of_grants(self) -> None:
        cluster = self.start_follower(size=5, node_id=2)
        master, first, second, third = members = list(cluster.members.values())
        switch_off(cluster, "elections")
        epoch = master.epoch
        seen = next_epoch(next_epoch(epoch, third.id), third.id)

        leave_without_handover(master)
        for member in members:
            nonce = member.expect(Probe, epoch=epoch).nonce
        first.send(ProbeReply(epoch, nonce, lost=True), ProbeReply(epoch, nonce, lost=True))
        second.send(ProbeReply(epoch, nonce + 1000, lost=True))
        third.send(ProbeReply(seen, nonce, lost=False))
        third.sync()
        first.expect_none(Claim)

        second.send(ProbeReply(epoch, nonce, lost=True))
        for member in members:
            claimed = member.expect(Claim, why=ClaimWhy.SILENCE, of_epoch=epoch).epoch
        self.assertEqual(master_of(claimed), cluster.node_id)
        self.assertTrue(claimed >= next_epoch(seen, cluster.node_id), "the counter is not above all that the node saw")
        third.send(Probe(seen, 1))
        third.expect(ProbeReply, epoch=claimed)

        first.send(first.grant(claimed), first.grant(claimed))
        third.send(replace(third.grant(claimed), disk_id="new-other"))
        first.expect_none(Start)

        second.send(second.grant(claimed))
        for member in members:
            member.expect(Start, epoch=claimed, base=0, runs=master.log.runs, last=master.log.last)

    @checks("ELECT-9")
    def test_candidate_adopts_the_log_with_the_highest_epoch_rather_than_the_longest(self) -> None:
        cluster = self.start_follower(size=5, node_id=2)
        master, longest, best, crashed = cluster.members.values()
        switch_off(cluster, "commits", "fetches")
        crashed.silence()
        best.log = best.log.copy()
        best_epoch = best.log.epoch = best.promised = next_epoch(master.epoch, crashed.id)
        first = best.log.append(best.flight()).seq
        best.log.append(best.flight())
        master.order()
        master.wait_stored()
        longest.log = longest.log.copy()
        for _ in range(3):
            longest.log.append(longest.flight())
        entries, runs = list(best.log.entries), best.log.runs

        leave_without_handover(master)
        fetch = best.expect(Fetch, log_epoch=best_epoch, first=first)
        self.assertEqual(fetch.epoch, best.expect(Claim).epoch)
        best.expect_none(Start)

        best.auto.fetches = True
        best.send(best.entries(fetch))
        best.expect(Start, epoch=fetch.epoch, runs=runs, last=len(entries))
        expect_log(best, entries)

    @checks("ELECT-2", "ELECT-4", "ELECT-6")
    def test_master_yields_only_to_a_handover_and_keeps_probing_when_no_successor_appears(self) -> None:
        cluster = self.start_master(config=SHORT_TIMEOUT)
        candidate, other = cluster.followers
        switch_off(cluster, "elections")
        epoch = candidate.epoch
        self.assertFalse(ask_lost(candidate, 1), "a master never reports itself as lost")
        candidate.send(Claim(next_epoch(epoch, candidate.id), ClaimWhy.SILENCE, epoch))
        candidate.expect(Refuse, promised=epoch)

        promised = candidate.expect(Grant, epoch=candidate.claim()).epoch
        other.expect_none(Order, flight=other.propose().id)

        for member in cluster.followers:
            probe = member.expect(Probe, epoch=promised)
            member.send(ProbeReply(promised, probe.nonce, lost=False))
            member.sync()
        for member in cluster.followers:
            member.wake()
        other.expect(Start, epoch=AtLeast(promised))


class BootstrapTests(ConformanceCase):
    @checks("ELECT-4", "ELECT-12")
    def test_first_acknowledgement_of_a_bootstrap_covers_the_bootstrap_entry(self) -> None:
        cluster = self.start_node()
        master = cluster[1]
        switch_off(cluster, "elections", "fetches", "commits")
        cluster.connect()

        grant = master.expect(Grant, epoch=master.claim(ClaimWhy.SILENCE))
        self.assertEqual((grant.log_epoch, grant.stored, grant.runs, grant.voters), (0, 0, (), (1, 2, 3)))
        master.lead(grant.epoch, cluster.founding_entry())
        self.assertEqual(master.expect(Stored, epoch=grant.epoch).seq, 1)
        expect_log(master, master.log.entries)

        grant = master.expect(Grant, epoch=master.claim())
        self.assertEqual((grant.stored, grant.voters), (1, ()))

    @checks("ELECT-6", "ELECT-11", "ELECT-13", "ELECT-20")
    def test_bootstrap_needs_the_grant_and_the_acknowledgement_of_every_member(self) -> None:
        cluster = self.start_node(node_id=1, config=SHORT_TIMEOUT)
        prompt, slow = cluster.followers
        slow.auto.elections = slow.auto.stored = False
        cluster.connect()

        slow.send(ProbeReply(0, slow.expect(Probe, epoch=0).nonce, lost=True))
        claim = slow.expect(Claim)
        prompt.expect_none(Start)
        slow.auto.elections = True
        slow.send(slow.grant(claim.epoch))

        start = prompt.expect(Start, last=1)
        self.assertEqual(start.runs, (Run(1, start.epoch),))
        if not start.founding:
            self.fail("the Start of a bootstrap has no `founding`")
        expected = cluster.founding_entry()
        rows = [{replace(row, advertised=UNSET) for row in each.rows} for each in (start.founding, expected)]
        self.assertEqual(*rows)  # recording the advertised addresses is optional
        self.assertEqual((start.founding.gap, start.founding.min_revision), (UNSET, UNSET))
        self.assertEqual((start.founding.founding, start.founding.starts_chain), (True, expected.starts_chain))

        cluster.wait_until("the members to have the entry", lambda: prompt.acknowledged[1] and slow.log.last)
        self.assertEqual(prompt.log.entries[0].members, start.founding)
        prompt.propose(born=1)
        expect_no_commit(prompt, 1)
        prompt.expect_none(Order, quiet_s=0)

        slow.auto.stored = True
        prompt.expect(Order, seq=2, members__rows=(), members__founding=False)
        expect_commit(prompt, 2)

    @checks("ELECT-19")
    def test_bootstrap_from_an_old_log_writes_the_current_level(self) -> None:
        cluster = self.start_node(node_id=1, config=SHORT_TIMEOUT)
        switch_off(cluster, "elections", "heartbeats", "commits")
        cluster.connect()
        first = cluster[2]
        epoch = first.claim()
        first.expect(Grant, epoch=epoch)
        first.lead(epoch, cluster.old_founding_entry())
        first.wait_stored()

        for member in cluster.members.values():
            member.auto.elections = True

        founding = first.expect(Start, last=2, founding=bool).founding
        assert founding
        self.assertEqual([row.level >= LEVEL_MIN for row in founding.rows], [True] * 3)
        self.assertTrue(founding.starts_chain, "the entry must start the hash chain")


class RecoveryTests(ConformanceCase):
    def _start_candidate(self, size: int = 3, hold_level: int | None = None) -> Cluster:
        """Bootstrap with the node as member 1, and a hold on the last one. Nobody responds to its probes."""
        cluster = self.start_node(size=size, node_id=1, config=SHORT_TIMEOUT)
        switch_off(cluster, "elections")
        cluster[size].hold_level = hold_level
        for member in cluster.members.values():
            member.disk_id = f"new-first-of-{member.id}"
        cluster.connect()
        cluster.bootstrap()
        return cluster

    def _bootstrap_with_copies(self, cluster: Cluster, *copied: int) -> MembersEntry:
        """Restart these members with copies of their disks, and return the entry with which the node bootstraps."""
        switch_off(cluster, "heartbeats", "starts", "standings")
        for node_id in copied:
            cluster[node_id].disk_id = f"new-second-of-{node_id}"
            cluster[node_id].restart()
        return self._elect(cluster)

    def _elect(self, cluster: Cluster) -> MembersEntry:
        for member in cluster.members.values():
            member.auto.elections = True
        founding = cluster[2].expect(Start, founding=bool).founding
        assert founding
        return founding

    def _restore(self, level: int, gap: Gap | None = None) -> Cluster:
        """Give all members, which hold ``level``, a restored log of that level. The node has to fetch it."""
        cluster = self.start_node(node_id=1, config=SHORT_TIMEOUT)
        switch_off(cluster, "elections", "heartbeats", "starts", "commits", "standings")
        rows = tuple(MemberRow(node_id, "new-restored", True, Standing.NORMAL, 0, 0, level) for node_id in (1, 2, 3))
        for member in cluster.members.values():
            member.hold_level = level
        cluster.connect()
        source = cluster[2]
        epoch = source.log.append(MembersEntry((), level=level), next_epoch(0, source.id)).epoch
        epoch = source.log.append(MembersEntry(rows, level=level, gap=gap or UNSET), next_epoch(epoch, source.id)).epoch
        source.lead(epoch)
        source.send(source.start())
        source.wait_stored()
        return cluster

    def _expect_gap_by_clock(self, founding: MembersEntry, last: int, since_s: float) -> None:
        """Check that a recovery since ``since_s`` has skipped the seqs after ``last``."""
        now_us = founding.min_revision or 0
        self.assertTrue(since_s <= now_us / 1e6 <= time.time(), f"min_revision is {now_us}, which is not the time")
        self.assertEqual(founding.gap, Gap(last + 1, (now_us - _CLOCK_START_US) // 10))
        self.assertEqual([row for row in founding.rows if row.level < GAP_LEVEL], [])

    @checks("ELECT-12")
    def test_first_acknowledgement_of_a_recovery_covers_the_entry_after_the_gap(self) -> None:
        cluster = self.start_follower()
        master = cluster[2]
        switch_off(cluster, "fetches", "commits")

        entry = begin_recovery(cluster, master)

        self.assertEqual(master.expect(Stored, epoch=master.epoch).seq, entry.seq)
        expect_log(master, master.log.entries)
        grant = master.expect(Grant, epoch=master.claim())
        self.assertEqual((grant.stored, grant.voters, grant.runs), (entry.seq, (), master.log.runs))

    @checks("ELECT-20", "ELECT-13")
    def test_bootstrap_with_mostly_changed_disks_leaves_a_gap_up_to_the_clock(self) -> None:
        since_s, cluster = time.time(), self._start_candidate()
        member, last = cluster[2], cluster[2].log.last

        founding = self._bootstrap_with_copies(cluster, 2, 3)

        self._expect_gap_by_clock(founding, last, since_s)
        assert founding.gap
        self.assertEqual(member.last.message.runs[-1].first, last + 1)
        order = member.expect(Order, seq=founding.gap.last + 2, members__rows=())
        expect_commit(member, order.seq)
        self.assertEqual(order.parent, member.log.hash_at(order.seq - 1))

    @checks("ELECT-20")
    def test_recovery_skips_a_fixed_number_of_seqs_if_the_clock_is_behind_the_log(self) -> None:
        cluster = self._start_candidate()
        recover(cluster, cluster.master, 10**17)
        last = cluster.master.log.last

        self.assertEqual(self._bootstrap_with_copies(cluster, 2, 3).gap, Gap(last + 1, last + 10**9))

    @checks("ELECT-20")
    def test_bootstrap_in_which_half_of_the_disks_have_changed_is_no_recovery(self) -> None:
        founding = self._bootstrap_with_copies(self._start_candidate(size=4), 3, 4)

        self.assertEqual((founding.gap, founding.min_revision), (UNSET, UNSET))

    @checks("ELECT-20", "ELECT-19")
    def test_automatic_recovery_keeps_a_held_level_and_leaves_no_gap(self) -> None:
        founding = self._bootstrap_with_copies(self._start_candidate(hold_level=GAP_LEVEL - 1), 2, 3)

        self.assertEqual((founding.gap, bool(founding.min_revision)), (UNSET, True))
        self.assertEqual(min(row.level for row in founding.rows), GAP_LEVEL - 1)

    @checks("ELECT-20")
    def test_bootstrap_from_a_restored_log_adds_a_gap_to_that_of_the_restore(self) -> None:
        since_s, cluster = time.time(), self._restore(GAP_LEVEL, Gap(2, 10**10))
        restored = list(cluster[2].log.entries)

        self._expect_gap_by_clock(self._elect(cluster), 10**10 + 1, since_s)

        expect_log(cluster[2], restored)

    @checks("ELECT-21", "ELECT-20")
    def test_bootstrap_from_a_restored_log_reaches_the_level_of_gaps_despite_holds(self) -> None:
        since_s, cluster = time.time(), self._restore(GAP_LEVEL - 1)

        self._expect_gap_by_clock(self._elect(cluster), 2, since_s)

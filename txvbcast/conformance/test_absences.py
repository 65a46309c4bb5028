"""Cases for ``absences.md``: the three messages of an absence, and the timeouts that they change."""

import time
from typing import Final

from msgspec.structs import replace

from txvbcast.conformance.adapter import Go
from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.client import REQUEST_TIMEOUT_MS
from txvbcast.conformance.follower import WINDOW_ENTRIES
from txvbcast.conformance.inbox import QUIET_S, AtLeast
from txvbcast.conformance.member import Member
from txvbcast.conformance.steps import (
    SHORT_TIMEOUT,
    SHORT_TIMEOUT_S,
    ask_lost,
    begin_absence,
    expect_commit,
    expect_log,
    expect_not_before,
    expect_standing,
    fall_silent,
    leave_behind,
    next_reply,
    serve_fetches,
    switch_off,
)
from txvbcast.wire import client_messages
from txvbcast.wire.client_messages import Value
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import (
    AbsenceOver,
    AbsenceTraits,
    Confirmed,
    Decide,
    EndChanges,
    Forward,
    ForwardCommitted,
    ForwardFailed,
    ForwardRefused,
    Handoff,
    HeartbeatReply,
    Inactive,
    Label,
    Mode,
    MoveMaster,
    Normal,
    Order,
    Probe,
    Propose,
    QuorumCheck,
    QuorumCheckReply,
    Resumed,
    Standing,
    Start,
    Unsafe,
    Vote,
)

#: An expected duration that never becomes overdue during a case.
_LONG_MS: Final = 600_000
#: The setting with which absences take votes.
_FLOOR_OF_ONE: Final = {"quorum.planned_floor": 1}


class AnnouncementTests(ConformanceCase):
    @checks("ABS-1", "ABS-2")
    def test_vm_change_is_announced_to_all_members_until_the_master_confirms_it(self) -> None:
        cluster = self.start_follower()
        old, new, incarnation = cluster.master, cluster[2], cluster.hello.incarnation
        switch_off(cluster, "standings")

        cluster.adapter.begin(kind="snapshot", expected_s=600)
        for member in cluster.members.values():
            inactive = member.expect(Inactive, via="link", member=cluster.node_id, revision=AtLeast(1))
            self.assertEqual((inactive.incarnation, inactive.change_id), (incarnation, 1))
            self.assertEqual((inactive.kind, inactive.source), ("snapshot", "self"))
            self.assertEqual((inactive.epoch, inactive.stored), (old.epoch, old.log.last))
            self.assertTrue(500_000 < inactive.expected_ms <= 600_000, f"expected_ms is {inactive.expected_ms}")

        old.send(Confirmed(incarnation + 1, 1))
        old.sync()
        old.clear()
        old.expect(Inactive, via="link", change_id=1)
        new.take_over()
        new.clear()
        new.expect(Inactive, via="link", change_id=1)
        cluster.adapter.expect_none(Go)

        new.auto.standings = True
        cluster.adapter.expect(Go, confirmed=True)
        cluster.adapter.end()
        cluster.wait_normal()

    @checks("ABS-2")
    def test_late_response_to_an_earlier_absence_does_not_end_the_repetition(self) -> None:
        cluster = self.start_follower()
        master, incarnation = cluster.master, cluster.hello.incarnation
        begin_absence(cluster)
        cluster.adapter.end()
        master.expect(Normal, change_id=1)
        master.auto.standings = False
        cluster.adapter.begin("second", expected_s=600)
        master.expect(Inactive, via="link", change_id=2)

        master.send(Confirmed(incarnation, 1), Unsafe(incarnation, 1, "late"))
        master.sync()
        master.clear()

        master.expect(Inactive, via="link", change_id=2)
        cluster.adapter.expect_none(Go)

    @checks("ABS-16")
    def test_late_entries_about_an_earlier_absence_do_not_make_the_node_normal(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        master.auto.standings = False
        for change_id in (1, 2):
            cluster.adapter.begin(f"change-{change_id}", holdable=False)
            master.expect(Inactive, change_id=change_id)
            cluster.adapter.end(f"change-{change_id}")
            master.expect(Resumed, change_id=change_id)
        master.clear()

        for standing in (Standing.INACTIVE, Standing.CATCHING_UP, Standing.NORMAL):
            order = master.replicate(master.standing_entry(cluster.node_id, standing, change_id=1))
        master.expect(HeartbeatReply, applied=order.seq)
        master.expect_none(Normal)

        master.auto.standings = True
        master.expect(Normal, change_id=2)

    @checks("ABS-1", "ABS-13")
    def test_overlapping_changes_are_one_absence_that_ends_with_the_last_of_them(self) -> None:
        cluster = self.start_follower(config={"inactivity.max": "20m"})
        master, adapter = cluster.master, cluster.adapter

        adapter.begin("long", kind="migrate_out", expected_s=7200)
        first = master.expect(Inactive, via="link", change_id=1, kind="migrate_out")
        self.assertTrue(first.expected_ms <= 1_200_000, f"expected_ms is {first.expected_ms}, above inactivity.max")
        adapter.expect(Go, id="long", confirmed=True)
        adapter.begin("short", kind="snapshot", expected_s=60)
        master.expect(Inactive, via="link", change_id=2, kind="migrate_out", expected_ms=AtLeast(600_000))
        adapter.expect(Go, id="short", confirmed=True)

        adapter.end("long")
        master.expect_none(Resumed)
        adapter.end("short")
        master.expect(Resumed, member=cluster.node_id, incarnation=first.incarnation, change_id=2)
        cluster.wait_normal()

    @checks("ABS-1", "ABS-18")
    def test_absence_that_a_proxy_announced_uses_up_its_key(self) -> None:
        cluster = self.start_follower()
        master, incarnation = cluster.master, cluster.hello.incarnation
        details = {"change_id": 5, "kind": "freeze", "expected_ms": _LONG_MS, "source": "node 1"}

        order = master.replicate(master.standing_entry(cluster.node_id, Standing.INACTIVE, **details))
        master.expect(HeartbeatReply, applied=AtLeast(order.seq))
        master.send(AbsenceOver(cluster.node_id, incarnation, 5))
        master.expect(Resumed, incarnation=incarnation, change_id=5)
        master.expect(Normal, incarnation=incarnation, change_id=5)

        cluster.adapter.begin()
        master.expect(Inactive, incarnation=incarnation, change_id=6, source="self")

    @checks("ABS-29")
    def test_end_changes_with_a_member_spares_the_receivers_announced_absence(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        cluster.adapter.begin(expected_s=600, holdable=False)
        own = master.expect(Inactive)

        for member in (master.id, cluster.node_id):
            master.send(EndChanges(own.incarnation, own.change_id + 1, "command", "withdrawn", member))
        master.expect_none(Resumed, change_id=own.change_id)

        cluster.adapter.end()
        master.expect(Resumed, change_id=own.change_id)

    @checks("ABS-14")
    def test_heartbeat_that_marks_the_node_absent_is_answered_with_resumed_once_per_beat(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        master.auto.heartbeats = master.auto.standings = False
        next_reply(master)

        for standing in (Standing.FAILED, Standing.INACTIVE):
            master.clear()
            heartbeat = master.heartbeat(standing=standing)
            for _ in range(5):
                master.send(heartbeat, heartbeat)
                master.sync()  # a late node may merge the heartbeats that it reads together
            master.expect(Resumed, member=cluster.node_id, incarnation=cluster.hello.incarnation, change_id=0)
            master.sync()
            cluster.run_for(QUIET_S)
            self.assertTrue(len(master.received(Resumed)) <= 1, "the node repeats Resumed for the same beat")

        master.auto.heartbeats = True
        cluster.restart()
        for _ in range(3):  # more than a change of state would cause
            master.expect(Resumed, incarnation=cluster.hello.incarnation, change_id=0)


class PatentTests(ConformanceCase):
    """The flows of US 8,635,318."""

    @checks("ABS-1", "ABS-13", "ABS-16")
    def test_figure_4_node_announces_a_change_catches_up_and_reports_that_it_is_normal(self) -> None:
        cluster = self.start_follower()
        master, node = cluster.master, cluster.node_id
        key = {"member": node, "incarnation": cluster.hello.incarnation, "change_id": 1}

        # The first message announces the change and its expected duration.
        begin_absence(cluster)
        for member in cluster.members.values():
            member.expect(Inactive, via="link", expected_ms=AtLeast(1), **key)
        master.wait_stored()
        stored = master.log.last

        # The others commit entries while the node is paused.
        cluster.node.freeze()
        switch_off(cluster, "fetches", "standings", "commits")
        for _ in range(5):
            master.append()
        master.commit()
        cluster.node.thaw()

        # The second message reports that the change is complete.
        cluster.adapter.end()
        master.expect(Resumed, log_epoch=master.epoch, stored=stored, **key)
        master.order(master.standing_entry(node, Standing.CATCHING_UP))
        master.commit()
        master.expect_none(Normal)
        serve_fetches(cluster)
        master.wait_stored()

        # The third message follows once the node has applied everything that it missed.
        order = master.order(master.standing_entry(node, Standing.NORMAL))
        master.wait_stored()
        master.expect_none(Normal)
        master.commit()
        for member in cluster.members.values():
            member.expect(Normal, **key)
        self.assertEqual(next_reply(master).applied, order.seq)

    @checks("ABS-6", "ABS-7", "ABS-9", "ABS-10")
    def test_figure_5_timeouts_change_for_an_inactive_member_and_are_reset_when_it_is_normal(self) -> None:
        cluster = self.start_master(size=5, config=SHORT_TIMEOUT)
        observer, _, absent, crashed = cluster.followers
        client = cluster.client()

        # The first message makes the node record that the member is inactive.
        absent.announce(_LONG_MS)
        absent.silence()
        expect_standing(observer, absent.id, Standing.INACTIVE)
        absent.expect(Confirmed)

        # Transactions do not wait for its vote, and it outlasts a member that falls silent later.
        client.put("key", b"during", Mode.TWO_PHASE)
        crashed.silence()
        expect_standing(observer, crashed.id, Standing.FAILED)
        observer.expect_none(Order, standing__node_id=absent.id)

        # The second and the third message bring it back.
        absent.wake()
        absent.resume()
        expect_standing(observer, absent.id, Standing.CATCHING_UP)
        cluster.wait_until("the member to be normal", lambda: absent.standing is Standing.NORMAL)

        # Both timeouts have their default values again.
        absent.silence()
        observer.clear()
        submit = client.submit(mode=Mode.TWO_PHASE)
        flight = observer.expect(Propose).flight
        failed = expect_standing(observer, absent.id, Standing.FAILED)
        observer.expect(Order, flight=lambda fid: fid is not None and fid >= flight.id, seq=AtLeast(failed.seq))
        client.expect(client_messages.Committed, batch=submit.batch)

    @checks("HAND-12", "HAND-13")
    def test_figure_5_chosen_master_is_reinstated_after_its_absence(self) -> None:
        delay_s = 0.4
        config = {"master.handback": True, "master.handback_delay": f"{delay_s * 1000:.0f}ms"}
        observer, chosen = self.start_master(config=config).followers

        # An operator chooses a master that does not have the lowest ID.
        observer.send(MoveMaster(chosen.id))
        moved = chosen.expect(Handoff)
        if not moved.chosen:
            self.skipTest("the node does not record an operator's choice")
        self.assertEqual(moved.chosen, chosen.id)
        chosen.lead(moved.epoch)
        chosen.wait_stored()

        # That master announces an absence, and the node replaces it.
        chosen.order(chosen.standing_entry(chosen.id, Standing.INACTIVE, change_id=1, expected_ms=_LONG_MS))
        chosen.wait_stored()
        epoch = chosen.hand_over(chosen=chosen.id)
        chosen.announce(_LONG_MS)
        observer.expect(Start, epoch=epoch)
        chosen.expect_none(Handoff, quiet_s=2 * delay_s)

        # Once it is normal again, the node reinstates it.
        resumed_s = time.monotonic()
        chosen.resume()
        chosen.expect(Handoff, chosen=chosen.id, sticky=False)
        expect_not_before(chosen, resumed_s, delay_s)

        # A node that has been reinstated stays master, and passes the choice on at its next absence.
        cluster = self.start_follower(config=config)
        lowest = cluster.master
        lowest.expect(Start, epoch=lowest.hand_over(chosen=cluster.node_id))
        lowest.expect_none(Handoff, quiet_s=3 * delay_s)
        cluster.adapter.begin(expected_s=600)
        lowest.expect(Handoff, chosen=cluster.node_id, sticky=False)

    @checks("ABS-6", "ABS-12", "ABS-15")
    def test_figure_6_master_keeps_what_an_inactive_member_misses_and_delivers_it_later(self) -> None:
        cluster = self.start_master()
        present, absent = cluster.followers
        client = cluster.client()
        absent.announce(_LONG_MS)
        absent.expect(Confirmed)
        absent.crash()
        first_missed = absent.log.last + 1

        for mode in Mode:
            last_missed = client.put(mode.value, b"value", mode).seq
        expect_commit(present, last_missed)

        absent.connect()
        absent.resume()
        expect_standing(present, absent.id, Standing.CATCHING_UP)
        expect_log(absent, present.log.entries[first_missed - 1 : last_missed])
        absent.wake()
        expect_standing(present, absent.id, Standing.NORMAL)


class OtherMemberTests(ConformanceCase):
    @checks("ABS-12")
    def test_follower_serves_what_an_absent_member_missed_after_the_master_has_failed(self) -> None:
        cluster = self.start_follower()
        master, absent = cluster.master, cluster[2]
        switch_off(cluster, "elections")
        absent.announce(_LONG_MS)
        left = master.replicate(master.standing_entry(absent.id, Standing.INACTIVE, change_id=1, expected_ms=_LONG_MS))
        for _ in range(2 * WINDOW_ENTRIES):
            master.order()
        cluster.wait_normal()

        master.crash()

        expect_log(absent, master.log.entries[left.seq :])

    @checks("ABS-6", "ABS-8", "ABS-9")
    def test_coordinator_does_not_wait_for_a_member_between_its_announcement_and_its_return(self) -> None:
        cluster = self.start_follower()
        master, absent, client = cluster.master, cluster[2], cluster.client()
        absent.auto.votes = False
        outstanding = client.submit(mode=Mode.TWO_PHASE)
        absent.expect(Propose)

        announcement = absent.announce(_LONG_MS)
        master.replicate(master.standing_entry(absent.id, Standing.INACTIVE, change_id=announcement.change_id))
        client.expect(client_messages.Committed, batch=outstanding.batch)
        client.put("key", b"value", Mode.TWO_PHASE)

        for standing in (Standing.INACTIVE, Standing.CATCHING_UP, Standing.NORMAL):
            master.replicate(master.standing_entry(absent.id, standing, change_id=announcement.change_id))
        cluster.wait_normal()
        absent.send(replace(announcement, revision=2))  # a delayed message about the absence that has ended
        absent.sync()
        submit = client.submit(mode=Mode.TWO_PHASE)
        flight = absent.expect(Propose, flight__items=submit.payloads).flight
        master.expect_none(Decide, flight=flight.id)
        absent.send(Vote(flight.id))
        master.expect(Decide, flight=flight.id)


class MasterTests(ConformanceCase):
    @checks("ABS-7", "ABS-8")
    def test_silent_member_is_marked_failed_once_its_absence_is_overdue(self) -> None:
        cluster = self.start_master(size=5, config={**SHORT_TIMEOUT, "inactivity.margin": 4})
        observer, _, responsive, silent = cluster.followers
        responsive.announce(expected_ms=250)
        responsive.expect(Confirmed)
        earlier = silent.change_id = 1
        announced_s = time.monotonic()
        announcement = silent.announce(expected_ms=250, revision=2)
        silent.silence()
        silent.expect(Confirmed)

        for revision in (1, 2):  # neither is new, so neither extends the absence
            silent.send(replace(announcement, revision=revision, expected_ms=_LONG_MS))
        silent.send(replace(announcement, change_id=earlier, revision=3, expected_ms=_LONG_MS))
        silent.send(Normal(silent.id, silent.incarnation, earlier))  # it does not restore the heartbeat timeout
        silent.expect(Confirmed, change_id=announcement.change_id)

        cluster.run_for(SHORT_TIMEOUT_S)
        expect_standing(observer, silent.id, Standing.FAILED, change_id=announcement.change_id)
        expect_not_before(observer, announced_s, 0.25 * 4 + SHORT_TIMEOUT_S)
        observer.expect_none(Order, standing__node_id=responsive.id, standing__standing=Standing.FAILED)

    @checks("ABS-10", "ABS-11")
    def test_absence_is_confirmed_or_reported_unsafe_once_its_entry_is_committed(self) -> None:
        cluster = self.start_master(config={"quorum.planned_floor": 3})
        switch_off(cluster, "stored")
        responses: tuple[type[Confirmed | Unsafe], ...] = (Confirmed, Unsafe)

        for absent, response in zip(cluster.followers, responses, strict=True):
            absent.announce(_LONG_MS, kind="snapshot")
            key = {"incarnation": absent.incarnation, "change_id": absent.change_id}
            expect_standing(
                absent, absent.id, Standing.INACTIVE, voter=True, kind="snapshot", expected_ms=_LONG_MS, **key
            )
            absent.expect_none(responses)

            for follower in cluster.followers:  # a confirmation may wait for the remaining voter too (ABS-24)
                follower.acknowledge()
            answer = absent.expect(responses, incarnation=absent.incarnation, change_id=absent.change_id)
            self.assertIsInstance(answer, response)

    @checks("ABS-11", "REPL-9")
    def test_absent_members_lose_their_votes_only_when_the_others_would_be_no_quorum(self) -> None:
        cluster = self.start_master(config=_FLOOR_OF_ONE)
        second, first = cluster.followers
        first.announce(_LONG_MS)
        expect_standing(second, first.id, Standing.INACTIVE, voter=True)
        first.expect(Confirmed)

        second.announce(_LONG_MS)
        seq = expect_standing(second, first.id, Standing.INACTIVE, voter=False).seq
        second.acknowledge(seq)
        switch_off(cluster, "stored")

        self.assertEqual(expect_standing(second, second.id, Standing.INACTIVE, voter=False).seq, seq + 1)
        second.expect(Confirmed)
        cluster.client().put("key", b"value", Mode.TWO_PHASE)

    @checks("ABS-15")
    def test_resumed_member_is_catching_up_until_it_has_acknowledged_the_log(self) -> None:
        cluster = self.start_follower(node_id=1)
        observer, member = cluster.master, cluster[3]
        observer.replicate(observer.standing_entry(member.id, Standing.FAILED, voter=False, change_id=2))
        observer.hand_over()
        cluster.wait_master()

        def expect_return(change_id: int) -> None:
            key = {"incarnation": member.incarnation, "change_id": change_id}
            leave_behind(member, observer)
            member.resume()
            expect_standing(observer, member.id, Standing.CATCHING_UP, **key)
            observer.expect_none(Order, standing__node_id=member.id)
            member.auto.stored = True
            expect_commit(observer, expect_standing(observer, member.id, Standing.NORMAL, voter=True, **key).seq)

        def expect_ignored(change_id: int) -> None:
            member.send(Resumed(member.id, member.incarnation, change_id, member.epoch, member.log.last, 0))
            observer.expect_none(Order, standing__node_id=member.id)

        expect_return(change_id=2)  # the member is failed, and its row has the higher key
        member.change_id = 3
        expect_return(change_id=3)  # the master has missed an announcement
        expect_ignored(change_id=3)
        member.announce(_LONG_MS)
        expect_standing(observer, member.id, Standing.INACTIVE, change_id=4)
        expect_ignored(change_id=3)
        expect_return(change_id=4)

    @checks("ABS-17")
    def test_announcement_about_a_third_member_counts_only_with_revision_0(self) -> None:
        cluster = self.start_master()
        proxy, absent = cluster.followers
        absent.silence()
        announcement = Inactive(absent.id, absent.incarnation, 1, 0, "freeze", _LONG_MS, proxy.epoch, 0, "node 2")

        proxy.send(replace(announcement, revision=1))
        proxy.expect_none(Order)

        proxy.send(announcement)
        expect_standing(proxy, absent.id, Standing.INACTIVE, change_id=1, kind="freeze", expected_ms=_LONG_MS)
        cluster.client().put("key", b"value", Mode.TWO_PHASE)


class StandInTests(ConformanceCase):
    @checks("ABS-21", "HAND-1")
    def test_inactive_master_coordinates_until_a_member_returns(self) -> None:
        cluster = self.start_master(config={"quorum.planned_floor": 3})
        client, (sender, successor) = cluster.client(), cluster.followers
        for member in cluster.followers:
            member.announce(expected_ms=_LONG_MS)
            expect_standing(sender, member.id, Standing.INACTIVE)
        cluster.adapter.begin(expected_s=600, holdable=False)
        sender.expect(Inactive, member=cluster.node_id)

        client.put("key", b"value", Mode.THREE_PHASE)
        flight = sender.flight(put_payload("a", b"value"))
        sender.send(Forward(flight.id, Mode.TWO_PHASE, REQUEST_TIMEOUT_MS, flight.items, flight.labels))
        sender.expect(ForwardCommitted, id=flight.id)

        successor.resume()
        successor.expect(Handoff)

    @checks("ABS-22", "ABS-23")
    def test_inactive_voter_follows_a_stand_in_and_probes_when_that_falls_silent(self) -> None:
        cluster = self.start_follower(config=SHORT_TIMEOUT)
        master, other, client = cluster.master, cluster[2], cluster.client()
        begin_absence(cluster)
        for member in (other, master):
            member.announce(expected_ms=_LONG_MS)
            member.sync()

        next_reply(master)
        self.assertFalse(ask_lost(other, 1), "no normal voter can replace the master")
        master.expect(Forward, items=client.submit().payloads)

        fall_silent(master)
        other.expect(Probe)

    @checks("ABS-32")
    def test_inactive_master_keeps_the_node_while_its_heartbeats_say_that_it_stands_in(self) -> None:
        cluster = self.start_follower()
        master, other = cluster.master, cluster[2]
        fall_silent(master)
        master.announce(expected_ms=_LONG_MS)
        master.sync()

        heartbeat = master.heartbeat(stands_in=True)
        master.send_datagram(heartbeat)
        master.expect(HeartbeatReply, beat=heartbeat.beat, stands_in=True)
        self.assertFalse(ask_lost(other, 1), "the master stands in")

        self.assertFalse(next_reply(master).stands_in)
        self.assertTrue(ask_lost(other, 2), "the master no longer stands in")


class ForwardingTests(ConformanceCase):
    @checks("ABS-5", "ABS-20")
    def test_inactive_node_forwards_transactions_instead_of_proposing_them(self) -> None:
        cluster = self.start_follower()
        members, client = cluster.members.values(), cluster.client()
        begin_absence(cluster)

        submit = client.submit()
        for _ in range(2):
            target = cluster.wait_until(
                "a Forward", lambda: next((one for one in members if one.received(Forward)), None)
            )
            target.send(ForwardRefused(target.expect(Forward, items=submit.payloads).id))
        cluster.master.expect_none(Propose)

    @checks("ABS-25")
    def test_transaction_of_a_forward_session_is_applied_once(self) -> None:
        cluster = self.start_follower()
        master, client = cluster.master, cluster.client()

        def put(session: int, number: int, done: int = 0) -> int:
            label = Label(1, "kv", first=number, done=done, forward_session=f"{session:016x}.2.1")
            return master.replicate(master.flight(put_payload("key", b"value"), labels=(label,))).seq

        put(1, 2)
        put(2, 3, done=1)
        latest = put(2, 2)
        for session, number in ((1, 2), (2, 1), (2, 3)):
            put(session, number)

        self.assertEqual(client.get("key", linearizable=True), Value(b"value", latest))

    @checks("ABS-19")
    def test_forwarded_transactions_are_refused_or_each_reported(self) -> None:
        cluster = self.start_follower()
        master, sender = cluster.master, cluster[2]
        flight = sender.flight(put_payload("a", b"value"), put_payload("b", b"value"))

        sender.send(Forward(flight.id, Mode.BROADCAST, REQUEST_TIMEOUT_MS, flight.items, flight.labels))

        unreported = set(range(len(flight.items)))
        while unreported:
            response = sender.expect((ForwardRefused, ForwardCommitted, ForwardFailed), id=flight.id)
            if isinstance(response, ForwardRefused):
                master.expect_none(Propose)
                return
            if isinstance(response, ForwardFailed):
                places = set(response.places)
            else:
                assert isinstance(response, ForwardCommitted)
                places = set(range(response.place, response.place + len(response.results)))
                self.assertTrue(response.seq <= master.log.committed, f"entry {response.seq} is not committed")
                ordered = master.log.entries[response.seq - 1].flight
                self.assertEqual(ordered and ordered.items[response.index], flight.items[response.place])
            self.assertTrue(places and places <= unreported, f"unexpected report of the transactions {places}")
            unreported -= places


class RemainingVoterTests(ConformanceCase):
    @checks("ABS-24")
    def test_absence_is_confirmed_only_once_the_remaining_voter_has_responded(self) -> None:
        remaining, absent = self.start_master().followers
        remaining.auto.stored = remaining.auto.reads = False

        absent.announce(expected_ms=600_000)
        expect_commit(absent, expect_standing(remaining, absent.id, Standing.INACTIVE).seq)
        absent.expect_none(Confirmed)

        remaining.acknowledge()
        absent.expect(Confirmed)

    @checks("ABS-24")
    def test_no_vote_is_taken_while_the_remaining_voter_is_silent(self) -> None:
        cluster = self.start_master(config={**SHORT_TIMEOUT, **_FLOOR_OF_ONE})
        remaining, absent = cluster.followers
        absent.announce(expected_ms=600_000)
        absent.expect(Confirmed)
        remaining.silence()

        cluster.adapter.begin(expected_s=600, holdable=False)

        expect_standing(absent, remaining.id, Standing.FAILED)
        absent.expect_none(Order, standing__voter=False)

    @checks("ABS-26")
    def test_traits_of_an_announcement_are_recorded(self) -> None:
        observer, absent = self.start_master().followers
        traits = AbsenceTraits(keeps_votes=True)

        absent.announce(_LONG_MS, traits=traits)

        expect_standing(observer, absent.id, Standing.INACTIVE, voter=True, traits=traits)

    @checks("ABS-11")
    def test_no_vote_is_taken_without_a_floor(self) -> None:
        second, first = self.start_master().followers
        first.announce(_LONG_MS)
        first.expect(Confirmed)

        second.announce(_LONG_MS)

        second.expect(Unsafe)
        second.expect_none(Order, standing__voter=False)


class VoteReturnTests(ConformanceCase):
    def _end_overlap(self, longer: Member, shorter: Member) -> None:
        """Let two absences overlap, which takes the vote of ``longer``, and begin the return of ``shorter``."""
        for member in (longer, shorter):
            member.announce(_LONG_MS)
            member.expect(Confirmed)
        expect_standing(shorter, longer.id, Standing.INACTIVE, voter=False)
        shorter.resume()

    def _replies(self, member: Member) -> list[QuorumCheckReply]:
        return [QuorumCheckReply(check.epoch, check.nonce, member.disk_id) for check in member.received(QuorumCheck)]

    @checks("ABS-27")
    def test_vote_of_an_inactive_member_returns_when_the_overlap_ends(self) -> None:
        cluster = self.start_master(config=_FLOOR_OF_ONE)
        longer, shorter = cluster.followers
        self._end_overlap(longer, shorter)
        expect_standing(shorter, shorter.id, Standing.NORMAL, voter=True)

        cluster.wait_until("the vote to return", lambda: longer.id in shorter.log.table.voters)

        self.assertEqual(shorter.log.table.rows[longer.id].standing, Standing.INACTIVE)
        shorter.silence()
        cluster.client().put("key", b"value", Mode.BROADCAST)

    @checks("ABS-27", "ABS-28")
    def test_vote_that_enlarges_the_majority_returns_only_once_that_has_responded(self) -> None:
        cluster = self.start_master(size=4, config=_FLOOR_OF_ONE)
        remaining, longer, shorter = cluster.followers
        self._end_overlap(longer, shorter)
        remaining.auto.stored = remaining.auto.reads = False
        stale = self._replies(remaining)

        expect_commit(shorter, expect_standing(shorter, shorter.id, Standing.NORMAL).seq)
        remaining.send(*stale)
        cluster.run_for(QUIET_S)
        self.assertTrue(longer.id not in shorter.log.table.voters, "the vote returned before the majority responded")

        remaining.auto.stored = remaining.auto.reads = True
        remaining.send(*self._replies(remaining))
        cluster.wait_until("the vote to return", lambda: longer.id in shorter.log.table.voters)

"""Cases for ``voting.md``: two-phase and three-phase commit."""

from msgspec.structs import replace

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.member import Member
from txvbcast.conformance.steps import begin_absence, relink, switch_off
from txvbcast.wire import client_messages
from txvbcast.wire.client_messages import Failed, FailureKind, Value
from txvbcast.wire.kv import put_payload
from txvbcast.wire.levels import COMPARED_VOTES_LEVEL
from txvbcast.wire.messages import (
    AskAttempts,
    AskFlight,
    Attempts,
    Committed,
    Decide,
    Flight,
    Forward,
    ForwardRefused,
    HeartbeatReply,
    Instances,
    Label,
    Mode,
    Order,
    OtherAttempt,
    Propose,
    Refusal,
    Standing,
    Stored,
    Suspect,
    Vote,
    Withdraw,
    Writes,
)


def _rejection(flight: Flight, *indices: int) -> Vote:
    return Vote(flight.id, tuple(Refusal(index, "rejected by the case") for index in indices))


class ParticipantTests(ConformanceCase):
    @checks("VOTE-1", "VOTE-2")
    def test_node_votes_on_voted_flights_once_it_has_applied_what_the_coordinator_saw(self) -> None:
        cluster = self.start_follower()
        master, coordinator = cluster.master, cluster[2]
        master.auto.commits = False

        broadcast = coordinator.propose()
        for mode in (Mode.TWO_PHASE, Mode.THREE_PHASE):
            flight = coordinator.propose(mode=mode)
            coordinator.expect(Vote, flight=flight.id, refused=())
            coordinator.send(Propose(flight))
            coordinator.expect(Vote, flight=flight.id, refused=())

        order = master.order()
        master.wait_stored()
        ahead = coordinator.propose(mode=Mode.TWO_PHASE, seen=order.seq)
        coordinator.expect_none(Vote, flight=lambda flight: flight in (broadcast.id, ahead.id))
        master.commit()
        coordinator.expect(Vote, flight=ahead.id, refused=())

    @checks("VOTE-2", "VOTE-3", "VOTE-5")
    def test_inactive_node_applies_flights_without_voting_and_votes_on_the_rest_when_it_is_back(self) -> None:
        cluster = self.start_follower()
        master, coordinator = cluster.master, cluster[2]
        begin_absence(cluster)

        decided, fenced = coordinator.propose(mode=Mode.TWO_PHASE), coordinator.propose(mode=Mode.TWO_PHASE)
        coordinator.sync()
        master.expect(HeartbeatReply, applied=master.replicate(decided).seq)
        coordinator.expect_none(Vote)

        cluster.adapter.end()
        cluster.wait_normal()
        coordinator.expect_none(Vote, flight=fenced.id)  # the node's return has changed the cohort
        coordinator.expect(Vote, flight=coordinator.propose(mode=Mode.TWO_PHASE).id, refused=())
        coordinator.expect_none(Vote)

    @checks("VOTE-4", "VOTE-5")
    def test_transactions_without_a_resource_manager_or_a_label_are_rejected(self) -> None:
        cluster = self.start_follower()
        master = cluster.master

        payloads = (put_payload(key, b"value") for key in ("valid", "unknown", "unlabelled"))
        flight = master.propose(*payloads, mode=Mode.TWO_PHASE, labels=(Label(1, "kv"), Label(1, "missing")))
        vote = master.expect(Vote, flight=flight.id)
        self.assertEqual(sorted(refusal.index for refusal in vote.refused), [1, 2])

        order = master.replicate(flight, accepted=(0, 2))
        self.assertEqual(cluster.client().get("valid", linearizable=True), Value(b"value", order.seq))

    @checks("VOTE-21")
    def test_vote_confirms_the_accepted_transactions_that_need_an_instance(self) -> None:
        cluster = self.start_follower()
        master, marked = cluster.master, Label(1, "kv", default_vote=True, instances=Instances.HOME)

        payloads = (put_payload(key, b"value") for key in ("unmarked", "accepted", "rejected"))
        labels = Label(1, "kv"), marked, replace(marked, rm="missing")
        flight = master.propose(*payloads, mode=Mode.TWO_PHASE, labels=labels)
        master.expect(Vote, flight=flight.id, confirmed=(1,))

        order = master.replicate(flight, accepted=(0, 1))
        self.assertEqual(cluster.client().get("accepted", linearizable=True), Value(b"value", order.seq))

    @checks("VOTE-6", "VOTE-7")
    def test_withdrawn_or_fenced_flight_no_longer_blocks_its_key(self) -> None:
        cluster = self.start_follower(config={"response_timeout.normal": "100ms"})
        master, coordinator = cluster.master, cluster[2]

        def expect_accepted(origin: Member) -> Flight:
            flight = origin.propose(put_payload("key", b"value"), mode=Mode.TWO_PHASE)
            self.assertEqual(origin.expect(Vote, flight=flight.id).refused, ())
            return flight

        withdrawn = expect_accepted(coordinator)
        coordinator.expect(AskFlight, flight=withdrawn.id)
        coordinator.expect(AskFlight, flight=withdrawn.id)
        coordinator.send(Withdraw(withdrawn.id, master.log.last + 1), Propose(withdrawn))
        coordinator.expect(Vote, flight=withdrawn.id)

        coordinator.send(Withdraw(withdrawn.id, master.log.last))
        expect_accepted(coordinator)

        master.replicate(master.standing_entry(coordinator.id, Standing.FAILED))
        expect_accepted(master)

    @checks("VOTE-1", "VOTE-6")
    def test_withdraw_from_another_member_than_the_origin_is_ignored(self) -> None:
        cluster = self.start_follower()
        other, coordinator = cluster.master, cluster[2]
        flight = coordinator.propose(mode=Mode.TWO_PHASE)
        coordinator.expect(Vote, flight=flight.id)

        other.send(Withdraw(flight.id, 0))
        other.sync()

        coordinator.send(Propose(flight))
        coordinator.expect(Vote, flight=flight.id)


class CoordinatorTests(ConformanceCase):
    @checks("VOTE-8", "VOTE-11")
    def test_decision_waits_for_all_votes_and_lists_the_transactions_that_none_rejected(self) -> None:
        cluster = self.start_follower(config={"response_timeout.normal": "100ms"})
        master, other, client = cluster.master, cluster[2], cluster.client()
        switch_off(cluster, "votes")

        def submit(keys: str) -> Flight:
            payloads = client.submit(*(put_payload(key, b"value") for key in keys), mode=Mode.TWO_PHASE).payloads
            return master.expect(Propose, flight__items=payloads).flight

        flight = submit("abcd")
        master.send(_rejection(flight, 2))
        master.expect(Suspect, member=other.id, flight=flight.id)
        relink(other)
        other.expect(Propose, flight__id=flight.id)
        master.expect_none(Decide)
        other.send(_rejection(flight, 0))
        master.expect(Decide, flight=flight.id, accepted=(1, 3))

        earlier, flight = flight, submit("ef")
        master.send(Vote(flight.id), Vote(flight.id))
        other.send(_rejection(earlier, 0))
        master.expect_none(Decide, flight=flight.id)
        other.send(Vote(flight.id))
        master.expect(Decide, flight=flight.id, accepted=None)

        master.replicate(master.standing_entry(other.id, Standing.FAILED))
        cluster.wait_normal()
        flight = submit("gh")
        other.send(_rejection(flight, 0))
        other.sync()
        master.send(Vote(flight.id))
        master.expect(Decide, flight=flight.id, accepted=(1,))

    @checks("VOTE-22")
    def test_decision_omits_a_transaction_with_different_writes_on_one_basis(self) -> None:
        cluster = self.start_follower()
        if cluster.level < COMPARED_VOTES_LEVEL:
            self.skipTest(f"the node does not support feature level {COMPARED_VOTES_LEVEL}")
        master, other = cluster.master, cluster[2]
        switch_off(cluster, "votes")

        request = cluster.client().submit(*(put_payload(key, b"value") for key in "abcd"), mode=Mode.TWO_PHASE)
        flight = master.expect(Propose, flight__items=request.payloads).flight
        master.send(Vote(flight.id, writes=tuple(Writes(index, 7, 1) for index in range(4))))
        other.send(Vote(flight.id, writes=(Writes(0, 7, 1), Writes(1, 7, 2), Writes(2, 8, 2))))
        master.expect(Decide, flight=flight.id, accepted=(0, 2, 3))

    @checks("VOTE-9", "VOTE-12")
    def test_rejected_or_expired_flight_is_withdrawn_and_aborted(self) -> None:
        cluster = self.start_follower()
        master, other, client = cluster.master, cluster[2], cluster.client()
        other.auto.votes = False

        def expect_aborted(flight: Flight, batch: int) -> None:
            for member in (master, other):
                member.expect(Withdraw, flight=flight.id, seq=0)
            client.expect(Failed, batch=batch, kind=FailureKind.ABORTED)

        submit = client.submit(mode=Mode.TWO_PHASE)
        rejected = other.expect(Propose).flight
        other.send(AskFlight(rejected.id))
        other.expect_none(Withdraw)
        other.send(_rejection(rejected, 0))
        expect_aborted(rejected, submit.batch)

        submit = client.submit(mode=Mode.TWO_PHASE, timeout_ms=1500)
        expect_aborted(other.expect(Propose, flight__items=submit.payloads).flight, submit.batch)
        master.expect_none(Decide, quiet_s=0)

        other.send(AskFlight(rejected.id))
        other.expect(Withdraw, flight=rejected.id, seq=master.log.last)

    @checks("VOTE-10")
    def test_coordinator_stops_waiting_for_a_member_that_is_marked_failed(self) -> None:
        cluster = self.start_follower()
        master, failed, client = cluster.master, cluster[2], cluster.client()
        failed.silence()
        outstanding = client.submit(mode=Mode.TWO_PHASE)
        failed.expect(Propose)
        master.expect_none(Decide)

        master.replicate(master.standing_entry(failed.id, Standing.FAILED))

        client.expect(client_messages.Committed, batch=outstanding.batch)
        client.put("key", b"value", Mode.TWO_PHASE)

    @checks("VOTE-13")
    def test_only_a_3pc_result_waits_until_every_normal_member_has_the_entry(self) -> None:
        cluster = self.start_follower()
        master, client = cluster.master, cluster.client()
        master.auto.commits = False
        before = master.log.last
        three_phase = client.submit(mode=Mode.THREE_PHASE)
        master.expect(Stored, seq=before + 1)
        others = [client.submit(mode=mode) for mode in (Mode.TWO_PHASE, Mode.BROADCAST)]
        master.expect(Stored, seq=before + 3)

        master.send(Committed(master.epoch, committed=before + 3, everywhere=before))
        for submit in others:
            client.expect(client_messages.Committed, batch=submit.batch)
        client.expect_none(client_messages.Committed, batch=three_phase.batch)

        master.send(Committed(master.epoch, committed=before + 3, everywhere=before + 1))
        client.expect(client_messages.Committed, batch=three_phase.batch, seq=before + 1)


class CohortTests(ConformanceCase):
    @checks("VOTE-15")
    def test_only_the_log_excuses_a_member_and_the_flight_is_then_proposed_again(self) -> None:
        cluster = self.start_follower()
        master, absent, client = cluster.master, cluster[2], cluster.client()
        absent.auto.votes = False
        announcement = absent.announce()
        absent.sync()
        submit = client.submit(mode=Mode.TWO_PHASE)
        first = master.expect(Propose).flight
        master.expect_none(Decide)

        fence = master.replicate(master.standing_entry(absent.id, Standing.INACTIVE, change_id=announcement.change_id))

        second = master.expect(Propose, flight__seen=fence.seq).flight
        master.expect(Decide, flight=second.id)
        client.expect(client_messages.Committed, batch=submit.batch)
        master.expect_none(Decide, flight=first.id)

    @checks("VOTE-17", "REPL-15")
    def test_change_of_the_cohort_fences_the_voted_flights_of_other_members(self) -> None:
        cluster = self.start_follower()
        master, payload = cluster.master, put_payload("key", b"value")
        first = master.propose(payload, mode=Mode.TWO_PHASE)
        master.expect(Vote, flight=first.id, refused=())
        forward = Forward(master.flight().id, first.mode, 5000, first.items, first.labels, fenced=master.log.last + 1)
        master.send(forward)
        master.expect(ForwardRefused, id=forward.id)

        master.replicate(master.standing_entry(2, Standing.FAILED))
        second = master.propose(payload, mode=Mode.TWO_PHASE)
        master.expect(Vote, flight=second.id, refused=())
        order = master.replicate(second)
        master.replicate(first)

        self.assertEqual(cluster.client().get("key", linearizable=True), Value(b"value", order.seq))

    @checks("VOTE-16")
    def test_restarted_node_does_not_vote_before_the_log_has_its_incarnation(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        master.auto.standings = False
        cluster.restart()
        master.expect(HeartbeatReply, applied=master.replicate().seq)

        master.propose(mode=Mode.TWO_PHASE)
        master.sync()

        master.expect_none(Vote)


class ResubmissionTests(ConformanceCase):
    @checks("VOTE-18")
    def test_node_reports_held_and_fenced_attempts(self) -> None:
        cluster = self.start_follower()
        master, other = cluster.master, cluster[2]
        other.auto.votes = False
        labels = (Label(1, "kv", "order"),)
        other.expect(Vote, flight=other.propose(mode=Mode.TWO_PHASE, labels=labels).id)
        query = AskAttempts(master.flight().id, (Label(1, "kv", "unrelated"), *labels))
        master.send(query)
        master.expect(Attempts, flight=query.flight, others=(OtherAttempt(1, other.id, prepared=True),))

        fence = master.replicate(master.standing_entry(other.id, Standing.FAILED))
        master.expect(HeartbeatReply, applied=fence.seq)
        master.send(query)
        master.expect(Attempts, seq=fence.seq, others=(OtherAttempt(1, other.id, prepared=False),))

    @checks("VOTE-19")
    def test_request_is_aborted_only_on_current_reports_without_another_attempt(self) -> None:
        cluster = self.start_follower()
        master, other, client = cluster.master, cluster[2], cluster.client()
        switch_off(cluster, "votes")
        submit = client.submit(mode=Mode.TWO_PHASE, request_ids=("order",))
        flight = master.expect(Propose).flight
        master.send(replace(_rejection(flight, 0), attempts=master.attempts(flight.id)))
        other.expect(Withdraw, flight=flight.id)

        clear = other.attempts(flight.id)
        for report in (
            other.attempts(flight.id, OtherAttempt(0, other.id, prepared=False)),
            replace(clear, seq=master.log.last + 1),
            replace(clear, incarnation=other.incarnation + 1),
        ):
            other.send(report)
            other.expect(AskAttempts, flight=flight.id)
            client.expect_none(Failed)
        other.send(clear)
        for member in (master, other):  # the attempt may have moved, so their earlier reports no longer count
            query = member.expect(AskAttempts, flight=flight.id, round=lambda number: number > 0)
            member.send(member.attempts(flight.id))
            client.expect_none(Failed)
            member.send(replace(member.attempts(flight.id), round=query.round))
        client.expect(Failed, batch=submit.batch, kind=FailureKind.ABORTED)

        submit = client.submit(mode=Mode.TWO_PHASE, request_ids=("other",), timeout_ms=500)
        client.expect(Failed, batch=submit.batch, kind=FailureKind.OUTCOME_UNKNOWN)


class MasterTests(ConformanceCase):
    @checks("VOTE-8", "VOTE-14")
    def test_master_orders_a_voted_flight_only_once_it_is_decided(self) -> None:
        cluster = self.start_master()
        coordinator, slow = cluster.followers
        slow.auto.votes = False
        cluster.client().submit(mode=Mode.TWO_PHASE)
        own = slow.expect(Propose).flight
        first = coordinator.propose(put_payload("a", b"value"), put_payload("b", b"value"), mode=Mode.TWO_PHASE)
        second = coordinator.propose(mode=Mode.THREE_PHASE)
        coordinator.send(Decide(coordinator.flight(mode=Mode.TWO_PHASE).id))  # a flight that was never proposed
        coordinator.expect(Vote, flight=second.id)
        slow.expect_none(Order)

        coordinator.send(Decide(first.id, (1,)), Decide(second.id))
        slow.expect(Order, flight=first.id, accepted=(1,))
        slow.expect(Order, flight=second.id, accepted=None)
        coordinator.send(Propose(first), Decide(first.id, (1,)), Decide(second.id))
        slow.expect_none(Order)

        slow.send(Vote(own.id))
        slow.expect(Order, flight=own.id, accepted=None)

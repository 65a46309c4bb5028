"""``lead`` and its service, on virtual time."""

import contextlib

import attrs
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed
from twisted.logger import capturedLogs, formatEvent

from tests.client.leaders import TTL_S, LeadCase, Program, forever, slow_to_stop
from txvbcast.api.native.queries import SUBSCRIBERS_MAX
from txvbcast.client import ClientClosed, ClusterReplaced, LeaderService, Unreachable, steps
from txvbcast.client.absence_monitor import POLL_INTERVAL_S
from txvbcast.client.kv_results import KeyInfo
from txvbcast.client.lead_rules import QueuePosition
from txvbcast.client.lock_steps import LockClaim
from txvbcast.client.replacement import is_later_generation
from txvbcast.core.base.notice import Notice
from txvbcast.kv import reader
from txvbcast.node.absence.policy import STALL


class AbsenceTests(LeadCase):
    def test_holder_hands_over_and_returns_as_a_waiter(self):
        for node in 1, 3:
            self.begin()
            holder, standby = self.start(node), self.start(2)
            self.cluster.announce(node)
            self.cluster.advance(0.02)
            self.cluster.pause(node)
            self.assertEqual((self.working_after(0.1), len(self.queue())), ([standby], 1))
            self.cluster.advance(9)
            self.cluster.resume(node)
            self.assertEqual((self.working_after(1), len(self.queue())), ([standby], 2))
            self.assertEqual([lock.lost for lock in holder.locks + standby.locks], ["", ""])

    def test_waiter_leaves_in_every_absence_and_a_newcomer_stays_out(self):
        holder, _ = self.start(1), self.start(2)
        for contenders in 3, 4:
            self.cluster.announce(2)
            self.start(2)
            self.assertEqual(self.queue(), [holder.locks[0].key])
            self.cluster.resume(2)
            self.assertEqual((self.working_after(1), len(self.queue())), ([holder], contenders))

    def test_holder_keeps_the_lock_until_an_ordinary_waiter_arrives(self):
        holder = self.start(1)
        self.cluster.wait(holder.client.put("job/leader", "no waiter", lease=holder.locks[0].lease))
        self.cluster.announce(1)
        self.assertEqual((self.working_after(10), len(holder.locks)), ([holder], 1))
        lock = self.cluster.wait(self.operator.lock("job", wait=1).__aenter__())
        self.assertEqual(self.working_after(1), [])
        self.cluster.wait(lock.__aexit__())
        self.assertEqual(self.working_after(0.2), [holder])

    def test_one_program_keeps_leading_when_all_machines_have_announced(self):
        for node in 1, 2, 3:
            self.start(node)
        for node in 1, 2, 3:
            self.cluster.announce(node, force=True)
        (leader,) = self.working_after(3)
        calls = sum(len(program.locks) for program in self.programs)
        revision = self.cluster.wait(self.operator.txn()).revision
        leader.leading.cancel()
        self.assertEqual((len(self.working_after(10)), len(self.queue())), (1, 1))
        self.assertEqual(sum(len(program.locks) for program in self.programs), calls + 1)
        self.assertEqual(self.cluster.wait(self.operator.txn()).revision, revision + 2, "only one program may rejoin")
        self.failureResultOf(leader.leading, CancelledError)

    def test_lock_is_not_handed_to_a_waiter_that_was_paused_before_it_could_leave(self):
        self.begin(nodes=5)
        holder, waiter = self.start(2), self.start(3)
        waiter.client._process.clock.freeze()
        self.cluster.pause(3, announce=True)
        self.cluster.announce(2, force=True)
        self.assertEqual((self.working_after(2), len(holder.locks), len(self.queue())), ([holder], 1, 2))

    def test_lock_is_kept_if_the_pause_comes_first(self):
        holder, _ = self.start(3), self.start(2)
        process = holder.client._process
        process.clock.freeze()
        self.cluster.announce(3)
        self.cluster.advance(2 * TTL_S)
        self.cluster._absences.pop(3).end("done")
        self.cluster.advance(0.5)
        process.clock.thaw()  # it now receives the events of the finished absence
        process.flush()
        self.assertEqual((self.working_after(TTL_S), len(holder.locks)), ([holder], 1))

    def test_absence_counts_only_once_its_fault_is_over(self):
        holder, standby = self.start(3), self.start(2)
        notice = Notice("storage", {}, "database", False, expected_s=60, policy=STALL, fault="database")
        fault = self.cluster.simulation.node(3).driver.absences.hold(notice)
        self.assertEqual(self.working_after(POLL_INTERVAL_S + 1), [holder])
        self.assertEqual(self.cluster.wait(self.operator.status())["members"][2]["fault"], "database")
        self.cluster.announce(3, force=True)
        fault.end("done")
        self.assertEqual(self.working_after(POLL_INTERVAL_S + 1), [standby])

    def test_absence_is_noticed_although_its_events_are_lost(self):
        holder, standby = self.start(3), self.start(2)
        holder.client._subscribers.clear()
        self.cluster.announce(3)
        self.assertEqual(self.working_after(POLL_INTERVAL_S + 1), [standby])

    def test_absence_is_noticed_if_the_application_has_used_up_the_subscriptions(self):
        for _ in range(SUBSCRIBERS_MAX):
            self.operator.events()
        Program(self.operator, 3)
        self.cluster.advance(0.2)
        standby = self.start(2)
        self.cluster.announce(3)
        self.assertEqual(self.working_after(1), [standby])

    def test_calls_of_one_client_share_a_subscription_and_leave_nothing_behind(self):
        client = self.cluster.client(1)
        for _ in range(2):
            self.programs = [Program(client, 1, name=f"job/{k}") for k in range(SUBSCRIBERS_MAX + 1)]
            self.assertEqual((self.working_after(1), len(client._subscribers)), (self.programs, 1))
            for program in self.programs:
                program.leading.cancel()
                self.assertRaises(CancelledError, self.cluster.wait, program.leading)
            self.assertEqual((client._subscribers, client._queries, client._close_listeners), ({}, {}, []))


class WorkTests(LeadCase):
    def test_result_or_error_of_the_work_ends_the_call_and_releases_the_lock(self):
        self.assertEqual(self.successResultOf(self.start(1, lambda _: succeed(7)).leading), 7)
        self.failureResultOf(self.start(1, lambda _: 1 / 0).leading, ZeroDivisionError)
        self.assertEqual(self.queue(), [])

    def test_lock_is_renewed_until_slow_work_has_ended(self):
        _, standby = self.start(1, slow_to_stop), self.start(2, slow_to_stop)
        last = self.start(3)
        self.cluster.announce(1)
        self.assertEqual(self.working_after(2 * TTL_S - 1), self.programs[:1])
        self.assertEqual(self.working_after(2), [standby])
        self.cluster.resume(1)
        for _ in range(2):
            standby.leading.cancel()
            self.assertEqual(self.working_after(TTL_S - 0.5), [standby])
            self.assertNoResult(standby.leading)
        self.assertEqual(self.working_after(2), [last])
        self.failureResultOf(standby.leading, CancelledError)

    def test_work_that_ignored_a_handover_is_cancelled_again_at_a_loss(self):
        async def stubborn(program):
            with contextlib.suppress(CancelledError):
                await Deferred()
            await Deferred()

        holder, standby = self.start(1, stubborn), self.start(2)
        self.cluster.announce(1)
        self.assertEqual(self.working_after(2), [holder])
        self.cluster.expire(holder.locks[0].lease)
        self.assertEqual(self.working_after(0.2), [standby])

    def test_work_that_returns_or_fails_when_it_is_cancelled_is_called_again(self):
        program = self.start(1, lambda _: Deferred(lambda waiting: waiting.callback(None)))
        program.body = lambda _: Deferred(lambda waiting: waiting.errback(OSError("{request} aborted")))
        with capturedLogs() as events:
            for calls in 2, 3:
                self.cluster.expire(program.locks[-1].lease)
                self.assertEqual((self.working_after(0.2), len(program.locks)), ([program], calls))
        self.assertIn("OSError: {request} aborted", "".join(map(formatEvent, events)))

    def test_fenced_write_that_notices_the_loss_first_does_not_end_the_call(self):
        async def fenced_out(program):
            program.body, lock = forever, program.locks[0]
            await program.sleep(0.05)
            is_held = steps.when(lock.key, create_revision=lock.token)
            program.client.txn(then=[steps.delete(lock.key)])
            await program.client.txn([is_held], [steps.put("k", "")], check=True)

        program = self.start(1, fenced_out)
        self.assertEqual((self.working_after(0.2), len(program.locks)), ([program], 2))

    def test_work_can_cancel_its_own_call(self):
        program = self.start(1, lambda program: program.leading.cancel() or Deferred())
        self.failureResultOf(program.leading, CancelledError)

    def test_cancelling_or_closing_at_any_moment_leaves_no_timer(self):
        for step in range(50):
            name, closes = f"job{step}", step % 2
            program = Program(self.cluster.client(2), "node2", name=name)
            self.cluster.simulation.run(step * 0.001)
            program.client.close() if closes else program.leading.cancel()
            self.assertRaises(ClientClosed if closes else CancelledError, self.cluster.wait, program.leading)
            self.cluster.wait(program.client.close())
            self.assertEqual((program.is_working, program.client.clock.getDelayedCalls()), (False, []))
            self.assertTrue(closes or not self.cluster.wait(self.operator.items(f"{name}/")))
        self.assertTrue(program.locks)
        self.failureResultOf(program.client.lead("job", forever), ClientClosed)

    def test_invalid_arguments_are_rejected(self):
        lead = self.operator.lead
        self.assertRaises(TypeError, lead, "job", None)
        self.assertRaises(TypeError, lead, "job", forever, runs_on=True)
        self.assertRaises(ValueError, lead, "", forever)
        self.assertRaises(ValueError, lead, "job", forever, ttl=0)
        for unknown in "node4", "", 0:
            with self.assertRaisesRegex(ValueError, "is not a member; use one of node1, node2, node3"):
                self.cluster.wait(lead("job", forever, runs_on=unknown))


class FaultTests(LeadCase):
    def test_holder_keeps_working_through_a_failover(self):
        holder, _ = self.start(1), self.start(2)
        self.cluster.crash(1)
        self.assertEqual((self.working_after(2 * TTL_S), len(holder.locks)), ([holder], 1))

    def test_holder_that_is_cut_off_stops_before_the_standby_starts(self):
        _, standby = self.start(3), self.start(2)
        self.cluster.partition(3)
        self.assertEqual(max(len(self.working_after(0.1)) for _ in range(80)), 1)
        self.cluster.heal()
        self.assertEqual((self.working_after(3), len(self.queue())), ([standby], 2))

    def test_former_keys_do_not_delay_the_next_leader_after_an_outage(self):
        self.start(1), self.start(None)
        for node in 1, 2, 3:
            self.cluster.crash(node)
        self.programs.append(Program(self.operator, "node3"))
        self.assertEqual(self.working_after(60), [])
        self.cluster.recover()
        self.assertEqual((len(self.working_after(TTL_S / 2)), len(self.queue())), (1, 3))

    def test_call_can_be_cancelled_during_an_outage(self):
        program = self.start(1)
        self.cluster.partition(1)
        self.cluster.advance(TTL_S)
        program.leading.cancel()
        self.assertRaises(CancelledError, self.cluster.wait, program.leading)

    def test_holder_and_waiter_rejoin_after_their_keys_are_deleted(self):
        holder, _ = self.start(1), self.start(None)
        self.cluster.wait(self.operator.txn(then=[steps.delete_prefix("job/")]))
        self.assertEqual((len(self.working_after(0.2)), len(self.queue())), (1, 2))
        self.assertIn("was deleted", holder.locks[0].lost)


class OtherKeyTests(LeadCase):
    def test_data_and_other_names_block_nobody(self):
        self.patch(reader, "KEYS_MAX", 2)
        self.cluster.wait(self.operator.txn(then=[steps.put(f"job/{name}", "") for name in ("!", "!/a", "x", "y")]))
        self.cluster.wait(self.operator.lock("job/cart").acquire())
        self.cluster.announce(3)
        absent = self.start(3)
        self.assertEqual(self.working_after(1), [absent])
        standby = self.start(2)
        self.assertEqual(self.working_after(1), [standby])

    def test_changes_of_other_keys_cause_no_listing(self):
        holder, listed = self.start(None), []
        requests = holder.client._leaders._requests
        read_queue = requests.read_queue
        self.patch(requests, "read_queue", lambda name: listed.append(name) or read_queue(name))
        self.cluster.wait(self.operator.put("job/state", ""))
        self.cluster.wait(self.operator.lock("job/cart").acquire())
        self.assertEqual((self.working_after(1), listed), ([holder], []))

    def test_holder_whose_key_loses_its_lease_stops(self):
        holder, standby = self.start(1), self.start(2)
        self.cluster.wait(self.operator.put(holder.locks[0].key, ""))
        self.assertEqual(self.working_after(0.2), [standby])
        self.assertIn("without its lease", holder.locks[0].lost)


class LogTests(LeadCase):
    def setUp(self):
        super().setUp()
        self.events = self.enterContext(capturedLogs())

    def lines(self):
        lines = [(event["log_level"].name, formatEvent(event)) for event in self.events]
        return [f"{level}: {text}" for level, text in lines if "lock 'job'" in text]

    def test_handover_is_logged_at_level_info(self):
        holder, standby = self.start(1), self.start(2)
        self.cluster.announce(1)
        self.cluster.advance(1)
        self.assertCountEqual(
            self.lines(),
            [
                *(f"info: leading under lock 'job', with token {each.locks[0].token}" for each in (holder, standby)),
                "info: stepping down from lock 'job': member node1 has announced an absence",
                "info: releasing lock 'job': its work has ended",
                "info: standing aside while others contend for lock 'job': member node1 has announced an absence",
            ],
        )

    def test_waiter_is_told_whether_its_key_or_its_lease_has_gone(self):
        holder, _ = self.start(1), self.start(2)
        for remove, cause in (
            (lambda key: self.operator.delete(key), r"the key 'job/\w+' was deleted$"),
            (lambda key: self.cluster.expire(int(key[4:], 16)), r"'job': lease \d+ has expired or was revoked$"),
        ):
            remove(*set(self.queue()) - {holder.locks[0].key})
            self.cluster.advance(0.2)
            self.assertRegex(self.lines()[-1], cause)


class ReplacementTests(LeadCase):
    def set_generation(self, generation, nodes=(1, 2, 3)):
        """Restart nodes, and make their native ports name another generation."""
        for node in nodes:
            self.cluster.crash(node)
            self.cluster.restart(node)
            port = self.cluster._ports.connections[node]
            port.facts = attrs.evolve(port.facts, cluster_id=f"{port.facts.cluster_id.partition('/')[0]}/{generation}")

    def test_call_ends_after_its_work_once_only_a_later_generation_responds(self):
        holder, waiter, pinned = self.start(1, slow_to_stop), self.start(None), self.cluster.client()
        pinned._session.restart("child")  # which then names its cluster, and is refused by the nodes
        self.set_generation(7)
        pinned._run_effects(pinned._session.start(pinned._now_s()))
        newcomer = Program(pinned, "node2")
        self.assertEqual(self.working_after(TTL_S - 0.5), [holder])
        for program in holder, waiter, newcomer:
            self.assertNoResult(program.leading)
        for program in newcomer, waiter, holder:
            with self.assertRaisesRegex(ClusterReplaced, r"a restore or a forced quorum has replaced .* with '.*/7'"):
                self.cluster.wait(program.leading)
            self.assertFalse(program.is_working)

    def test_later_generation_is_ignored_while_the_own_one_responds(self):
        holder = self.start(2)
        self.set_generation(7, nodes=[3])
        self.cluster.crash(1)
        self.assertEqual((self.working_after(3 * TTL_S), len(holder.locks)), ([holder], 1))
        self.cluster.crash(3), self.cluster.advance(2), self.cluster.crash(2)
        self.cluster.advance(3 * TTL_S)
        self.assertNoResult(holder.leading)

    def test_only_a_higher_generation_of_the_same_cluster_is_later(self):
        for theirs, is_later in ("c/10", True), ("c/9", False), ("c/8", False), ("c", False), ("d/10", False):
            self.assertEqual(is_later_generation(theirs, "c/9"), is_later, theirs)

    def test_holder_is_displaced_by_a_former_holders_key_that_a_restore_brings_back(self):
        position = QueuePosition(LockClaim("kv", "job", 2, TTL_S, ""))
        former, own = (KeyInfo(f"job/{k}", b"", k, k, k, 1, k) for k in (1, 2))
        for queue, is_displaced in ([former, own], False), ([own], False), ([former, own], True):
            self.assertEqual((position.update(queue), position.is_displaced), (True, is_displaced))

    def test_service_connects_again(self):
        clients, errors, locks = [self.cluster.client()], [], []
        clock = clients[0].clock

        def work(client, lock):
            locks.append(lock)
            return Deferred()

        service = LeaderService(
            lambda: succeed(clients.pop()), "job", work, TTL_S, on_halt=errors.append, reactor=clock
        )
        service.startService()
        self.cluster.advance(1)
        self.set_generation(7)
        clients.append(self.cluster.client())
        self.cluster.advance(3 * TTL_S)
        self.assertEqual(([bool(lock.lost) for lock in locks], clients, errors), ([True, False], [], []))
        self.cluster.wait(service.stopService())


class LossTests(LeadCase):
    def test_holder_is_told_by_its_next_renewal(self):
        for lose, reason in (
            (lambda lock: self.cluster.expire(lock.lease), "has expired"),
            (lambda lock: self.operator.delete(lock.key), "was deleted"),
            (lambda lock: self.operator.delete(lock.key).addCallback(lambda _: self.operator.put(lock.key, "")), "key"),
            (lambda lock: lock._client.close(), "closed"),
        ):
            lock = self.cluster.wait(self.cluster.client().lock(reason, TTL_S).__aenter__())
            lost, cancelled = lock.when_lost(), lock.when_lost()
            cancelled.cancel()
            self.failureResultOf(cancelled, CancelledError)
            lose(lock)
            self.cluster.advance(TTL_S / 3 + 0.1)
            for each in lost, lock.when_lost(), lock.lease.when_lost():
                self.assertIn(reason, self.successResultOf(each))

    def test_checks_add_no_log_entry_and_a_release_is_no_loss(self):
        lock = self.operator.lock("job", TTL_S)
        self.assertRaisesRegex(RuntimeError, "acquire it first", lock.when_lost)
        lost = self.cluster.wait(lock.__aenter__()).when_lost()
        seq = self.cluster.wait(self.operator.txn(then=[steps.put("leader", "me", lock.lease)])).seq
        self.cluster.advance(TTL_S)
        read = self.cluster.wait(self.operator.txn([steps.when("leader", lease=lock.lease)]))
        self.assertEqual((read.succeeded, read.seq), (True, seq))
        self.cluster.wait(lock.__aexit__())
        self.cluster.advance(TTL_S)
        self.assertNoResult(lost)
        self.assertIsNone(self.cluster.wait(self.operator.get("leader")))

    def test_block_can_end_at_the_loss_of_its_lease(self):
        async def hold():
            async with lease:
                return await lease.when_lost()

        lease = self.cluster.wait(self.operator.lease(TTL_S))
        holding = ensureDeferred(hold())
        self.cluster.expire(lease.id)
        self.assertIn("has expired", self.cluster.wait(holding))


class ServiceTests(LeadCase):
    def serve(self, work, failures=0):
        self.client, self.errors = self.cluster.client(1), []
        attempts = iter(range(failures, -1, -1))

        def connect():
            return fail(Unreachable("not yet")) if next(attempts) else succeed(self.client)

        service = LeaderService(connect, "job", work, on_halt=self.errors.append, reactor=self.client.clock)
        service.startService()
        self.cluster.advance(5)
        return service

    def test_service_waits_for_the_cluster_and_releases_the_lock_when_it_stops(self):
        service = self.serve(lambda client, lock: Deferred(), failures=2)
        self.assertEqual(len(self.queue()), 1)
        first = service.stopService()
        self.cluster.wait(service.stopService())
        self.successResultOf(first)
        self.assertEqual((self.queue(), self.errors, self.client.clock.getDelayedCalls()), ([], [], []))

    def test_service_stops_while_it_cannot_connect(self):
        self.successResultOf(self.serve(lambda client, lock: Deferred(), failures=9).stopService())

    def test_error_of_the_work_is_logged_and_reported(self):
        service = self.serve(lambda client, lock: 1 / 0)
        (logged,) = self.flushLoggedErrors(ZeroDivisionError)
        self.assertEqual((self.errors, self.queue()), ([logged.value], []))
        self.successResultOf(service.stopService())

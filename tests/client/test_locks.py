"""Who gets a lock, and what ``acquire``, ``release`` and ``holder`` return, on virtual time."""

import math
import pickle

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.client import LockNotFree, aio, blocking, lock_recipes, recipes, steps
from txvbcast.client.keepalive import check_ttl
from txvbcast.client.lock_steps import LockCheckStep, LockClaim, LockQueue, LockQueueStep
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown
from txvbcast.kv import reader
from txvbcast.testing import KeyValueCluster
from txvbcast.wire.client_messages import ReadSpans, SpanRead, Spans
from txvbcast.wire.kv_operations import RevokeLease, encode_command

TTL_S = 60
LISTING = LockQueueStep("kv", "job", 5.0)


class LockCase(SynchronousTestCase):
    def setUp(self):
        self.cluster = KeyValueCluster()
        self.client, self.wait = self.cluster.client(1), self.cluster.wait

    def lock(self, name="job", client=None, **options):
        return (client or self.client).lock(name, TTL_S, **options)

    def held(self, name="job", client=None):
        lock = self.lock(name, client)
        self.assertIs(self.wait(lock.acquire(blocking=False)), True)
        return lock

    def waiter(self):
        """Return a lock, and its acquisition, which is waiting in the queue."""
        lock = self.lock()
        acquiring = lock.acquire()
        self.cluster.advance(0.2)
        self.assertNoResult(acquiring)
        return lock, acquiring

    def keys(self):
        return [item.key for item in self.wait(self.client.items("job/"))]

    def put_all(self, keys, value="", lease=0):
        for key in keys:
            self.wait(self.client.txn(then=[steps.put(key, value, lease)]))

    def intercept(self, on_step, client=None):
        """Call ``on_step`` with each step of the client's recipes. A result other than None replaces the step's."""
        client = client or self.client
        execute = client._execute
        self.patch(client, "_execute", lambda step: execute(step) if (result := on_step(step)) is None else result)


class QueueTests(LockCase):
    def test_waiter_that_joins_in_the_entry_of_the_release_gets_the_lock_at_once(self):
        holder, execute, seqs = self.held(), self.client._execute, []

        def note(committed):
            seqs.append(committed.seq)
            return committed

        def release_with_the_join(step):
            if isinstance(step, recipes.SubmitStep) and b"job/" in step.payload:
                joining = execute(step).addCallback(note)
                self.client.submit("kv", encode_command(RevokeLease(holder.lease.id))).addCallback(note)
                return joining
            return None

        self.intercept(release_with_the_join)
        acquiring = ensureDeferred(self.lock().acquire())
        self.cluster.advance(0.5)
        self.assertEqual((seqs[0], self.successResultOf(acquiring)), (seqs[1], True))

    def test_data_and_other_names_are_no_contenders(self):
        self.put_all(["job/", "job/1f", "job/state", "job/7/state"])
        self.held("job/cart"), self.held("job/")
        lock = self.held()
        self.assertEqual(self.wait(self.lock().holder()).key, lock.key)
        self.assertIs(self.wait(self.lock().acquire(timeout=1)), False)
        self.held("job/other")

    def test_any_leased_key_directly_under_the_name_is_a_contender(self):
        lease = self.wait(self.client.lease(TTL_S))
        self.put_all(["job/\udcff"], lease=lease)
        _, acquiring = self.waiter()
        self.wait(lease.revoke())
        self.cluster.advance(0.2)
        self.assertIs(self.successResultOf(acquiring), True)

    def check_refusal_has_no_effect(self):
        holder = self.held()
        revision = self.wait(self.client.txn()).revision
        with self.assertRaises(LockNotFree) as caught:
            self.wait(self.lock(wait=0).__aenter__())
        self.assertEqual(self.wait(self.client.txn()).revision, revision)
        copy = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((type(copy), copy.holder), (LockNotFree, self.wait(holder.holder()).value.decode()))
        self.assertIs(self.wait(holder.release()), True)
        attempts = [ensureDeferred(self.lock().acquire(blocking=False)) for _ in range(8)]
        self.assertEqual(sum(map(self.wait, attempts)), 1)
        self.assertEqual(self.wait(self.client.txn()).revision, revision + 2, "only the winner may write a key")

    def test_attempt_that_cannot_wait_stays_out_of_the_queue(self):
        self.check_refusal_has_no_effect()

    def test_attempt_that_cannot_wait_stays_out_beside_data_and_other_names(self):
        self.put_all(["job/state"])
        self.held("job/cart")
        self.check_refusal_has_no_effect()

    def test_attempt_that_cannot_wait_stays_out_beside_several_pages_of_keys(self):
        self.patch(reader, "KEYS_MAX", 3)
        self.put_all([f"job/{folder}{number}" for folder in ("!", "!/", "z") for number in range(7)])
        self.held("job/cart")
        self.check_refusal_has_no_effect()

    def test_attempt_joins_in_the_ordinary_way_if_other_names_keep_arriving(self):
        for is_atomic, joins in (True, 3), (False, lock_recipes.CONDITIONAL_JOINS_MAX + 1):
            conditions = []

            def join(step, is_atomic=is_atomic, conditions=conditions):
                conditions.append(step.only_if)
                return LockQueue("job", (), 1, 1, step.only_if is None, is_atomic)

            queue = recipes.run(lock_recipes.join_queue(LockClaim("kv", "job", 7, TTL_S, ""), 5.0, True), join)
            self.assertEqual((queue.has_joined, len(conditions)), (True, joins))

    def test_holder_beyond_the_first_page_is_found(self):
        """The pages end at large values, and the waiter's own key is on the first one."""
        self.patch(reader, "VALUES_BYTES_MAX", 1000)
        lease = self.wait(self.client.lease(TTL_S))
        self.put_all(["job/x", "job/y/1", "job/y/2", "job/y/3"], "v" * 1000)
        self.put_all(["job/y0"], lease=lease)
        lock, acquiring = self.waiter()
        self.assertEqual(self.wait(lock.holder()).key, "job/y0")
        self.wait(lease.revoke())
        self.cluster.advance(0.2)
        self.assertIs(self.successResultOf(acquiring), True)

    def test_pages_show_one_state_and_start_over_if_it_is_dropped(self):
        self.patch(reader, "KEYS_MAX", 2)
        other, lease = self.cluster.client(2), self.wait(self.client.lease(TTL_S))
        for is_dropped, expected in (False, "job/z"), (True, "job/a"):
            self.wait(self.client.txn(then=[steps.delete_prefix("job/")]))
            self.put_all(["job/m", "job/n"])
            self.put_all(["job/z"], lease=lease)
            flow = lock_recipes.lock_queue(LISTING)

            def execute(step, is_dropped=is_dropped):
                if step.message.transaction is None and "job/z" in self.keys():
                    self.wait(other.txn(then=[steps.put("job/a", "", lease), steps.delete("job/z")]))
                    if is_dropped:
                        return Spans(1, 1, (SpanRead(forgotten=True),))
                return self.wait(other._execute(step))

            self.assertEqual([each.key for each in recipes.run(flow, execute).contenders], [expected])

    def test_listing_that_never_completes_grants_no_lock(self):
        async def forgotten():
            return Spans(1, 1, (SpanRead(forgotten=True),))

        def forget_later_pages(step):
            message = getattr(step, "message", None)
            if isinstance(message, ReadSpans) and message.spans[0].key != b"job/":
                return forgotten()
            return None

        self.patch(reader, "KEYS_MAX", 2)
        self.put_all(["job/x", "job/y"])
        self.intercept(forget_later_pages)
        with self.assertRaisesRegex(Aborted, "cannot list the queue of lock 'job'"):
            self.wait(self.lock().acquire())
        self.assertEqual(self.wait(self.cluster.client().items("job/")).pop(0).key, "job/x")

    def test_key_that_loses_its_lease_passes_the_lock_on(self):
        holder, (_, second), (_, third) = self.held(), self.waiter(), self.waiter()
        (_, middle, _) = self.wait(self.client._run(lock_recipes.lock_queue(LISTING))).contenders
        self.put_all([middle.key, holder.key])
        self.cluster.advance(0.2)
        self.assertIs(self.successResultOf(third), True)
        self.assertIn("was written without its lease", self.failureResultOf(second, Aborted).value.reason)
        self.cluster.advance(TTL_S / 3)
        self.assertEqual(holder.lost, f"the key {holder.key!r} was written without its lease")

    def test_holder_query_writes_nothing(self):
        self.assertIsNone(self.wait(self.lock().holder()))
        lock, _ = self.held(), self.waiter()
        seq = self.wait(self.client.txn()).seq
        key = self.wait(self.lock(client=self.cluster.client(2)).holder())
        self.assertEqual((key.key, key.create_revision, key.lease), (lock.key, lock.token, lock.lease.id))
        self.assertEqual(self.wait(self.client.txn()).seq, seq)


class AcquireTests(LockCase):
    def test_lock_is_renewed_until_its_release_and_can_be_acquired_again(self):
        lock, tokens = self.client.lock("job", 3.0), []
        for _ in range(2):
            self.assertIs(self.wait(lock.release()), False)
            self.assertIs(self.wait(lock.acquire()), True)
            self.assertRaises(RuntimeError, self.wait, lock.acquire())
            self.cluster.advance(10)
            tokens.append(lock.token)
            self.assertEqual((self.wait(lock.release()), lock.lost, self.keys()), (True, "", []))
        self.assertLess(*tokens)

    def test_timeout_replaces_the_locks_wait_and_leaves_no_key(self):
        holder, lock = self.held(), self.lock(wait=1)
        for arguments, wait_s in ({}, 1), ({"timeout": 3}, 3):
            acquiring = ensureDeferred(lock.acquire(**arguments))
            self.cluster.advance(wait_s - 0.1)
            self.assertNoResult(acquiring)
            self.cluster.advance(0.5)
            self.assertEqual((self.successResultOf(acquiring), self.keys()), (False, [holder.key]))

    def test_cancelled_waiter_leaves_the_queue(self):
        holder, (lock, acquiring) = self.held(), self.waiter()
        self.assertIs(self.wait(lock.release()), False)
        acquiring.cancel()
        self.assertRaises(CancelledError, self.wait, acquiring)
        self.assertEqual((self.keys(), self.wait(lock.acquire(False))), ([holder.key], False))

    def test_calls_return_deferreds_that_run_without_being_awaited(self):
        lock, calls = self.lock(), []
        for method in lock.acquire, lock.holder, lock.release, lock.holder:
            calls.append(method())
            self.assertIsInstance(calls[-1], Deferred)
            self.cluster.advance(0.2)
        acquired, holder, released, nobody = map(self.successResultOf, calls)
        self.assertEqual((acquired, holder.key, released, nobody), (True, lock.key, True, None))

    def test_release_that_is_not_awaited_follows_an_earlier_write(self):
        lock = self.held()
        fenced = self.client.txn([steps.when(lock.key, lease=lock.lease)], [steps.put("k", "")])
        releasing = lock.release()
        self.cluster.advance(0.2)
        self.assertEqual((self.successResultOf(fenced).succeeded, self.successResultOf(releasing)), (True, True))

    def test_every_client_module_has_the_error(self):
        self.assertEqual({aio.LockNotFree, blocking.LockNotFree}, {LockNotFree})

    def test_invalid_arguments_are_rejected(self):
        lock = self.lock()
        self.assertRaises(TypeError, self.wait, lock.acquire(5))
        self.assertRaises(TypeError, self.wait, lock.acquire(timeout="5"))
        self.assertRaises(ValueError, self.wait, lock.acquire(timeout=math.nan))
        self.assertRaises(ValueError, self.wait, lock.acquire(False, 5))

    def test_ttl_may_be_a_float_without_a_fraction(self):
        self.assertEqual(repr(self.wait(self.client.lease(2.0)).ttl), "2")
        for ttl in 2.5, 0.0, 1e300, math.nan, math.inf:
            self.assertRaisesRegex(ValueError, "^ttl must be", check_ttl, ttl)
        for ttl in True, "2", None:
            self.assertRaisesRegex(TypeError, "^ttl must be", check_ttl, ttl)


class ReleaseTests(LockCase):
    def fail_steps(self, is_chosen, error):
        async def fail():
            raise error

        self.intercept(lambda step: fail() if is_chosen(step) else None)

    def test_loss_that_no_renewal_has_noticed_is_reported(self):
        for lose, reason in (
            (lambda lock: self.cluster.expire(lock.lease), "has expired"),
            (lambda lock: self.wait(self.client.delete(lock.key)), "was deleted"),
            (lambda lock: self.put_all([lock.key]), "without its lease"),
        ):
            lock = self.held()
            self.put_all(["attached"], lease=lock.lease)
            lost = lock.when_lost()
            lose(lock)
            self.assertEqual((lock.lost, self.wait(lock.release())), ("", False))
            self.assertIn(reason, self.successResultOf(lost))
            self.assertIsNone(self.wait(self.client.get("attached")))

    def test_release_without_a_quorum_fails_and_the_lock_expires(self):
        lock = self.held()
        self.cluster.partition(1)
        self.assertRaises((NoQuorum, OutcomeUnknown), self.wait, lock.release())
        self.cluster.heal()
        self.cluster.advance(TTL_S + 5)
        self.assertIs(self.wait(lock.acquire(False)), True)

    def test_known_loss_needs_no_quorum(self):
        lock = self.held()
        self.cluster.partition(1)
        self.cluster.advance(TTL_S)
        self.assertIs(self.wait(lock.release()), False)

    def test_failed_check_releases_the_lock_and_claims_nothing(self):
        lock, expired = self.held(), self.held("other")
        self.cluster.expire(expired.lease)
        self.fail_steps(lambda step: isinstance(step, LockCheckStep), NoQuorum("cut off"))
        with self.assertRaisesRegex(OutcomeUnknown, "was released, but it is unknown whether") as caught:
            self.wait(lock.release())
        self.assertTrue(self.wait(self.client.settle(caught.exception.request_id)))
        self.assertEqual((self.keys(), self.wait(expired.release())), ([], False))

    def test_unknown_revocation_is_not_reported_as_a_release(self):
        lock = self.held()
        self.fail_steps(lambda step: isinstance(step, recipes.SubmitStep), OutcomeUnknown("silence"))
        self.assertRaises(OutcomeUnknown, self.wait, lock.release())

    def test_cancelled_release_still_revokes(self):
        lock = self.held()
        releasing = ensureDeferred(lock.release())
        releasing.cancel()
        self.assertRaises(CancelledError, self.wait, releasing)
        self.assertIs(self.wait(lock.acquire(False)), True)

    def test_only_one_of_two_releases_counts(self):
        lock = self.held()
        first, second = ensureDeferred(lock.release()), ensureDeferred(lock.release())
        self.assertRaises(RuntimeError, self.wait, lock.acquire())
        self.assertEqual((self.wait(first), self.wait(second)), (True, False))

    def test_object_is_in_use_until_its_exit_has_finished(self):
        async def hold(leave):
            async with lock:
                await leave

        lock, leave = self.lock(), Deferred()
        holding = ensureDeferred(hold(leave))
        self.cluster.advance(0.2)
        leave.callback(None)
        self.failureResultOf(ensureDeferred(lock.acquire()), RuntimeError)
        self.wait(holding)
        self.assertIs(self.wait(lock.acquire(False)), True)

    def test_release_inside_a_block_is_the_only_revocation(self):
        async def hold():
            async with self.lock() as lock:
                self.assertIs(await lock.release(), True)
                with self.assertRaises(RuntimeError):
                    await lock.acquire()
                return await self.client.txn()

        self.assertEqual(self.wait(hold()).seq, self.wait(self.client.txn()).seq)

    def test_leaders_work_cannot_release_its_lock(self):
        async def work(lock):
            with self.assertRaisesRegex(RuntimeError, "return from the work"):
                await lock.release()
            return (await lock.holder()).key == lock.key

        self.assertTrue(self.wait(self.client.lead("job", work, 6.0)))

"""Tests of the renewal schedule and of the recipes that renew a lease and acquire a lock, in simulated time."""

from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.client import lock_recipes, lock_steps, recipes
from txvbcast.client.keepalive import LeaseKeepAlive
from txvbcast.client.kv_results import KeyInfo
from txvbcast.errors import Aborted, Forbidden, NoQuorum, Overloaded
from txvbcast.wire.client_messages import LeaseLeft


class RenewalTests(SynchronousTestCase):
    def begin(self, ttl_s: float = 20.0) -> None:
        self.now_s = 0.0
        self.attempts = 0
        self.schedule = LeaseKeepAlive(ttl_s, self.now_s)

    def attempt(self, node: Callable[[recipes.QueryStep], object], paused_s: float = 0.0) -> None:
        self.now_s += self.schedule.pause_s(self.now_s) + paused_s
        self.attempts += 1
        self.assertLess(self.attempts, 10_000)
        recipes.run(lock_recipes.renew("kv", 7, self.schedule, lambda: self.now_s), node)

    def until_lost(self, node: Callable[[recipes.QueryStep], object], late_s: float = 0.0) -> None:
        while not self.schedule.lost:
            self.attempt(node, late_s)

    def silent(self, step: recipes.QueryStep) -> None:
        self.now_s += step.timeout_s
        raise NoQuorum("silence")

    def refusing(self, step: recipes.QueryStep) -> None:
        raise NoQuorum("cut off")

    def renewing(self, step: recipes.QueryStep) -> LeaseLeft:
        return LeaseLeft(1, 20, 20_000)

    def test_running_holder_gives_up_before_the_lease_can_expire(self) -> None:
        for ttl_s in (1.0, 3.0, 20.0, 3600.0):
            for node in (self.silent, self.refusing):
                for late_s in (0.0, 0.04 * ttl_s):
                    self.begin(ttl_s)
                    self.until_lost(node, late_s)
                    self.assertTrue(0.79 * ttl_s < self.now_s < 0.9 * ttl_s, (ttl_s, self.now_s))
                    self.assertAlmostEqual(self.now_s + self.schedule.stop_within_s(self.now_s), 0.95 * ttl_s)

    def test_paused_holder_keeps_its_lease_if_the_next_renewal_succeeds(self) -> None:
        self.begin()
        for _ in range(2):
            self.attempt(self.renewing, paused_s=100.0)
        self.assertEqual(self.schedule.lost, "")

    def test_holder_paused_during_a_renewal_gets_another_try(self) -> None:
        for answer in (self.refusing, self.renewing):

            def pausing(step: recipes.QueryStep, answer: Callable[..., object] = answer) -> object:
                self.now_s += 100.0
                return answer(step)

            self.begin()
            self.attempt(pausing)
            self.attempt(self.renewing)
            self.assertEqual(self.schedule.lost, "")

    def test_paused_holder_gives_up_after_a_third_of_the_ttl(self) -> None:
        self.begin(30.0)
        self.attempt(self.silent, paused_s=90.0)
        self.until_lost(self.silent)
        self.assertEqual((self.now_s, self.schedule.stop_within_s(self.now_s)), (110.0, None))

    def test_repeated_pauses_do_not_postpone_the_loss(self) -> None:
        self.begin()
        self.until_lost(self.refusing, late_s=100.0)
        self.assertEqual(self.attempts, 2)


class KeyCheckTests(SynchronousTestCase):
    HELD = lock_steps.HeldLock(lock_steps.LockClaim("kv", "job", 7, 6, "me"), 5)

    def setUp(self) -> None:
        self.now_s = 0.0
        self.schedule = LeaseKeepAlive(6, self.now_s)

    def renew(self, takes_s: float = 0.0) -> recipes.Flow[None]:
        """Renew the lease when that is due, and return the recipe, which is then waiting for its read."""
        self.now_s += self.schedule.pause_s(self.now_s)
        flow = lock_recipes.renew("kv", 7, self.schedule, lambda: self.now_s, self.HELD)
        next(flow)
        self.now_s += takes_s
        self.read = flow.send(LeaseLeft(1, 6, 6000))
        return flow

    def test_missing_key_is_a_loss_that_leaves_no_time(self) -> None:
        self.assertRaises(StopIteration, self.renew().send, None)
        self.assertIn("'job/7' was deleted", self.schedule.lost)
        self.assertIsNone(self.schedule.stop_within_s(self.now_s))

    def test_read_that_fails_at_its_timeout_is_no_loss_and_delays_no_renewal(self) -> None:
        for number, error in enumerate((NoQuorum, Aborted, Forbidden, Overloaded), 2):
            flow = self.renew(takes_s=0.5)
            self.now_s += self.read.timeout_s
            self.assertRaises(StopIteration, flow.throw, error("no"))
            self.assertEqual((self.schedule.lost, self.now_s), ("", 2.0 * number))

    def test_read_that_sees_the_holders_own_release_is_no_loss(self) -> None:
        flow = self.renew()
        self.schedule.is_released = True
        self.assertRaises(StopIteration, flow.send, None)
        self.assertEqual(self.schedule.lost, "")


class AcquireTests(SynchronousTestCase):
    CLAIM = lock_steps.LockClaim("kv", "job", 7, 20, "me")
    MINE = KeyInfo("job/7", b"me", 5, 5, 5, 1, 7)
    AHEAD = KeyInfo("job/6", b"other", 4, 4, 4, 1, 6)

    def test_waiter_keeps_its_place_while_there_is_no_quorum(self) -> None:
        flow = lock_recipes.acquire(self.CLAIM, 5.0, lambda: None, lambda: "")
        next(flow)
        flow.send(lock_steps.LockQueue("job", (self.AHEAD, self.MINE), 5, 5, True))
        flow.throw(NoQuorum("cut off"))
        self.assertIsInstance(flow.throw(NoQuorum("cut off")), recipes.SleepStep)
        token = recipes.run(flow, lambda step: lock_steps.LockQueue("job", (self.MINE,), 10, 9))
        self.assertEqual(token, 5)

    def test_lock_is_not_acquired_with_a_lease_that_was_given_up(self) -> None:
        flow = lock_recipes.acquire(self.CLAIM, 5.0, lambda: None, lambda: "no renewal")
        with self.assertRaisesRegex(Aborted, "cannot acquire lock 'job': no renewal"):
            recipes.run(flow, lambda step: lock_steps.LockQueue("job", (self.MINE,), 5, 5, True))

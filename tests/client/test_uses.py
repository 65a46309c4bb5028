"""A lease or a lock belongs to one block in one process."""

import os
import sys

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT, child_timeouts
from tests.client.test_single_node import SingleNodeCase
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.client import blocking_kv
from txvbcast.client.blocking_links import BlockingLinks
from txvbcast.testing import KeyValueCluster


class SecondEntryTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = KeyValueCluster()
        self.client = self.cluster.client()

    def assert_refused(self, entered, advice):
        failure = self.failureResultOf(Deferred.fromCoroutine(entered.__aenter__()), RuntimeError)
        self.assertIn(advice, str(failure.value))

    def test_lock_is_refused_while_it_is_acquired_or_held_and_works_again_afterwards(self):
        lock, tokens = self.client.lock("job"), []
        for _ in range(2):
            entering = Deferred.fromCoroutine(lock.__aenter__())
            self.assert_refused(lock, "call client.lock() for each block")
            tokens.append(self.cluster.wait(entering).token)
            self.assert_refused(lock, "call client.lock() for each block")
            self.assert_refused(lock.lease, "call client.lease() for each block")
            self.assertIsNotNone(self.cluster.wait(self.client.get(lock.key)))
            self.cluster.wait(lock.__aexit__())
            self.assertEqual(self.cluster.wait(self.client.items("job/")), [])
        self.assertLess(*tokens)

    def test_refused_entry_leaves_a_lease_renewed(self):
        lease = self.cluster.wait(self.cluster.wait(self.client.lease(3)).__aenter__())
        self.assert_refused(lease, "call client.lease() for each block")
        self.cluster.advance(10)
        self.cluster.wait(lease.keep_alive())

    def test_lock_stays_held_if_its_exit_method_is_dropped_outside_a_with_statement(self):
        """``ExitStack.pop_all`` does that on Python 3.15."""
        lock = self.client.lock("job", ttl=3)
        method = lock.__aexit__
        self.cluster.wait(lock.__aenter__())
        del method
        self.cluster.advance(10)
        self.assertIsNotNone(self.cluster.wait(self.client.get(lock.key)))

    def test_leader_cannot_enter_its_own_lock(self):
        async def work(lock):
            self.assert_refused(lock, "call client.lock() for each block")
            return lock.lost

        self.assertEqual(self.cluster.wait(self.client.lead("job", work)), "")


class DescriptorTests(SynchronousTestCase):
    def test_disowned_descriptors_are_never_touched_again(self):
        """A daemon closes what it has inherited, and its own files then get the same numbers."""
        links = BlockingLinks(None, None, lambda: None)
        numbers = [sock.fileno() for sock in links._sockets()]
        links.disown()
        with open(os.devnull) as file:
            for number in numbers:
                os.dup2(file.fileno(), number)
                self.addCleanup(os.close, number)
            links.disown()
            links.close()
            self.assertTrue(all(os.path.sameopenfile(file.fileno(), number) for number in numbers))


@extended
class BlockingTests(SingleNodeCase):
    async def test_second_thread_is_refused_and_the_lock_is_released(self):
        await self.start()
        client = await self.blocking_client()
        lock = client.lock("job", timeout=WAIT_S)
        for _ in range(2):
            await deferToThread(lock.__enter__)
            for entered in lock, lock.lease:
                with self.assertRaises(RuntimeError):
                    await deferToThread(entered.__enter__)
            self.assertIsNotNone(await deferToThread(client.get, lock.key, timeout=WAIT_S))
            await deferToThread(lock.__exit__)
            self.assertEqual(await deferToThread(client.items, "job/", timeout=WAIT_S), [])

    async def test_normal_exit_revokes_once_and_keeps_the_object_in_use_until_then(self):
        await self.start()
        client, calls = await self.blocking_client(), []
        start_daemon, revoke = blocking_kv.start_daemon, blocking_kv.Lease.revoke

        def try_to_enter_and_revoke(lease):
            calls.append("revoke")
            self.assertRaises(RuntimeError, entered.__enter__)
            revoke(lease)

        def use():
            with entered:
                pass

        self.patch(blocking_kv, "start_daemon", lambda *given: calls.append("thread") or start_daemon(*given))
        self.patch(blocking_kv.Lease, "revoke", try_to_enter_and_revoke)
        for entered in client.lock("job", timeout=WAIT_S), await deferToThread(client.lease, timeout=WAIT_S):
            calls.clear()
            await deferToThread(use)
            self.assertEqual(calls, ["thread", "revoke"], entered)

    async def test_lock_without_a_block_is_released_once_by_any_thread(self):
        await self.start()
        client = await self.blocking_client()
        lock, other = (client.lock("job", 60.0, timeout=WAIT_S) for _ in range(2))
        self.assertIs(await deferToThread(lock.acquire), True)
        self.assertIs(await deferToThread(other.acquire, blocking=False), False)
        self.assertEqual(((await deferToThread(other.holder)).key, other.release()), (lock.key, False))
        releases = await gatherResults([deferToThread(lock.release) for _ in range(4)])
        self.assertEqual((sum(releases), lock.when_lost(), await deferToThread(lock.holder)), (1, "", None))

        def lose_and_release():
            with lock:
                client.put(lock.key, "", timeout=WAIT_S)
                self.assertIs(lock.release(), False)
                self.assertRaises(RuntimeError, lock.acquire)
            self.assertIn("without its lease", lock.lost)
            return lock.acquire(blocking=False), lock.release()

        self.assertEqual(await deferToThread(lose_and_release), (True, True))


@extended
class ForkTests(SingleNodeCase):
    """A child has its own session, sees its parent's lease as lost, and neither renews nor revokes it."""

    timeout = 3 * WAIT_S

    async def check(self, kind):
        await self.start()
        for fork in "python", "libc":
            command = [sys.executable, "-m", "tests.client.inheriting_program", kind, fork, self.endpoint(1)]
            done = await deferToThread(child_timeouts.run, command, WAIT_S, env={"PYTHONPATH": str(ROOT)}, text=True)
            self.assertEqual((done.returncode, done.stderr), (0, ""), fork)

    async def test_blocking_child_leaves_the_lock_to_its_parent(self):
        await self.check("blocking")

    async def test_asyncio_child_leaves_the_lock_to_its_parent(self):
        await self.check("asyncio")

    async def test_twisted_child_leaves_the_lock_to_its_parent(self):
        await self.check("twisted")

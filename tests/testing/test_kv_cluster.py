"""The in-memory cluster for client programs."""

import gc
import sys

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import LoopingCall, deferLater
from twisted.python import threadable
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.errors import Aborted, NoQuorum, Unsafe
from txvbcast.testing import KeyValueCluster


async def hold(client):
    async with client.lock("job", ttl=3):
        await deferLater(client.clock, 1000)


class KeyValueClusterTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = KeyValueCluster()
        self.local, self.remote = self.cluster.client(3), self.cluster.client()

    def keys_after(self, seconds):
        self.cluster.advance(seconds)
        return len(self.cluster.wait(self.remote.items()))

    def test_paused_client_gets_no_timer_and_no_response_until_it_resumes(self):
        ticks = []
        loop = LoopingCall(lambda: ticks.append(None))
        loop.clock = self.local.clock
        loop.start(1)
        change = ensureDeferred(anext(self.local.watch("k", since=0)))
        self.cluster.pause(3)
        self.cluster.wait(self.remote.put("k", "v"))
        self.cluster.advance(5)
        self.assertEqual((len(ticks), change.called), (1, False))
        self.cluster.resume(3)
        self.assertEqual((len(ticks), self.cluster.wait(change).keys[0].value), (2, b"v"))

    def test_overdue_timer_can_send_on_a_connection_that_closed_during_the_pause(self):
        self.cluster.announce(3)
        self.cluster.advance(1)
        self.local.clock.callLater(1, self.local.events)
        self.cluster.pause(3)
        self.cluster.crash(used := self.local.node_id)
        self.cluster.advance(2)
        seen = []
        self.local.clock.callLater(0, lambda: seen.append(self.local.node_id))
        self.cluster.advance(1)
        self.cluster.recover()
        self.assertEqual(seen, [used], "input must wait for the overdue timers")

    def test_timers_can_be_moved_and_cancelled(self):
        fired = []
        late, early, never = (self.local.clock.callLater(2, fired.append, name) for name in ("late", "early", "never"))
        late.delay(1), early.reset(1), never.cancel()
        for seconds, expected in (1.5, ["early"]), (1, ["early"]), (1, ["early", "late"]):
            self.cluster.advance(seconds)
            self.assertEqual(fired, expected)

    def test_lock_survives_a_pause_only_if_it_is_announced(self):
        ensureDeferred(hold(self.local))
        for announce in True, False:
            self.assertEqual(self.keys_after(4), 1)
            self.cluster.pause(3, announce=announce)
            self.assertEqual(self.keys_after(5), int(announce))
            self.cluster.recover()

    def test_killed_clients_lock_expires(self):
        ensureDeferred(hold(self.local))
        self.cluster.advance(1)
        self.cluster.kill(self.local)
        self.assertEqual([self.keys_after(1), self.keys_after(3)], [1, 0])

    def test_partition_cuts_off_the_clients_on_the_machine(self):
        lease = self.cluster.wait(self.local.lease(60))
        self.cluster.wait(self.local.put("k", "", lease=lease))
        self.cluster.partition(3)
        self.assertRaises(NoQuorum, self.cluster.wait, self.local.get("k"))
        self.cluster.expire(lease)
        self.cluster.recover()
        self.assertIsNone(self.cluster.wait(self.local.get("k")))

    def test_client_works_after_the_reactor_has_run_in_another_thread(self):
        self.patch(threadable, "ioThread", 1)
        self.local.put("k", "")
        self.assertEqual(self.keys_after(1), 1)

    def test_abandoned_holders_and_waiters_are_collected_silently(self):
        gc.collect()
        ignored = []
        self.patch(sys, "unraisablehook", ignored.append)
        ensureDeferred(hold(self.local)), ensureDeferred(hold(self.remote))
        self.local.lead("other", lambda lock: lock.when_lost(), runs_on="node3")
        self.assertEqual(self.keys_after(1), 3)
        del self.cluster, self.local, self.remote
        gc.collect()
        self.assertEqual((ignored, self.flushLoggedErrors()), ([], []))

    def test_mistakes_are_explained(self):
        self.assertRaisesRegex(ValueError, "there is no node 4", self.cluster.client, 4)
        self.assertRaisesRegex(Aborted, "lease not found", self.cluster.expire, 7)
        self.cluster.announce(3)
        self.assertRaisesRegex(ValueError, "already announced", self.cluster.announce, 3)
        self.cluster.pause(3)
        self.assertRaisesRegex(ValueError, "node 3 is paused", self.cluster.client, 3)
        self.assertRaises(Unsafe, self.cluster.announce, 2)

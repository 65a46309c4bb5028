"""Tests of the scheduler on virtual time. Run them with ``python -m twisted.trial test_scheduler``."""

from functools import partial

from scheduler import Scheduler
from twisted.internet.defer import CancelledError
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.testing import KeyValueCluster


class SchedulerTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = KeyValueCluster()
        self.operator = self.cluster.client()
        self.cluster.wait(self.operator.put("jobs/report", "daily"))
        for node in 1, 2:
            client, member = self.cluster.client(node), f"node{node}"
            work = partial(Scheduler(client.clock, member).work, client)
            self.addCleanup(self.stop, client.lead("scheduler", work, ttl=6, runs_on=member))
            self.cluster.advance(1)

    def stop(self, leading):
        self.cluster.recover()
        leading.cancel()
        self.assertRaises(CancelledError, self.cluster.wait, leading)

    def last_run_after(self, seconds):
        self.cluster.advance(seconds)
        return self.cluster.wait(self.operator.get("runs/report")).value

    def test_leader_follows_the_configuration(self):
        self.cluster.wait(self.operator.put("jobs/report", "weekly"))
        self.assertEqual(self.last_run_after(1.1), b"weekly by node1")

    def test_standby_works_during_an_announced_pause(self):
        self.cluster.announce(1)
        self.cluster.advance(0.1)
        self.cluster.pause(1)
        self.assertEqual(self.last_run_after(1.1), b"daily by node2")

    def test_former_leader_is_fenced_out_after_an_unannounced_pause(self):
        self.cluster.pause(1)
        self.assertEqual(self.last_run_after(10), b"daily by node2")
        runs = self.operator.watch("runs/")
        self.cluster.advance(0.1)
        self.cluster.resume(1)
        self.assertEqual({self.cluster.wait(anext(runs)).keys[0].value for _ in range(3)}, {b"daily by node2"})

"""Tests of ``vbcast watch libvirt`` with real libvirt daemons, a guest without an operating system, and real nodes.

Node 1 is the guest's member. It keeps running unless a test freezes it, so it adopts each announcement, and returns
only if the watcher ends it.
"""

import signal
from concurrent.futures import ThreadPoolExecutor

from tests.adapters.libvirt_daemons import GUEST_UUID, Daemon, libvirt, migrate
from tests.adapters.watcher_case import WatcherCase
from tests.cluster.running import set_heartbeat
from tests.patience import WAIT_S
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import extended, thorough

OTHER_UUID = "44444444-4444-4444-8444-444444444444"
SUSPENSION = "libvirt-watcher suspend [hypervisor]"


#: An absence that is not ended outlasts the test.
LONG = "estimates: {suspend: 30m, migrate_out: 30m, migrate_in: 30m, snapshot: 30m}"


@extended
class WatcherTests(WatcherCase):
    def setUp(self):
        super().setUp()
        self.make()
        self.run_cluster_with(LONG)

    def test_pauses_are_announced_through_restarts_of_watcher_libvirt_and_node(self):
        host = self.host()
        self.create(host)
        self.create(host, name="other", uuid=OTHER_UUID)
        watcher = self.watch(host)
        self.do(host, "suspend", guest="other")
        self.suspend_and_resume(host)
        self.assertEqual(self.announced(1), [])
        announced = {(each["member"], each["source"]) for k in (2, 3) for each in self.announced(k)}
        self.assertEqual(announced, {(1, SUSPENSION)})
        self.assertIn(f"announced suspend of guest '{GUEST_UUID}' (member node1) through node ", watcher.log)

        # Neither a stop nor a restart of the watcher ends a pause that lasts.
        self.do(host, "suspend")
        self.wait_absent()
        self.assertEqual(watcher.stop(), 0)
        watcher = self.watch(host)
        self.wait_logged(watcher, "not announcing suspend")
        self.assertEqual(self.row()["standing"], "inactive")
        self.assertTrue(self.row()["voter"])

        # A restart ends a pause whose end the watcher has missed.
        watcher.stop(signal.SIGKILL)
        self.do(host, "resume")
        watcher = self.watch(host)
        self.wait_home()

        self.do(host, "suspend")
        self.wait_absent()
        host.restart()
        self.wait_logged(watcher, "connected to libvirt", 2)
        self.assertEqual(self.row()["standing"], "inactive")
        self.do(host, "resume")
        self.wait_home()

        # The node that has announced the pause forgets it.
        self.do(host, "suspend")
        self.wait_absent()
        self.cluster[2].kill()
        self.restart(2)
        self.do(host, "resume")
        self.wait_home()
        self.suspend_and_resume(host)
        self.assertEqual(self.announced(1), [])
        self.assertEqual([each for each in self.events(3, "node_failed") if each["node_id"] == 1], [])

    def test_guest_is_followed_to_other_host_by_restore_and_migration(self):
        first, second = self.host("a"), self.host("b")
        self.create(first, memory_mib=1500)
        watchers = self.watch(first), self.watch(second)
        image = str(self.hosts / "saved")
        self.do(first, "save", image)
        self.wait_absent()
        with second.connection() as connection:
            connection.restore(image)
        self.wait_home()

        with ThreadPoolExecutor() as pool:
            moving = pool.submit(migrate, second, first, 1)
            self.wait_logged(watchers[1], "announced migrate_out")
            self.wait_logged(watchers[0], "announced migrate_in")
            moving.result()
        self.wait_home()
        self.suspend_and_resume(first)
        self.assertEqual(self.events(3, "node_failed"), [])
        sources = {each["source"] for k in (2, 3) for each in self.announced(k) if each["kind"] != "suspend"}
        self.assertEqual(len({each.split()[1] for each in sources}), 2, sources)

    def test_frozen_node_is_passed_over_and_operators_absence_is_not_ended(self):
        host = self.host()
        self.create(host)
        watcher = self.watch(host)
        self.admin("inactive", "begin", "--member", "node1", "--kind", "freeze", "--expect", "20m")
        self.cluster[2].freeze()
        self.addCleanup(self.cluster[2].thaw)
        self.do(host, "suspend")
        self.wait_logged(watcher, "announced suspend")
        self.assertEqual({each["source"] for each in self.announced(3)}, {SUSPENSION})
        self.cluster[2].thaw()
        self.do(host, "resume")
        self.wait_absent("freeze")
        self.wait_until("it has ended", lambda: {each["outcome"] for each in self.announced(3)} == {"done"})
        self.assertEqual(self.row()["standing"], "inactive")
        self.admin("inactive", "end", "--member", "node1")
        self.wait_home()

    def test_mistakes_are_reported_at_start(self):
        cases = [
            (self.spawn("test:///default", "web1=node9"), 2, "no member is named 'node9'; the members are: node1, "),
            (self.spawn("test:///default", "web1=node1", "web2=1"), 2, "member node1 is listed twice"),
            (self.spawn("test:///default", "web2=node2"), 1, "may not announce absences of node 2"),
            (self.spawn("test:///default", token=self.token[:-4] + "AAAA"), 1, "check $VBCAST_TOKEN"),
        ]
        for watcher, code, text in cases:
            self.assertEqual(watcher.process.wait(WAIT_S), code, watcher.log)
            self.assertIn(text, watcher.log)

    @thorough
    def test_watcher_waits_for_cluster_and_libvirt(self):
        host = Daemon(self.hosts / "a")
        self.addCleanup(host.kill)
        for k in (1, 3):
            self.cluster[k].stop()
        watcher = self.spawn(host.uri)
        self.wait_logged(watcher, "until it responds")
        for k in (1, 3):
            self.restart(k)
        self.wait_logged(watcher, "cannot watch libvirt")
        host.start()
        self.wait_logged(watcher, "connected to libvirt")
        self.create(host)
        self.wait_home()
        self.suspend_and_resume(host)
        self.assertEqual(watcher.stop(signal.SIGINT), 130)


@extended
class OverdueTests(WatcherCase):
    def test_guest_that_stays_paused_fails_once_also_through_restart(self):
        self.make()
        set_heartbeat((node.config for node in self.cluster.nodes.values()), "interval: 100ms, timeout: 2s")
        self.run_cluster_with("estimates: {suspend: 1s}")
        host = self.host()
        self.create(host)
        watcher = self.watch(host)
        self.do(host, "suspend")
        self.cluster[1].freeze()
        self.addCleanup(self.cluster[1].thaw)
        self.wait_until("node 1 has failed", lambda: self.row()["standing"] == "failed")
        count = len(self.announced(2) + self.announced(3))
        lease = self.cluster[2].api.send("POST", "/v1/leases", body={"ttl_s": 3}, wait_s=WAIT_S).field("lease", int)
        watcher.stop()
        watcher = self.watch(host)
        self.wait_logged(watcher, "not announcing suspend")
        leases = lambda: [each["lease"] for each in self.cluster[2].api.get("/v1/leases").objects("leases")]  # noqa: E731
        self.wait_until("the lease has expired", lambda: lease not in leases())
        self.assertEqual((self.row()["standing"], len(self.announced(2) + self.announced(3))), ("failed", count))
        self.assertEqual([each["node_id"] for each in self.events(3, "node_failed")].count(1), 1)
        self.do(host, "resume")
        self.cluster[1].thaw()
        self.wait_home()


@thorough
class ReleasedNodeTests(WatcherCase):
    closed = False

    def test_watcher_works_with_nodes_of_the_last_release(self):
        self.make(program=tree_of(LAST_RELEASE))
        self.run_cluster_with(LONG)
        host = self.host()
        self.create(host)
        watcher = self.watch(host)
        self.suspend_and_resume(host)
        self.do(host, "coreDump", str(self.hosts / "core"), libvirt.VIR_DUMP_MEMORY_ONLY)
        self.wait_logged(watcher, "announced suspend", 2)
        self.wait_home()

        other = self.host("b")
        destination = self.watch(other)
        migrate(host, other, 1)
        self.wait_logged(destination, "announced migrate_in")
        self.wait_home()
        self.assertNotIn("cannot", watcher.log + destination.log)

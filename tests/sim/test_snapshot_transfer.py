"""A snapshot transfer keeps its source through interruptions, and changes it if the snapshot is unusable."""

from tests.sim.test_snapshots import SnapshotCase, small
from tests.simulation.world import World
from txvbcast.config import QueueConfig
from txvbcast.core.queue.catchup import RESEND_TIMEOUTS
from txvbcast.errors import StoreError
from txvbcast.kv.manager import KeyValueManager
from txvbcast.sim.base.violations import Violation
from txvbcast.store.memory import Disk
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import NEW_DISK


class InterruptionTests(SnapshotCase):
    """Node 4 has received a third of a snapshot from node 3."""

    def setUp(self) -> None:
        world = self.cluster = World(nodes=4, config=small(queue=QueueConfig(max_bytes=50_000)))
        world.run_until(world.quiet, 10, "the cluster has a master")
        world.crash(4)
        self.write(world, 300)
        world.run(1)
        world.network.part({4}, {1})
        world.restart(4)
        world.run(0.2)
        world.network.heal()
        world.network.bytes_per_s[3] = 100_000
        world.run_until(lambda: len(self.progress()) >= 3, 20, "a third is received")
        self.assertEqual(world.nodes[4].driver.replica.follower.transfer.source, 3)

    def progress(self) -> list[int]:
        return [event["received_bytes"] for *_, event in self.cluster.events if "received_bytes" in event]

    def finish(self) -> None:
        world = self.cluster
        world.run_until(lambda: len(world.nodes[4].recorder.applied) == len(world.outcomes), 30, "node 4 catches up")

    def assert_continues(self) -> None:
        self.finish()
        self.assertEqual(self.progress(), sorted(set(self.progress())))

    def test_transfer_survives_handovers_to_and_from_its_source(self) -> None:
        world = self.cluster
        self.write(world, 2, size=60_000)  # the source takes a newer snapshot
        for to in (2, 3, 1):
            moved = world.nodes[to].driver.move_master(to)
            world.run_until(lambda moved=moved: moved.called, 5, "the handover")
            self.successResultOf(moved)
            world.run(0.2)
        self.assertEqual(len(world.nodes[4].recorder.applied), 0)
        self.assert_continues()

    def test_transfer_survives_a_short_pause_of_its_source(self) -> None:
        self.cluster.freeze(3)
        self.cluster.run(1.0)
        self.cluster.thaw(3)
        self.assert_continues()

    def test_transfer_survives_a_reopened_link(self) -> None:
        self.cluster.network.break_link(3, 4, "for the test")
        self.assert_continues()

    def test_source_that_stays_silent_is_replaced(self) -> None:
        self.cluster.freeze(3)
        self.finish()
        self.assertNotEqual(self.progress(), sorted(self.progress()))


class LateRequestTests(SnapshotCase):
    def test_fetch_that_has_waited_for_the_disk_does_not_restart_a_transfer(self) -> None:
        world = self.world(queue=QueueConfig(max_bytes=50_000))
        world.stalled_disks.add(3)
        self.write(world, 2)  # node 3's first fetch will wait for these writes
        world.network.part({3}, {1, 2})
        self.write(world, 300)
        world.run(1)
        moved = world.nodes[2].driver.move_master(2)
        world.run_until(lambda: moved.called, 5, "the handover")
        node = world.nodes[3]
        world.network.heal()
        follower = node.driver.replica.follower
        world.run_until(lambda: follower.transfer is not None, 5, "node 3 knows what it has missed")
        world.network.break_link(3, follower.transfer.source, "for the test")
        world.run_until(lambda: bool(follower.transfer.name), 5, "the fetch over the new link is answered")
        self.write(world, 60)  # the source takes a newer snapshot
        world.run(RESEND_TIMEOUTS * world.config.heartbeat.timeout_s)  # and forgets which one it has offered
        transfer, names = follower.transfer, set()
        world.network.bytes_per_s[transfer.source] = 100_000
        world.stalled_disks.clear()
        node.disk_clock.resume()
        world.run_until(lambda: names.add(transfer.name) or len(node.recorder.applied) > 300, 30, "node 3 catches up")
        self.assertEqual(len(names - {""}), 1)


class MissingManagerTests(SnapshotCase):
    def restart(self, world: World, node_id: int, wiped: bool = False) -> None:
        """Restart a node with a second key-value store."""
        world.further_managers = lambda: [KeyValueManager(), KeyValueManager("second")]
        world.crash(node_id)
        if wiped:
            world.change_disk(node_id, Disk(f"{NEW_DISK}wiped"))
        world.restart(node_id)
        world.run_until(world.quiet, 8, "the node is back")

    def use_store_on(self, node_id: int) -> World:
        """Return a cluster that has compacted a transaction for a store that only one node has."""
        world = self.world()
        self.restart(world, node_id)
        world.nodes[node_id].driver.submit("second", put_payload("key", b"value"))
        self.write(world, 100)
        world.run(2)
        return world

    def test_wiped_node_finds_the_member_that_has_the_manager(self) -> None:
        for node_id in (1, 2):
            world = self.use_store_on(node_id)
            self.restart(world, 3, wiped=True)
            self.assertEqual(world.nodes[3].managers[1].get("key")[0], b"value")

    def test_node_stops_if_the_removal_is_final_on_all_other_members(self) -> None:
        world = self.use_store_on(3)
        world.further_managers = lambda: [KeyValueManager()]
        for node_id in (1, 2):
            world.crash(node_id)
            world.restart(node_id)
            world.run_until(world.quiet, 8, "the node is back")
        error = self.assertRaises(Violation, self.restart, world, 3, wiped=True)
        self.assertIn("taken without resource manager second, which this node has now; no other member", str(error))
        self.assertEqual(len(self.flushLoggedErrors(StoreError)), 1)

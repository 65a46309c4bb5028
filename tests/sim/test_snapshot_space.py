"""Simulation tests of snapshots that shrink with the data."""

from tests.sim.test_snapshot_install import Stores
from tests.sim.test_snapshots import SnapshotCase, small
from tests.simulation.world import World
from txvbcast.node.formats import row_sample
from txvbcast.node.snapshots import snapshot_merge
from txvbcast.wire.kv_operations import Compact, GrantLease, PutOp, encode_command

KEYS, VALUE = 50, bytes(10_000)


class ShrinkingTests(SnapshotCase):
    def test_expired_and_compacted_keys_leave_the_disks_of_an_idle_cluster(self) -> None:
        self.patch(snapshot_merge, "SLACK_BYTES", 20_000)
        self.patch(row_sample, "STRIDE_BYTES", 1000)
        world = World(config=small(), observers=(Stores(),))
        world.run_until(world.quiet, 10, "the cluster has a master")
        world.run(1)
        driver, store = world.nodes[1].driver, world.nodes[1].managers[0].store

        def sizes() -> list[int]:
            return [sum(map(len, disk.files.values())) for disk in world.disks.values()]

        for command in (GrantLease(1, 5), *(PutOp(b"%d" % number, VALUE, 1) for number in range(KEYS))):
            driver.submit("kv", encode_command(command))
        world.run_until(lambda: min(sizes()) > KEYS * len(VALUE) / 2, 3, "the snapshots have the keys")
        world.run_until(lambda: not store.values, 20, "the lease has expired")
        driver.submit("kv", encode_command(Compact(store.revision)))
        world.run_until(lambda: max(sizes()) < 30_000, 15, "the snapshots have shrunk")
        world.crash(2)
        world.restart(2)
        world.run_until(world.quiet, 10, "the node is back")
        restored = world.nodes[2].managers[0].store
        self.assertEqual((restored.values, restored.revision), ({}, store.revision))
        world.check()

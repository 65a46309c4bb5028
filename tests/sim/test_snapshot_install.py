"""Simulation tests of a member that needs several heartbeat timeouts to build the key-value store of a snapshot."""

from typing import Any

from twisted.logger import capturedLogs, formatEvent

from tests.sim.test_snapshots import SnapshotCase, small
from tests.simulation.world import World
from txvbcast.config import QueueConfig
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.kv import staging
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.node.snapshots.snapshot_merge import DeltaMerger
from txvbcast.node.task_runner import TaskRunner
from txvbcast.runtime.steps import Steps
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import GrantLease, PutOp, encode_command
from txvbcast.wire.kv_values import StoredValue

KEYS = 100


class Stores(SimObserver):
    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.further_managers = lambda: (KeyValueManager(),)


class SharingTests(SnapshotCase):
    """Node 2 has an earlier state of the store, and needs a snapshot with several deltas."""

    def setUp(self) -> None:
        self.patch(DeltaMerger, "start", lambda merger: None)
        world = self.cluster = World(config=small(queue=QueueConfig(max_bytes=50_000)), observers=(Stores(),))
        world.run_until(world.quiet, 10, "the cluster has a master")
        self.put(range(KEYS))
        self.put(range(10, KEYS))
        self.put(range(20, KEYS))
        self.store = world.nodes[2].managers[0].store
        world.network.isolate(2)
        self.put([*range(KEYS - 15, KEYS), KEYS])
        world.nodes[1].driver.submit("kv", delete_payload("key 1"))
        self.write(world, 30, size=10_000)
        world.run(1)

    def put(self, numbers) -> None:
        for number in numbers:
            self.cluster.nodes[1].driver.submit("kv", put_payload(f"key {number}", bytes(1500)))
        self.cluster.run(0.5)

    def install(self) -> int:
        """Let node 2 catch up, and return the number of snapshots that it has rejected."""
        world, source = self.cluster, self.cluster.nodes[1].managers[0].store
        world.network.heal()
        with capturedLogs() as events:
            world.run_until(world.quiet, 30, "node 2 is back")
        self.assertIn(CoverageProbe.SNAPSHOT_INSTALLED, world.nodes[2].driver.replica.context.reached)
        self.assertEqual(self.store.values, source.values)
        self.assertEqual([*self.store.history.all_rows()], [*source.history.all_rows()])
        return sum("rejected snapshot" in formatEvent(event) for event in events)

    def objects(self) -> dict[int, Any]:
        events = [*self.store.history.since(0)]
        past = [value for event in events for value in (event.before, event.after) if value]
        return {id(each): each for each in (*self.store.values, *self.store.values.values(), *past)}

    def test_only_changes_take_new_memory(self) -> None:
        before = self.objects()
        self.assertEqual(self.install(), 0)
        self.assertEqual(len(self.objects().keys() - before), 15 + 2 + 1)  # the values, a new row, and a deletion

    def test_outdated_rows_of_earlier_deltas_are_never_held(self) -> None:
        before, held, add = self.objects(), [], Loaded.add

        def counted(loaded: Loaded, *given: Any) -> None:
            add(loaded, *given)
            rows = loaded.parts.get("kv", {}).values()
            held.append(sum(isinstance(row, StoredValue) and id(row) not in before for row in rows))

        self.patch(Loaded, "add", counted)
        self.install()
        self.assertEqual(max(held), 16)

    def test_snapshot_replaces_a_corrupt_row_at_the_second_attempt(self) -> None:
        self.store.values["key 2"] = StoredValue(b"corrupt", 1)
        self.assertEqual(self.install(), 1)


class InstallTests(SnapshotCase):
    """Node 2 has missed the keys of a lease, and each of them takes it a step of 20 ms."""

    def setUp(self) -> None:
        self.stagings = 0
        pause, stage_rows = TaskRunner.pause, KeyValueManager.stage_rows

        def counted(*given: Any) -> Steps[Any]:
            self.is_staging, self.stagings = True, self.stagings + 1
            staged = yield from stage_rows(*given)
            self.is_staging = False
            return staged

        self.is_staging = False
        self.patch(staging, "STEP_KEYS", 1)
        self.patch(KeyValueManager, "stage_rows", counted)
        self.patch(TaskRunner, "pause", lambda tasks, pause_s=0.001: pause(tasks, pause_s or 0.02))

    def behind(self, **options: Any) -> World:
        world = World(config=small(queue=QueueConfig(max_bytes=50_000)), observers=(Stores(),), **options)
        world.run_until(world.quiet, 10, "the cluster has a master")
        world.run(1)
        world.crash(2)
        for command in (GrantLease(1, 60), *(PutOp(b"%d" % number, b"v", 1) for number in range(KEYS))):
            world.nodes[1].driver.submit("kv", encode_command(command))
        while min(world.disks[1].begin, world.disks[3].begin) <= len(world.disks[2].entries) + 5:
            self.write(world, 10, size=10_000)
            world.run(1)
        return world

    def begin_staging(self, world: World) -> None:
        world.restart(2)
        world.run_until(lambda: self.is_staging, 10, "node 2 builds the store")
        world.run(0.2)
        self.assertEqual(world.nodes[2].managers[0].store.values, {})

    def check(self, world: World, stagings: int) -> None:
        world.run_until(world.quiet, 30, "all nodes are back")
        first, second = (world.nodes[node_id].managers[0].store for node_id in (1, 2))
        self.assertEqual((second.values, second.held), (first.values, first.held))
        self.assertEqual([*second.history.since(0)], [*first.history.since(0)])
        self.assertEqual((len(second.held[1]), self.stagings), (KEYS, stagings))
        world.check()

    def test_member_is_not_marked_as_failed(self) -> None:
        world, kinds = self.behind(), []
        self.begin_staging(world)
        world.nodes[1].driver.events.subscribe(lambda event: kinds.append(event["kind"]))
        self.check(world, 1)
        self.assertNotIn("node_failed", kinds)

    def test_member_that_crashes_meanwhile_starts_over(self) -> None:
        world = self.behind()
        self.begin_staging(world)
        world.crash(2)
        world.restart(2)
        self.check(world, 2)

    def test_member_votes_in_an_election_meanwhile(self) -> None:
        world = self.behind()
        self.begin_staging(world)
        view = world.nodes[2].driver.view
        epoch = view.promised
        world.crash(1)
        world.run_until(lambda: view.promised > epoch, 10, "node 2 takes part in an election")
        self.assertTrue(self.is_staging)
        world.run_until(lambda: any(node.driver.replica.has_quorum for node in world.alive), 30, "there is a master")
        world.restart(1)
        self.check(world, 2)

    def test_candidate_keeps_its_epoch_meanwhile(self) -> None:
        world = self.behind(witnesses=frozenset({3}))
        world.crash(1)
        self.begin_staging(world)
        view = world.nodes[2].driver.view
        epoch = view.promised
        world.run_until(lambda: view.has_quorum, 10, "node 2 is master")
        self.assertEqual(view.promised, epoch)
        world.restart(1)
        self.check(world, 1)

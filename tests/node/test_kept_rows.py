"""A database that a node keeps beyond a recovery is compared at once, in simulated clusters."""

from __future__ import annotations

from twisted.internet.defer import fail

from tests.node.database import Database, StreamingTable, Table
from tests.node.test_database_cluster import NodeWithStore
from tests.node.test_differing_databases import DifferingCase
from txvbcast.errors import Overloaded
from txvbcast.node.corruption_check import CorruptionCheck
from txvbcast.sim.node import ObservedResourceManagers


class CopyableTable(StreamingTable):
    """A table that knows its cluster, as an SQL manager does, so that a new data directory admits it."""

    @property
    def txvbcast_last_seq(self):
        return self.database.position[0]


class TableWithoutSnapshots(Table):
    name = "second"

    async def snapshot(self):
        raise NotImplementedError


class KeptRowsTests(DifferingCase):
    """Node 3's disk was given up. A second manager provides no snapshots, so its new disk gets no dump."""

    table = CopyableTable

    def setUp(self):
        make = NodeWithStore.make_resource_managers

        def with_second(node, config):
            second = TableWithoutSnapshots(Database())
            managers = [each.original for each in make(node, config)._managers.values()]
            return ObservedResourceManagers([*managers, second], node.observe_apply, lambda seq: None)

        self.patch(NodeWithStore, "make_resource_managers", with_second)
        super().setUp()
        self.write(1)
        self.until(self.world.quiet)
        self.take_down(1, 2, 3)
        self.world.change_disk(2, self.world.disks[2].copy("new2"))
        for node in 1, 2:
            self.world.restart(node)
        self.world.run(5.0)
        self.outcome(self.driver(1).replace_member(3))
        self.until(lambda: self.is_normal(1) and self.is_normal(2))
        self.write(1, 3)

    def make_database(self, node):
        return Database()

    def settle(self):
        self.until(self.world.quiet)

    def test_database_that_has_skipped_writes_stops_its_node_without_a_periodic_check(self):
        self.databases[3].position = self.databases[1].position
        self.write(1)
        self.rebuild(3, keeps_database=True)
        self.until(lambda: self.stops)
        self.assertEqual(list(self.stops), [3])
        self.assertIn("its rows are unchanged", self.stops[3])
        self.write(1)

    def test_check_that_cannot_be_started_is_tried_again(self):
        def refuse_once(check, payload, timeout_s):
            patch.restore()
            return fail(Overloaded("the queue is full"))

        patch = self.patch(CorruptionCheck, "_submit", refuse_once)
        self.databases[3].position = self.databases[1].position
        self.rebuild(3, keeps_database=True)
        self.until(lambda: self.stops)
        self.assertEqual(list(self.stops), [3])

    def test_copy_of_another_members_database_is_compared_once_and_keeps_running(self):
        source = self.databases[1]
        self.databases[3].rows, self.databases[3].position = list(source.rows), source.position
        self.rebuild(3, keeps_database=True)
        self.until(self.driver(1).check_status)
        self.world.run(10.0)
        self.assertEqual((self.driver(1).check_status()["result"], source.calls.count("checksum")), ("ok", 1))
        self.write(3)

    def test_emptied_database_causes_no_check(self):
        self.rebuild(3)
        self.until(lambda: self.is_normal(3))
        self.world.run(10.0)
        self.assertIsNone(self.driver(1).check_status())

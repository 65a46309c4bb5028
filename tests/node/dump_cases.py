"""Simulated clusters for the tests of requested dumps."""

from collections import defaultdict

from twisted.logger import formatEvent, globalLogPublisher

from tests.node.database import Database, Table
from tests.node.test_database_cluster import NodeWithStore, WorldWithStores
from tests.node.test_database_snapshots import InitialRowsCase
from txvbcast.sim.node import ObservedResourceManagers
from txvbcast.wire.external_messages import state_manager


class RulesCase(InitialRowsCase):
    def setUp(self):
        self.events = []
        globalLogPublisher.addObserver(self.events.append)
        self.addCleanup(globalLogPublisher.removeObserver, self.events.append)
        super().setUp()
        self.world.run(0.5)

    def logged(self):
        return "\n".join(map(formatEvent, self.events))

    def request(self, node=3):
        return self.driver(node).database_guard.dump_waits.for_backup()

    def back_up(self, node=3):
        """Wait as a backup does, and return its warning."""
        wait = self.request(node)
        self.until(wait.is_over, 5.0)
        return wait.warning()

    def refused(self, node):
        """Wait until a node has been refused a copy by all others, and return the reasons that its status gives."""
        self.until(lambda: node in self.world.nodes)
        driver = self.driver(node)
        self.until(lambda: driver.refused_copy.count("gives no copy") == len(driver.view.links) > 0)
        return driver.admin.status()["state_on_disk"]["refused"]

    def load_by_hand(self):
        for database in self.databases.values():
            database.rows.append(b"loaded")

    def restart(self, node=3):
        self.world.crash(node)
        self.world.restart(node)
        self.until(self.world.quiet)
        self.world.run(0.5)


class TwoManagersCase(RulesCase):
    """Each node has the manager ``second``, which has no streams, unless :attr:`has_second` is false at its start."""

    has_second = True
    has_helper = False  # whether ``second`` comes with a manager for its snapshots, as an external one does
    without_table = ()  # the nodes that start without the first manager
    declares = True  # whether a node lists the managers that it lacks as removed

    def setUp(self):
        self.second, case = defaultdict(Database), self

        class Node(NodeWithStore):
            def make_resource_managers(self, config):
                managers = [each.original for each in super().make_resource_managers(config)._managers.values()]
                if self.node_id in case.without_table:
                    managers.remove(self.table)
                if case.has_second:
                    managers.append(case.make_second(self.node_id))
                    managers[-1].name = "second"
                if case.has_second and case.has_helper:
                    managers.append(case.make_second(self.node_id))
                    managers[-1].name = state_manager("second")
                removed = {"table", "second"} - {each.name for each in managers} if case.declares else ()
                return ObservedResourceManagers(managers, self.observe_apply, lambda seq: None, removed=removed)

        self.patch(WorldWithStores, "node_class", Node)
        super().setUp()

    def make_second(self, node):
        return Table(self.second[node])

    def write_second(self):
        self.outcome(self.driver(3).submit("second", b"row"))

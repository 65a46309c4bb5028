"""The operator of a copy run, who repairs differing databases as the manual says."""

from typing import Final

from tests.simulation.copies.hosts import DatabaseHosts
from tests.simulation.copies.ledgers import strays_in
from tests.simulation.faults.injection import FaultInjector
from tests.simulation.machines.databases import Ledger, SimDatabase
from txvbcast.store.memory import Disk

#: The time from a node's stop to its restart, and between two steps of a repair.
STEP_S: Final = 1.0


class Repairs:
    """Rebuilds each outvoted node at once, and ends an undecided difference after the faults."""

    def __init__(self, injector: FaultInjector, hosts: DatabaseHosts) -> None:
        self._injector = injector
        self._hosts = hosts
        self._world = injector.world
        self._kept: Disk | None = None  # that of the node whose rows are declared right
        self._is_watching = False
        hosts.on_outvoted = self._rebuild

    def _rebuild(self, node_id: int) -> None:
        world, disk = self._world, Disk(self._injector.new_disk_id())
        world.note(f"rebuilt node {node_id}")
        world.configure(node_id, self._injector.newest.node_id)
        if world.nodes[node_id].running:
            world.crash(node_id)
        world.change_disk(node_id, disk)
        self._hosts.databases[node_id] = SimDatabase(disk)
        self._injector.revive(node_id, STEP_S / 2)

    def watch(self) -> None:
        """Begin to repair undecided differences."""
        self._is_watching = True
        self._injector.later(STEP_S, self._poll)

    def stop(self) -> None:
        """Repair nothing more."""
        self._is_watching = False

    def _poll(self) -> None:
        if not self._is_watching:
            return
        self._injector.later(STEP_S, self._poll)
        nodes = [self._world.nodes[node_id] for node_id in self._hosts.ledgers]
        if not all(node.is_listening for node in self._world.present.values()):
            return
        if not any(node.driver.database_guard.source_health.doubt(Ledger.name) for node in nodes):
            self._injector.operate()
            return
        kept = next((node for node in nodes if node.disk is self._kept), None) or max(
            nodes, key=lambda node: (not node.driver.refused_copy, self._is_intact(node.node_id), node.driver.applied)
        )
        self._kept = kept.disk
        if found := kept.driver.view.database_results.differences([Ledger.name]).get(Ledger.name):
            others = (node_id for node_id in found.differing if node_id != kept.node_id)
            if wrong := next(filter(self._injector.is_expendable, others), 0):
                self._rebuild(wrong)

    def _is_intact(self, node_id: int) -> bool:
        rows = self._hosts.databases[node_id].rows
        return bool(rows) and not strays_in(rows)

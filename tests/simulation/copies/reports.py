"""Remember the reports that each node has received about its data, even if the node forgets them."""

from collections.abc import Sequence

import attrs

from tests.simulation.machines.databases import Ledger
from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input
from txvbcast.core.replication.database_results import database_id
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.memory import Disk
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import DatabaseDifference, Entry

_LEDGER_ID = database_id(Ledger.name)


@attrs.frozen
class Report:
    """A result of a check, with the disks that the compared members had when the first node learned of it."""

    found: DatabaseDifference
    disks: dict[int, Disk]


class Reports(SimObserver):
    """Follows the differences that each node learns of, and the transactions that it ignores."""

    def __init__(self) -> None:
        self._latest: dict[int, tuple[Disk, Report]] = {}
        self._reports: dict[DatabaseDifference, Report] = {}
        self._ignoring: set[int] = set()

    def doubt(self, node: SimNode) -> str:
        """Return why a node must know that its snapshot is no good copy, or an empty string."""
        if node.node_id in self._ignoring:
            return "it ignores a manager that it does not list as removed"
        disk, report = self._latest.get(node.node_id, (None, None))
        if report is None or disk is not node.disk:
            return ""
        found, is_witness = report.found, node.node_id in self.world.witnesses
        runners = map(self.world.nodes.__getitem__, node.driver.view.links) if is_witness else [node]
        remaining = {node_id for node_id, each in report.disks.items() if self.world.disks[node_id] is each}
        blamed = remaining.intersection(found.differing)
        if len(remaining) < 2 or not blamed or not any(map(_runs_ledger, runners)):
            return ""
        is_blamed = is_witness or node.node_id in blamed or found.differing == found.compared
        return f"the check at seq {found.seq} has blamed nodes {sorted(blamed)}" if is_blamed else ""

    def on_life(self, node: SimNode) -> None:
        self._ignoring.discard(node.node_id)
        if node.node_id in self.world.witnesses:  # it stores no report
            self._latest.pop(node.node_id, None)

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        is_excused = _runs_ledger(node) or node.driver.resource_managers.removed or node.node_id in self.world.witnesses
        labels = labels_of(entry.flight) if entry.flight and not (dead or is_excused) else ()
        if any(label.rm == Ledger.name for label in labels):
            self._ignoring.add(node.node_id)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        result = node.driver.view.database_results.results.get(_LEDGER_ID)
        if result is None or not (found := result.difference):
            return
        if found not in self._reports:
            self.world.note(f"{'reported' if found.differing else 'repaired'} at seq {found.seq}: {found.differing}")
            has_disk, numbers = node.driver.view.database_results.has_disk, found.disks or ()
            current = (each for each, disk in zip(found.compared, numbers, strict=False) if has_disk(each, disk))
            disks = {each: self.world.disks[each] for each in current if self._is_seen(node, each)}
            self._reports[found] = Report(found, disks)
        self._latest[node.node_id] = node.disk, self._reports[found]

    def _is_seen(self, node: SimNode, member: int) -> bool:
        """Return whether a node knows the disk that a member has now."""
        seen = node.driver.view.links.get(member) or node.driver.view.table[member]
        return member == node.node_id or seen.disk_id == self.world.disks[member].disk_id


def _runs_ledger(node: SimNode) -> bool:
    return Ledger.name in node.driver.resource_managers.names

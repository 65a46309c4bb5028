"""Remember what corruption checks have told each node, even if the node itself forgets it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import attrs

from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input, ScanChanged
from txvbcast.core.replication.database_results import database_id
from txvbcast.sim.copies.ledgers import strays_in
from txvbcast.sim.copies.limits import CopyLimit
from txvbcast.sim.machines.databases import Ledger, SimDatabase
from txvbcast.sim.node import SimNode
from txvbcast.sim.watch import Watcher
from txvbcast.wire.messages import DatabaseDifference, SnapshotChecksum, Standing

_LEDGER_ID = database_id(Ledger.name)


def _latest_report(node: SimNode) -> DatabaseDifference | None:
    result = node.driver.view.database_results.results.get(_LEDGER_ID)
    return result.difference if result and result.difference else None


@attrs.define(eq=False)
class Knowledge:
    """The reports that one node has received, across its restarts.

    :ivar is_reported: whether a report has blamed its database for stray rows that it still has.
    :ivar blamed: the members that the reports blame. A check that misses a compared member adds none that is intact.
    :ivar is_forgotten: whether such a report was lost, because all nodes that knew it were down at once.
    :ivar has_many_contents: whether the latest report rests on three or more different contents.
    """

    latest: DatabaseDifference | None = None
    is_reported: bool = False
    blamed: set[int] = attrs.field(factory=set)
    is_forgotten: bool = False
    has_many_contents: bool = False

    @property
    def limit(self) -> CopyLimit | None:
        """The reason why the node cannot know that its database differs, if there is one."""
        if self.is_reported:
            return None
        return CopyLimit.FORGOTTEN if self.is_forgotten else CopyLimit.NOT_REPORTED

    @property
    def are_all_reported(self) -> bool:
        """Whether all compared databases are blamed, and one fault cannot explain their contents."""
        return self.latest is not None and self.has_many_contents and self.blamed >= set(self.latest.compared)


class Reports(Watcher):
    """Follows the differences that each node learns of.

    :param databases: the database of each node, by its ID.
    """

    def __init__(self, databases: Mapping[int, SimDatabase]) -> None:
        self._databases = databases
        self._known: dict[int, Knowledge] = defaultdict(Knowledge)
        self._had_master: set[int] = set()
        self._contents: dict[int, set[SnapshotChecksum]] = defaultdict(set)  # by the seq of the check
        self._with_many_contents: set[DatabaseDifference] = set()

    def of(self, node_id: int) -> Knowledge:
        """Return what a node has been told."""
        return self._known[node_id]

    def limit_of_backup(self, node_id: int) -> CopyLimit | None:
        """Return why a node's backup cannot warn of its stray rows. Only a master repeats a report after a restart."""
        return self.of(node_id).limit or (None if node_id in self._had_master else CopyLimit.NO_MASTER_YET)

    def is_intact(self, node_id: int) -> bool:
        """Return whether a node's database has no stray row."""
        return node_id not in self._databases or not strays_in(self._databases[node_id].rows)

    def healthy_members(self, asked: SimNode, peer: int) -> tuple[int, ...]:
        """Return the members besides ``peer`` that a node knows to be normal and unblamed, and to run the manager."""
        view, blamed = asked.driver.view, self.of(asked.node_id).blamed
        linked = sorted(view.dispatched_table.normal.intersection(view.links, self.world.serving) - blamed - {peer})
        normal = (self.world.nodes[each] for each in linked if view.standing_of(each) is Standing.NORMAL)
        return tuple(node.node_id for node in normal if Ledger.name in node.driver.resource_managers.names)

    def forget(self, node_id: int) -> None:
        """Discard the knowledge of a node that has lost its data directory."""
        self._known.pop(node_id, None)

    def on_life(self, node: SimNode) -> None:
        self._had_master.discard(node.node_id)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if node.driver.view.master:
            self._had_master.add(node.node_id)
        if type(event) is ScanChanged and (own := dict(event.sums).get(Ledger.name)):
            self._contents[own.seq].add(own)
        known, found = self._known[node.node_id], _latest_report(node)
        if found and found != known.latest:
            self._learn(node.node_id, known, found)

    def on_death(self, node: SimNode) -> None:
        if not any(map(_latest_report, self.world.alive)):
            for node_id, known in self._known.items():
                self._known[node_id] = Knowledge(is_forgotten=known.is_forgotten or known.is_reported)

    def _learn(self, node_id: int, known: Knowledge, found: DatabaseDifference) -> None:
        blamed = set(found.differing)
        if known.latest is not None and found.checksums < len(found.compared):
            cleared = set(known.latest.compared) - known.blamed
            if all(map(self.is_intact, cleared & blamed)):
                blamed -= cleared
        if node_id in found.differing:
            known.is_reported |= not self.is_intact(node_id)
        else:
            known.is_reported = False
        if blamed != known.blamed and self.world.nodes[node_id].driver.view.term is not None:
            self.world.note(f"{'reported' if blamed else 'repaired'} at seq {found.seq}: {sorted(blamed)}")
        known.has_many_contents = self._has_many_contents(found, known)
        known.latest, known.blamed, known.is_forgotten = found, blamed, False

    def _has_many_contents(self, found: DatabaseDifference, known: Knowledge) -> bool:
        """Judge a report by the nodes' scans instead of its own field. The master learns it first."""
        is_kept = known.has_many_contents and found.checksums < len(found.compared)
        is_found = min(found.checksums, len(self._contents[found.seq])) > 2
        if found.differing == found.compared and (is_kept or is_found):
            self._with_many_contents.add(found)
        return found in self._with_many_contents

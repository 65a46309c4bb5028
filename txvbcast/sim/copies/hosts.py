"""Give each node of a copy run its database, and check that a normal member has all rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from typing import Final

from txvbcast.core.base.effects import Effect, ReadSnapshot
from txvbcast.core.base.inputs import Input, NewDiskReady
from txvbcast.core.base.journal import BOOTSTRAP_SEQ
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.copies.ledgers import CopiedLedger, Dump, GroupedLedger, strays_in
from txvbcast.sim.copies.limits import CopyLimit
from txvbcast.sim.copies.options import CopyOptions, Omission
from txvbcast.sim.copies.reports import Reports
from txvbcast.sim.copies.transfers import Transfers
from txvbcast.sim.machines.databases import INITIAL_ROW, Ledger, Row, SimDatabase
from txvbcast.sim.node import SimNode
from txvbcast.sim.watch import Watcher

#: The longest time that a call takes without a fault. With group commit, transactions must queue up.
CALL_S: Final = 0.01
GROUPED_CALL_S: Final = 0.05


class DatabaseHosts(Watcher):
    """The databases of a run. Each outlives its node's process and data directory.

    :ivar databases: the database of each node, by its ID. Those of the bootstrap members begin with a row.
    :ivar ledgers: the latest resource manager of each node, unless that process omits it.
    """

    def __init__(self, options: CopyOptions, random: Random) -> None:
        self.databases: dict[int, SimDatabase] = {}
        self.ledgers: dict[int, CopiedLedger] = {}
        self.reports = Reports(self.databases)
        self.transfers = Transfers(self.reports)
        self._options = options
        self._random = random
        self._committed: set[Row] = set()
        self._are_flaky = True

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        others, kind = world.further_managers, GroupedLedger if self._options.group_commit else CopiedLedger
        world.further_managers = lambda: [*others(), kind(self)]
        members = [node_id for node_id in world.disks if node_id not in world.witnesses]
        self.databases |= {node_id: SimDatabase(world.disks[node_id], [INITIAL_ROW]) for node_id in members}
        if self._options.omission is Omission.FROM_THE_START:
            world.omitted_managers[self._random.choice(members)] = {Ledger.name}

    def on_life(self, node: SimNode) -> None:
        self.ledgers.pop(node.node_id, None)
        for ledger in node.managers:
            if isinstance(ledger, CopiedLedger):
                database = self.databases.setdefault(node.node_id, SimDatabase(node.disk))
                database.is_flaky = self._are_flaky
                ledger.attach(node, database, self._random, GROUPED_CALL_S if self._options.group_commit else CALL_S)
                self.ledgers[node.node_id] = ledger

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        """Load the initial row by hand, as the manual asks, if only a node without the manager can serve a new disk."""
        if type(event) is not NewDiskReady or node.node_id in self.ledgers or event.peer not in self.ledgers:
            return
        rows, sends_snapshot = self.databases[event.peer].rows, ReadSnapshot in map(type, effects)
        if not (rows or sends_snapshot or self.reports.healthy_members(node, event.peer)):
            self.world.exemptions[CopyLimit.SOURCE_OMITS.value] += 1
            rows.append(INITIAL_ROW)

    def set_fault(self, node_id: int, fault: str) -> None:
        """Begin a ``hang`` or an ``outage`` of a node's database, or end it with an empty string."""
        self.databases[node_id].fault = fault
        if node_id in self.ledgers and (node := self.world.nodes[node_id]).running:
            node.clock.callLater(0.0, self.ledgers[node_id].report)

    def stop_faults(self) -> None:
        """Let all databases work reliably."""
        self._are_flaky = False
        for node_id, database in self.databases.items():
            database.is_flaky = False
            self.set_fault(node_id, "")

    def unfinished(self) -> Iterator[str]:
        """Describe each view that is still open."""
        for node_id, ledger in self.ledgers.items():
            if ledger.views and self.world.nodes[node_id].running:
                yield f"invariant 46: node {node_id} keeps a view of its database open"

    # --- as the observer of the ledgers ---

    def on_commit(self, row: Row) -> None:
        """Record the row of a committed transaction."""
        self._committed.add(row)

    def dump_of(self, node: SimNode, rows: list[Row]) -> Dump:
        """Label the rows that a node dumps now."""
        return self.transfers.dump_of(node, rows)

    def on_load(self, node: SimNode, before: list[Row], dump: Dump) -> None:
        """Check a dump that replaces the rows ``before`` in a node's database."""
        self.transfers.on_load(node, before, dump)

    # --- the rows ---

    def mismatch(self, rows: list[Row], seq: int, *, may_be_ahead: bool = False) -> str:
        """Describe how the rows up to entry ``seq``, apart from stray ones, differ from those that are committed.

        :param may_be_ahead: accept rows after the last one that any member's database has committed. The backup of a
            node without the manager has them while the other members are behind.
        """
        strays = strays_in(rows)
        found = [row for row in rows if row[0] <= seq and row not in strays]
        expected = [INITIAL_ROW, *sorted(row for row in self._committed if row[0] <= seq)]
        if may_be_ahead:
            last = max(self._committed, default=INITIAL_ROW)
            expected += sorted({row for row in found if row > last})
        if lacking := sorted(set(expected).difference(found)):
            return f"lacks {len(lacking)} of {len(expected)} rows, beginning with {lacking[0]}"
        return "" if found == expected else "has rows twice or out of order"

    def check_members(self) -> None:
        """Require that the database of each normal member has all rows up to its node's position."""
        for node_id, ledger in self.ledgers.items():
            node = self.world.nodes[node_id]
            if not (node.is_listening and node.driver.view.is_normal and node.driver.applied > BOOTSTRAP_SEQ):
                continue
            if problem := self.mismatch(ledger.database.rows, node.driver.applied):
                where = f"node {node_id} is normal at seq {node.driver.applied}"
                raise Violation(f"invariant 59: {where}, but its database {problem}")

    def on_end(self) -> None:
        self.check_members()

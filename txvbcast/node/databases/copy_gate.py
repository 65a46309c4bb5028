"""Withhold a node's snapshot from members and backups while it may be wrong or incomplete.

Log entries are never withheld: they are the same on every node, whatever its managers have made of them.
"""

from collections.abc import Callable

from txvbcast.core.base.inputs import Input, SnapshotWanted
from txvbcast.node.databases.doubt_record import DoubtRecord
from txvbcast.node.databases.dump_waits import DumpWaits, RetriedDump
from txvbcast.node.databases.extra_snapshots import ExtraSnapshots
from txvbcast.node.databases.memory_doubt import MemoryDoubt
from txvbcast.node.databases.source_health import SourceHealth


class CopyGate:
    """The reasons why one node gives no copy of its data.

    A snapshot that was on disk during a difference may still have the wrong data after the repair. A data node then
    replaces it with a new dump, and a witness with another member's snapshot.

    :param step: passes an input to the replica.
    """

    def __init__(
        self,
        extra: ExtraSnapshots,
        health: SourceHealth,
        memory: MemoryDoubt,
        record: DoubtRecord,
        waits: DumpWaits,
        step: Callable[[Input], None],
    ) -> None:
        self._rules = extra.rules
        self._health = health
        self._memory = memory
        self._waits = waits
        self._step = step
        self._record = record
        self._replacement: RetriedDump | None = None

    def doubt(self) -> str:
        """Return why even a new snapshot would be no good copy, and what to do, or an empty string."""
        if names := self._health.managers.omitted:
            return (
                f"node {self._health.view.node_id} has met data of resource manager {names[0]}, which it does not "
                "run; add that to its resource_managers, and restart it; only if you are removing the manager from all "
                "nodes, list it with 'plugin: removed'"
            )
        if difference := self._difference():
            self._record.update(snapshot_seq=self._rules.latest().seq or self._record.saved.snapshot_seq)
            self._replacement = None
            return difference
        if self._health.view.config.witness and 0 < self._rules.latest().seq <= self._record.saved.snapshot_seq:
            return "this witness has yet to replace the snapshot that it held during a difference; use a data node"
        return ""

    def memory_doubt(self) -> str:
        """Return the reason to doubt the data in memory, which includes the key-value store, or an empty string."""
        return self._memory.reason()

    def _difference(self) -> str:
        health = self._health
        if health.view.config.witness:  # it does not know whose snapshot it holds
            found = health.view.database_results.differences(health.run_by_members())
            doubts = [f"the databases of resource manager {name} differ" for name in found]
        else:
            doubts = [doubt for name in health.managers.databases.calls if (doubt := health.doubt(name))]
        if doubts:
            return f"{doubts[0]}; repair that first (see docs/operations/databases.md#differing-databases)"
        return self._memory.reason()

    def withheld(self) -> str:
        """Return why the snapshot on disk is sent to no member, or an empty string."""
        if doubt := self.doubt():
            return doubt
        if not self._record.saved.snapshot_seq or self._health.view.config.witness or self._waits.needs_entries():
            return ""  # those entries need a quorum, which may need the member that asks
        self._replacement = self._replacement or self._waits.retried()
        if not self._replacement.is_ready():
            return self._replacement.problem or "a new dump must first replace the one from before the repair"
        self._record.update(snapshot_seq=0)
        self._replacement = None
        return ""

    def is_healthy(self) -> bool | None:
        """Return whether a backup should prefer this node or avoid it, or None if there is no reason for either."""
        view, managers = self._health.view, self._health.managers
        if view.config.witness or self.doubt() or managers.databases.outage:
            return False  # it can take no new snapshot
        if not self._health.run_by_members().isdisjoint(managers.ignored):
            return False
        return True if self._rules.copies_need_snapshot and view.is_normal else None

    def poll(self) -> None:
        """Notice a difference, and replace the snapshot after its end. Call this periodically."""
        self._memory.poll()
        if self.withheld() and self._health.view.config.witness and not self._difference():
            self._step(SnapshotWanted())

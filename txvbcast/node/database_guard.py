"""Keep a doubtful database from voting and from being copied, with the parts in :mod:`txvbcast.node.databases`."""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from txvbcast.core.base.inputs import Input
from txvbcast.core.replica import Replica
from txvbcast.data_node import DataNode
from txvbcast.node.corruption_check import CorruptionCheck
from txvbcast.node.databases.copy_checks import CopyChecks
from txvbcast.node.databases.copy_gate import CopyGate
from txvbcast.node.databases.doubt_record import DoubtRecord
from txvbcast.node.databases.doubts import DatabaseDoubts
from txvbcast.node.databases.dump_waits import DumpWaits
from txvbcast.node.databases.memory_doubt import MemoryDoubt
from txvbcast.node.databases.new_disks import NewDisks
from txvbcast.node.databases.source_health import SourceHealth
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.node.peer_links import Transport
from txvbcast.node.snapshots.snapshotter import Snapshotter
from txvbcast.runtime.clock import Clock


class GuardHost(DataNode, Protocol):
    """The parts of the driver that :class:`DatabaseGuard` uses. It may create ``corruption_check`` later."""

    replica: Replica
    resource_managers: ResourceManagers
    snapshotter: Snapshotter
    corruption_check: CorruptionCheck
    is_starting: bool


class DatabaseGuard:
    """The parts that judge a node's databases. It also answers the databases' questions about the cluster.

    :param timeouts: the clock for timeouts that judge a peer.
    :param step: passes an input to the replica.
    :ivar doubts: knows why this node's databases are in doubt.
    :ivar source_health: knows whose databases are doubtful.
    :ivar dump_waits: lets backups wait for a dump.
    :ivar copy_gate: knows why this node gives no copy of its data.
    :ivar new_disks: lets members with a new disk wait for a dump.
    """

    def __init__(
        self,
        host: GuardHost,
        network: Transport,
        record: DoubtRecord,
        clock: Clock,
        timeouts: Clock,
        step: Callable[[Input], None],
    ) -> None:
        self._host = host
        view, managers, snapshotter, extra = host.view, host.resource_managers, host.snapshotter, host.snapshotter.extra
        self.doubts = DatabaseDoubts(view, managers, network.peer_settings, record)
        health = SourceHealth(view, managers, network.peer_settings, network.peer_managers, self.doubts)
        self.source_health = health
        checks = CopyChecks(host, health, self._latest_check, lambda: snapshotter.dump_bytes, clock)
        self.dump_waits = DumpWaits(extra, health, checks, host.replica.journal, timeouts)
        self.copy_gate = CopyGate(extra, health, MemoryDoubt(host, record), record, self.dump_waits, step)
        self.new_disks = NewDisks(extra.rules, health, self.dump_waits, step, snapshotter.sender.reject_later)
        for name, calls in managers.databases.calls.items():
            calls.other_voters, calls.is_dispensable = self._other_voters, self._is_dispensable
            calls.refusal = partial(self.doubts.refusal, name)
        for groups in managers.groups.values():
            groups.is_staying = lambda: not view.is_away

    def poll_differences(self) -> None:
        """React to changes of the members that bear on a difference between their databases."""
        self.doubts.poll()
        self._host.corruption_check.repeat_if_due(self.doubts.awaiting_check())

    def _latest_check(self) -> tuple[int, float]:
        return self._host.corruption_check.on_demand

    def _is_dispensable(self) -> bool:
        view = self._host.view
        return not self._host.is_starting and view.has_quorum and not view.unsafe_without(view.node_id)

    def _other_voters(self) -> set[int]:
        view = self._host.view
        return {node_id for node_id, _, is_witness in view.dispatched_table.cohort if not is_witness} - {view.node_id}

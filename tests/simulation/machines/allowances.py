"""The time that injected faults and scarce resources allow a cluster, for the machines that a task needs."""

from collections.abc import Collection, Iterable

from tests.simulation.machines.impairments import MachineFaults, Machines
from tests.simulation.machines.scarcity import LOAD_MAX, WRITE_TIMEOUT_S, Scarcity
from txvbcast.core.base import epochs
from txvbcast.core.base.journal import label_bytes, payload_bytes
from txvbcast.core.replication.compaction import ROW_BYTES
from txvbcast.sim.base.cpu import STEP_S
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import between

#: The time to recover from several faults at once: heartbeat timeouts, plus a multiple of the injected slowness.
RECOVERY_TIMEOUTS = 10
RECOVERY_FACTOR = 60
#: The time for one request, in the same units.
REQUEST_TIMEOUTS = 3
REQUEST_FACTOR = 16
#: The slowness that a hung disk counts as, in heartbeat timeouts. The cluster waits for it before it carries on.
HUNG_DISK_TIMEOUTS = 0.25
#: A member may take this multiple of the time that its spare resources need for its backlog.
BACKLOG_FACTOR = 2
#: The steps and messages with which a member handles one entry.
STEPS_PER_ENTRY = 10


class Allowances:
    """Remembers each machine's faults and backlog since the cluster last recovered, because their effects last.

    :ivar leaders: the nodes that were a master or a candidate in that time. A slow one may stay.
    """

    def __init__(self, world: Cluster, machines: Machines, scarcity: Scarcity) -> None:
        self.leaders: set[int] = set()
        self._world = world
        self._machines = machines
        self._scarcity = scarcity
        self._timeout_s = world.config.heartbeat.timeout_s
        self._faults: dict[int, set[MachineFaults]] = {}
        self._backlog_s: dict[int, float] = {}
        self._recovered_s: dict[int, float] = {}  # when each machine last had to be current
        self.reset()

    def reset(self) -> None:
        """Forget the faults that have ended."""
        self._faults = {node_id: set() for node_id in self._machines.faults}
        self._backlog_s = dict.fromkeys(self._faults, 0.0)
        current = (k for k in self._machines.connected() - self._machines.cut_nodes() if self.load(k) <= LOAD_MAX)
        now_s = self._world.clock.seconds()
        self._recovered_s.update({k: now_s for k in current if not self._machines.faults[k].active()})
        self.leaders.clear()
        self.note_faults()

    def note_faults(self) -> None:
        """Remember the current faults and backlogs."""
        for node_id, faults in self._machines.faults.items():
            self._faults[node_id].add(faults)
        for node_id in self._scarcity.scarce_nodes:
            self._backlog_s[node_id] = max(self._backlog_s[node_id], self._catch_up_s(node_id))
        self.note_leaders()

    def note_image(self, node_id: int, earlier: Allowances) -> None:
        """Remember a machine's faults at the VM snapshot to which it returns. Its slow writes are pending again."""
        self._faults[node_id] |= earlier._faults[node_id]

    def note_leaders(self) -> None:
        """Remember the current masters and candidates."""
        for node_id in self._machines.connected():
            self.leaders.add(epochs.master_of(self._world.nodes[node_id].driver.replica.journal.promised))

    def load(self, node_id: int) -> float:
        """Return the fraction of a machine's capacity that the clients need."""
        return self._scarcity.load(node_id, len(self._faults))

    def latency_s(self, node_id: int, between_stops: bool = False) -> float:
        """Return the longest time that a machine now adds to a round trip. See :meth:`slowness_s` for the flag."""
        faults = self._machines.faults[node_id]
        if between_stops:
            faults = faults.between_stops(RECOVERY_TIMEOUTS * self._timeout_s)
        return faults.latency_s + self._scarcity.latency_s(node_id)

    def slowness_s(self, nodes: Iterable[int], between_stops: bool = False) -> float:
        """Return the longest time that one of these machines has added to a round trip with one sync and one apply.

        :param between_stops: whether to ignore the stops between which a cluster has the time to recover.
        """

        def slowness_s(faults: MachineFaults) -> float:
            if between_stops:
                faults = faults.between_stops(RECOVERY_TIMEOUTS * self._timeout_s)
            hung_s = faults.disk_hangs * HUNG_DISK_TIMEOUTS * self._timeout_s
            return faults.slowness_s + hung_s + self._world.longest_apply_s

        return max((max(map(slowness_s, self._faults[k])) + self._scarcity.latency_s(k) for k in nodes), default=0.0)

    def backlog_s(self, nodes: Iterable[int]) -> float:
        """Return the time within which these machines must clear their backlogs."""
        return BACKLOG_FACTOR * max((self._backlog_s[node_id] for node_id in nodes), default=0.0)

    def recovery_s(self, nodes: Collection[int], between_stops: bool = False) -> float:
        """Return the time within which a task that needs these machines must be possible again."""
        slowness_s = self.slowness_s(nodes, between_stops)
        return RECOVERY_TIMEOUTS * self._timeout_s + RECOVERY_FACTOR * slowness_s + self.backlog_s(nodes)

    def request_s(self, nodes: Iterable[int]) -> float:
        """Return the time within which a request that needs these machines must succeed."""
        return REQUEST_TIMEOUTS * self._timeout_s + REQUEST_FACTOR * self.slowness_s(nodes)

    def is_steady(self) -> bool:
        """Return whether no slowness has been able to make a connected machine look failed, or its disk stalled."""
        connected, heartbeat = self._machines.connected(), self._world.config.heartbeat
        latencies = [max(each.latency_s for each in self._faults[k]) + self._scarcity.latency_s(k) for k in connected]
        writes = [each.sync_s + each.disk_stalls.stop_s for k in connected for each in self._faults[k]]
        return max([sum(sorted(latencies)[-2:]), *writes]) < heartbeat.timeout_s - 2 * heartbeat.interval_s

    def _catch_up_s(self, node_id: int) -> float:
        """Return the time that a machine's spare resources need for its queues, and the log or snapshot it lacks."""
        world, scarcity, node = self._world, self._scarcity, self._world.nodes[node_id]
        tail, work_s = node.driver.replica.journal.tail, 0.0
        if scarcity.cpu_quota:
            work_s += (
                STEP_S
                * STEPS_PER_ENTRY
                * (len(between(world.applied, tail)) + len(node.cpu.waiting))
                / scarcity.cpu_quota
            )
        if scarcity.bytes_per_s:
            size_bytes = log_bytes(world, tail)
            if any(disk.begin > tail for disk in world.disks.values()):
                size_bytes += scarcity.ballast_bytes + sum(len(each.payload) for each in world.outcomes)
            queued_bytes = world.network.queued_bytes(node_id)
            queued_bytes += sum(_waiting_bytes(other) for other in world.alive if other is not node)
            # Nodes that fill a link with copies must not gain time by it.
            size_bytes += min(queued_bytes, size_bytes + self._offered_bytes(node_id))
            work_s += size_bytes / scarcity.bytes_per_s
        return work_s / (1 - self.load(node_id))

    def _offered_bytes(self, node_id: int) -> int:
        """Return the size of the writes that clients have submitted, and that may not have reached a machine yet."""
        since_s = max(0.0, self._recovered_s.get(node_id, 0.0) - WRITE_TIMEOUT_S)
        steady_bytes = round(self._scarcity.load_bytes_per_s * (self._world.clock.seconds() - since_s))
        return steady_bytes + sum(len(each.payload) for each in self._world.outcomes if each.began_s >= since_s)


def _waiting_bytes(node: SimNode) -> int:
    """Return the size of a node's uncommitted writes. They pile up in an outage, and are sent at once after it."""
    coordinator = node.driver.replica.coordinator
    flights = [each.core.flight.items for each in coordinator.in_progress.values()]
    flights += [each.items for _, each in coordinator.forwarding.in_progress.values()]
    waiting_bytes = coordinator.queues.size_bytes + coordinator.queue_forwarding.size_bytes
    return waiting_bytes + sum(len(item) for items in flights for item in items)


def log_bytes(world: Cluster, seq: int) -> int:
    """Return the size of the committed log after ``seq``."""
    return sum(payload_bytes(entry) + label_bytes(entry) + ROW_BYTES for entry in between(world.applied, seq))

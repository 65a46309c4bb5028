"""Scarce resources: a CPU quota, a bandwidth, and a steady load that can come near either.

The resources are small rather than the load large, so that a run takes little real time.

Memory and send buffers are unlimited.
"""

from random import Random

import attrs
from zope.interface import implementer

from txvbcast.interfaces import IResourceManager, Tx
from txvbcast.sim.base.cpu import STEP_S
from txvbcast.sim.base.managers import SimManager
from txvbcast.sim.base.network import PACKET_BYTES
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: The fraction of a machine's capacity up to which it must catch up.
LOAD_MAX = 0.6
#: The interval and the timeout of the steady load's writes.
WRITE_INTERVAL_S = 0.2
WRITE_TIMEOUT_S = 10.0
#: The steps and messages per second and member that a master needs for all clients of a run with lasting faults.
STEPS_PER_MEMBER = 140
#: The bytes per second that a member receives for the other clients of such a run.
OTHER_BYTES_PER_S = 20_000


@attrs.frozen
class Scarcity:
    """The resources and the steady load of a run. A resource of 0 is unlimited.

    :ivar scarce_nodes: the machines that have these limits.
    :ivar cpu_quota: the fraction of each ``cpu_period_s`` for which a process may compute.
    :ivar bytes_per_s: the bandwidth that the connections to a machine share.
    :ivar write_bytes: the size of each write of the steady load.
    :ivar ballast_bytes: the size that this load adds to each snapshot.
    """

    scarce_nodes: tuple[int, ...] = ()
    cpu_quota: float = 0.0
    cpu_period_s: float = 0.1
    bytes_per_s: int = 0
    write_bytes: int = PACKET_BYTES
    ballast_bytes: int = 0

    @classmethod
    def draw(cls, random: Random, nodes: int) -> Scarcity:
        """Draw a load, and for one machine or all a quota, a bandwidth or both."""
        every = tuple(range(1, nodes + 1))
        drawn = cls(random.choice([every, (random.choice(every),)]))
        resource = random.choice(["cpu", "link", "link", "both"])
        if resource != "link":
            quota = round(_cpu_needed(nodes) / random.choice([0.3, 0.4, 0.45, 0.49, 0.59, 0.9]), 4)
            drawn = attrs.evolve(drawn, cpu_quota=quota, cpu_period_s=random.choice([0.1, 0.1, 0.25]))
        if resource != "cpu":
            drawn = attrs.evolve(drawn, write_bytes=random.choice([12_000, 20_000]), ballast_bytes=300_000)
            load = random.choice([0.3, 0.3, 0.35, 0.4, 0.45, 0.59, 0.8])
            drawn = attrs.evolve(drawn, bytes_per_s=round(drawn.load_bytes_per_s / load))
        if drawn.load(drawn.scarce_nodes[0], nodes) > LOAD_MAX and random.random() < 2 / 3:
            return attrs.evolve(drawn, scarce_nodes=(random.choice(every),))  # the others must still serve
        return drawn

    @property
    def load_bytes_per_s(self) -> float:
        """The bandwidth that a current member needs."""
        return self.write_bytes / WRITE_INTERVAL_S + OTHER_BYTES_PER_S

    def load(self, node_id: int, nodes: int) -> float:
        """Return the fraction of a machine's scarcer resource that the clients need.

        It is computed and not measured, so that a node cannot excuse itself by wasting the resource.
        """
        needs = ((_cpu_needed(nodes), self.cpu_quota), (self.load_bytes_per_s, self.bytes_per_s))
        return max((need / has for need, has in needs if has and node_id in self.scarce_nodes), default=0.0)

    def latency_s(self, node_id: int) -> float:
        """Return the time for which a message may wait for a machine's next period, and behind one write."""
        if node_id not in self.scarce_nodes:
            return 0.0
        return (self.cpu_quota and self.cpu_period_s) + (self.bytes_per_s and self.write_bytes / self.bytes_per_s)


def _cpu_needed(nodes: int) -> float:
    return STEPS_PER_MEMBER * nodes * STEP_S


@implementer(IResourceManager)
class Ballast(SimManager):
    """A resource manager that discards its transactions, and whose snapshot is always ``state``."""

    name = "ballast"
    required_mode = "broadcast"

    def __init__(self, state: bytes) -> None:
        self.applied_seq = 0
        self._state = state

    def prepare(self, tx: Tx) -> bool:
        return True

    def commit(self, tx: Tx) -> bytes:
        return b""

    def abort(self, tx: Tx) -> None:
        pass

    def snapshot(self) -> bytes:
        return self._state

    def restore(self, state: bytes, seq: int) -> None:
        assert state == self._state, "the snapshot was altered"


class Resources(SimObserver):
    """Imposes a :class:`Scarcity` until the faults end.

    The steady load does not wait for results. Like a load balancer, it prefers the nodes that are normal.

    :ivar commits_s: the times at which its writes were acknowledged.
    """

    def __init__(self, scarcity: Scarcity) -> None:
        self.scarcity = scarcity
        self.commits_s: list[float] = []
        self._has_ended = False

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        scarcity, others = self.scarcity, world.further_managers
        state = Random(0).randbytes(max(1, scarcity.ballast_bytes))  # an empty state would prevent snapshots
        world.further_managers = lambda: [*others(), Ballast(state)]
        for node_id in scarcity.scarce_nodes:
            world.clock.post(0.0, world.note, f"scarce at node {node_id}")
            if scarcity.bytes_per_s:
                world.network.inbound_bytes_per_s[node_id] = scarcity.bytes_per_s
        world.clock.post(1.0, self._write, 0)

    def on_life(self, node: SimNode) -> None:
        if node.node_id in self.scarcity.scarce_nodes and not self._has_ended:
            node.cpu.limit(self.scarcity.cpu_quota, self.scarcity.cpu_period_s)

    def on_fault(self, what: str) -> None:
        if what == "peace":
            self._has_ended = True
            self.world.network.inbound_bytes_per_s.clear()
            for node in self.world.alive:
                node.cpu.limit(0.0, self.scarcity.cpu_period_s)

    def _write(self, number: int) -> None:
        if self._has_ended:
            return
        self.world.clock.post(WRITE_INTERVAL_S, self._write, number + 1)
        running = [node for node in self.world.serving.values() if node.able]
        connected = [node for node in running if node.driver.view.has_quorum]
        if nodes := [node for node in connected if node.driver.view.is_normal] or connected or running:
            node = nodes[number % len(nodes)]
            node.deliver(self._submit, node, (b"load %d" % number).ljust(self.scarcity.write_bytes))

    def _submit(self, node: SimNode, payload: bytes) -> None:
        result = node.driver.submit(Ballast.name, payload, timeout_s=WRITE_TIMEOUT_S)
        result.addCallbacks(lambda _: self.commits_s.append(self.world.clock.seconds()), lambda _: None)

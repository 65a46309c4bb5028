"""An in-memory cluster with the key-value store, for unit tests of client programs."""

from random import Random

from txvbcast.client import lock_recipes
from txvbcast.client.async_kv import Lease
from txvbcast.client.session_driver import CONNECT_S
from txvbcast.config import ProtocolConfig
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.service import KeyValueService
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.sim.client_links import ClientConditions, ClientLinks
from txvbcast.sim.node import SimNode
from txvbcast.testing.cluster import MemoryCluster
from txvbcast.testing.memory_client import ClientProcess, MemoryClient
from txvbcast.testing.simulation import ApplicationNode
from txvbcast.wire import arguments


class _StoreNode(ApplicationNode):
    def make_resource_managers(self, config: ProtocolConfig) -> ResourceManagers:
        managers = super().make_resource_managers(config)
        self.kv_managers.append(self.observed.manager)  # which gives the node a lessor
        return managers


class _StorePorts(ClientLinks):
    def on_life(self, node: SimNode) -> None:
        super().on_life(node)
        later = node.assembled.environment.turn.at_end
        store = KeyValueService(node.driver, node.kv_managers[0], node.clock, node.assembled.leases, later)
        self.connections[node.node_id].key_values = {store.name: store}


class KeyValueCluster(MemoryCluster[KeyValueManager]):
    """A running cluster with the key-value store, to which Twisted clients connect without sockets or a reactor.

    Each node has a machine of its own. Pauses and partitions also affect the clients on that machine, but a crash ends
    only the node. Time is virtual, and passes only while a method waits.

    :param nodes: the number of nodes. Their IDs start at 1, and their names are ``node1``, ``node2`` and so on.
    :param seed: determines the delays of the network and the disks, and the IDs of leases.
    """

    def __init__(self, nodes: int = 3, *, seed: int = 0) -> None:
        self._ports = _StorePorts(Random(f"clients {seed}"), ClientConditions(silent_death=0.0))
        self._processes: list[ClientProcess] = []
        super().__init__(KeyValueManager, nodes, seed=seed)

    def _start(self) -> None:
        self.simulation.node_class = _StoreNode
        self.simulation.observers.add(self._ports)
        self._ports.on_world(self.simulation)
        super()._start()

    def client(self, node: int | None = None) -> MemoryClient:
        """Connect a new client, and return it. Pass its calls to :meth:`wait`.

        :param node: the node on whose machine the client runs, and to which it connects first. By default, the client
            runs on a machine that is never paused and reaches every node.
        :raises Unreachable: no node has accepted the client.
        """
        if node is not None and self.simulation.node(node).running:
            self._running(node)
        process = ClientProcess(len(self._processes) + 1, self._ports, node or 0)
        self._processes.append(process)
        self.wait(process.client.start(CONNECT_S))
        return process.client

    def kill(self, client: MemoryClient) -> None:
        """Kill a client's process. Its timers never fire, and its leases remain until they expire."""
        client._process.kill()

    def expire(self, lease: Lease | int) -> None:
        """End a lease now, as its expiry would. Its holder finds out by its next renewal.

        :param lease: a lease, such as ``lock.lease``, or its ID.
        :raises Aborted: the lease does not exist.
        """
        lease_id = lease.id if isinstance(lease, Lease) else arguments.count("lease", lease)
        client = self.client()  # which finds a node that has a quorum
        try:
            self.wait(client._run(lock_recipes.revoke("kv", lease_id, CONNECT_S)))
        finally:
            self.kill(client)

    def pause(self, node: int, *, announce: bool = False) -> None:
        """Freeze a node and the clients on its machine until :meth:`resume`, as a hypervisor would.

        :param announce: whether the node first announces an absence. The freeze follows at once, so call
            :meth:`announce` and :meth:`advance` instead if clients should have time to react.
        :raises Unsafe: if the cluster cannot tolerate the announced absence. The machine then keeps running.
        """
        super().pause(node, announce=announce)
        for process in self._processes:
            if process.machine == node:
                process.clock.freeze()

    def resume(self, node: int) -> None:
        """Let a paused machine continue, and end its node's absence."""
        super().resume(node)
        self._thaw_clients(node)

    def crash(self, node: int) -> None:
        """Kill a node. The clients on its machine keep running, or continue if it was paused."""
        super().crash(node)
        self._thaw_clients(node)

    def heal(self) -> None:
        """End all partitions."""
        super().heal()
        for process in self._processes:
            process.flush()

    def _thaw_clients(self, node: int) -> None:
        for process in self._processes:
            if process.machine == node:
                process.clock.thaw()
                process.flush()

    def _has_recovered(self) -> bool:
        if not self._processes:
            return super()._has_recovered()
        # Clients can keep the cluster from ever being idle.
        return bool(self.master) and all(port.usable()[0] for port in self._ports.connections.values())

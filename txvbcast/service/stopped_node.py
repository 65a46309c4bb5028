"""The placeholder for a node whose store is not open yet."""

from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.service.components import Components
from txvbcast.service.running_node import NodeCallbacks, make_node
from txvbcast.store.memory import Disk, MemoryStore


class StoppedNode:
    """Stands in for the running node during a repair, and while the managers with a database start.

    :ivar driver: a halted driver without data, so that callers see a stopped node.
    :ivar network: the network of ``driver``, which is never started.
    """

    def __init__(self, components: Components, resource_managers: ResourceManagers, callbacks: NodeCallbacks) -> None:
        empty, stored = MemoryStore.open(Disk(""), components.reactor, float)
        self.network, assembled = make_node(components, empty, stored, resource_managers, callbacks)
        self.driver = assembled.driver
        self.driver.halt()

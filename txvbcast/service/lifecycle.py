"""The state of a started service, and the order in which it shuts down."""

import os

import attrs
from twisted.internet.defer import succeed
from twisted.logger import Logger

from txvbcast.monotonic import MonotonicReactor
from txvbcast.service.api_servers import ApiServers
from txvbcast.service.components import Components
from txvbcast.service.repair import Repair
from txvbcast.service.running_node import RunningNode
from txvbcast.service.stopped_node import StoppedNode

log = Logger()


@attrs.frozen
class Started:
    """The running components of a service. They are kept after shutdown, so that the status remains available.

    :ivar node: the node, or the placeholder that precedes it.
    :ivar api: the client-facing ports, or None until the node has replayed its log.
    :ivar process_id: the process that started the node, to detect use after a fork.
    """

    node: RunningNode | StoppedNode
    api: ApiServers | None = None
    process_id: int = attrs.field(factory=os.getpid, init=False)


async def shut_down(components: Components, started: Started | None) -> None:
    """Stop the parts of a node one after another.

    ``MultiService`` does not fit here, because it does not wait for one child before it stops the next.
    """
    node_id = components.config.node_id
    node, api = (None, None) if started is None else (started.node, started.api)
    if node is not None and node.driver.is_starting:  # the start must not continue during the shutdown
        node.driver.halt()
        node.driver.resource_managers.databases.halt()
    if isinstance(node, Repair):
        await node.stop()
    if isinstance(node, RunningNode):
        await node.actions.stop()  # First, so that the results of running commands still reach the log.
    drained = succeed(None) if api is None else api.drain(f"node {node_id} is stopping")
    if components.expiry_monitor is not None:
        components.expiry_monitor.stop()
    await components.adapters.stop()
    await drained
    if isinstance(node, RunningNode):
        node.permit.stop()
        node.progress.stop()
        await node.assembled.stop()
        node.driver.halt()  # Fails outstanding requests, while their clients are still connected.
        if api is not None:
            await api.close()
        await node.network.stop()
    if node is not None:  # before the data directory is unlocked, which lets another process start its managers
        await node.driver.resource_managers.databases.stop(components.clock)
    if isinstance(node, RunningNode):
        await node.store.close()
    await components.hooks.stop()
    components.timeouts.stop_sampling()
    if isinstance(components.reactor, MonotonicReactor):
        components.reactor.stop_watching()
    log.info("node {node_id} has stopped", node_id=node_id)

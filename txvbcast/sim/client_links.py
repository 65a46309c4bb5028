"""Simulated connections between clients and nodes, with delays, resets and stalls.

The node's end of each connection runs the production code of the client port.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Protocol

import attrs
import msgspec

from txvbcast.api.native.registry import ClientConnections
from txvbcast.api.native.session import OUTSTANDING_MAX, ClientConnection, PortInfo
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.sim.base.network import CLUSTER_ID
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.client_messages import AskWork, CastVotes, ClientMessage, NodeLine, Work
from txvbcast.wire.codec import FrameDecoder, encode_frame

#: Offset added to client IDs, so that they differ from node IDs in the hash of all traffic that identifies a run.
CLIENT_IDS = 1000
#: Template for a node's client address. These addresses are never dialled.
ADDRESS = "192.0.2.{}:8411"


@attrs.frozen
class ClientConditions:
    """The quality of client connections. Times are in seconds, and probabilities range from 0 to 1.

    :ivar link_break: the probability that sending a message resets the connection and drops the data in transit.
    :ivar clog: the probability that sending a message stalls the connection for up to ``clog_s``.
    :ivar silent_death: the probability that a client is not notified of a node's crash, because the host died too.
    """

    delay_min_s: float = 0.0002
    delay_max_s: float = 0.002
    link_break: float = 0.0
    clog: float = 0.0
    clog_s: float = 3.0
    silent_death: float = 0.3


class ClientEnd(Protocol):
    """The client side of a simulated connection."""

    number: int

    def opened(self, link: int) -> None:
        """Handle an established connection."""

    def closed(self, link: int, reason: str) -> None:
        """Handle a connection that closed or could not be established."""

    def received(self, link: int, message: ClientMessage) -> None:
        """Handle a message from the node."""


@attrs.define(eq=False)
class SimConnection:
    """One client's connection to one incarnation of a node.

    :ivar up: whether the connection accepts new messages.
    :ivar lost: whether messages that are already in transit are dropped.
    :ivar client_open: whether the client still receives events for this connection.
    """

    caller: ClientEnd
    link: int
    node: SimNode
    at_node: ClientConnection | None = None
    up: bool = True
    lost: bool = False
    client_open: bool = True
    clogged_until_s: float = 0.0
    arrival_s: dict[bool, float] = attrs.field(factory=lambda: {True: 0.0, False: 0.0})
    to_node: FrameDecoder[ClientMessage] = attrs.field(factory=lambda: FrameDecoder(family=CLIENTS))
    to_client: FrameDecoder[ClientMessage] = attrs.field(factory=lambda: FrameDecoder(family=CLIENTS))


class ClientLinks(SimObserver):
    """The client ports of all simulated nodes, and the network between them and their clients."""

    def __init__(self, random: Random, conditions: ClientConditions) -> None:
        self.random = random
        self.conditions = conditions
        self.connections: dict[int, ClientConnections] = {}
        self._connections: dict[tuple[int, int], SimConnection] = {}

    @property
    def addresses(self) -> list[str]:
        """The client addresses of all nodes, as endpoint strings."""
        return [f"tcp:{ADDRESS.format(node_id)}" for node_id in self.world.nodes]

    def on_life(self, node: SimNode) -> None:
        """Start accepting simulated client connections when a node starts."""
        config = node.driver.config
        context = node.driver.replica.context

        def nodes() -> tuple[NodeLine, ...]:
            known = {member.id: member.name for member in context.members}
            return tuple(
                NodeLine(node_id, name, ADDRESS.format(node_id) if node_id in self.world.nodes else "")
                for node_id, name in known.items()
            )

        port_info = PortInfo(
            cluster_id=CLUSTER_ID,
            cluster_name="simulated",
            node_id=node.node_id,
            payload_bytes_max=config.limits.payload,
            outstanding_max=min(config.limits.pending, OUTSTANDING_MAX),
            clients_max=config.limits.clients,
            nodes=nodes,
            heartbeat_timeout_ms=round(config.heartbeat.timeout_s * 1000),
        )
        external = [manager for manager in node.managers if isinstance(manager, ExternalManager)]
        later = node.assembled.environment.turn.at_end
        connections = self.connections[node.node_id] = ClientConnections(node.driver, (), port_info, later, external)
        if config.witness:
            connections.reject_as_witness()

    def on_members(self, node: SimNode) -> None:
        """Send the new node list to the node's clients."""
        if node.node_id in self.connections:
            self.connections[node.node_id].send_node_list()

    def on_stop(self, node: SimNode) -> None:
        """Notify the node's clients that it is shutting down."""
        self.connections[node.node_id].leave(f"node {node.node_id} stops")

    def on_death(self, node: SimNode) -> None:
        """Close the crashed node's connections. Clients are not notified if the host died too."""
        for connection in [each for each in self._connections.values() if each.node is node]:
            connection.lost = self.random.random() < 0.5
            if self.random.random() >= self.conditions.silent_death:
                self._end(connection, "the node has died")
            connection.up = False

    def stop_faults(self) -> None:
        """Stop injecting faults, and close the connections whose node crashed without the client noticing."""
        self.conditions = attrs.evolve(self.conditions, link_break=0.0, clog=0.0, silent_death=0.0)
        for connection in self._connections.values():
            if not connection.up:
                self.world.clock.post(0.0, self._ended, connection, "there is no such host")

    # --- the client's end --------------------------------------------------------------------

    def dial(self, caller: ClientEnd, link: int, address: str) -> None:
        """Connect to a node. This also succeeds if the node is frozen, because its kernel accepts the connection."""
        node_id = 1 + self.addresses.index(address)
        self.world.clock.post(self._transit_s(), self._accept, caller, link, node_id)

    def _accept(self, caller: ClientEnd, link: int, node_id: int) -> None:
        node = self.world.nodes[node_id]
        connection = SimConnection(caller, link, node)
        self._connections[caller.number, link] = connection
        if not node.running:
            self._end(connection, "connection refused")
            return
        node.deliver(self._open, connection)
        self._carry(connection, False, self._opened, connection)

    def _open(self, connection: SimConnection) -> None:
        def send_to_client(message: ClientMessage) -> None:
            self._send_to_client(connection, message)

        connections = self.connections[connection.node.node_id]
        connection.at_node = connections.open(send_to_client, lambda: self._end(connection, "the node hung up"))

    def _opened(self, connection: SimConnection) -> None:
        if connection.client_open:
            connection.caller.opened(connection.link)

    def send(self, caller: ClientEnd, link: int, message: ClientMessage) -> None:
        """Send a message to the node. The message is silently dropped if the connection is already broken."""
        connection = self._connections.get((caller.number, link))
        if connection is not None and self._can_carry(connection):
            data = self._note(connection, True, message)
            self._carry(connection, True, self._to_node, connection, data)

    def close(self, caller: ClientEnd, link: int) -> None:
        """Close the client's end. The node notices after it has received the messages in transit."""
        connection = self._connections.pop((caller.number, link), None)
        if connection is not None:
            connection.client_open = False
            self._carry(connection, True, self._gone, connection)

    # --- the node's end --------------------------------------------------------------------------

    def _send_to_client(self, connection: SimConnection, message: ClientMessage) -> None:
        if connection.node.running and self._can_carry(connection):
            data = self._note(connection, False, message)
            self._carry(connection, False, self._to_client, connection, data)

    def _to_node(self, connection: SimConnection, data: bytes) -> None:
        connection.node.deliver(self._read, connection, data)

    def _read(self, connection: SimConnection, data: bytes) -> None:
        assert connection.at_node is not None
        for message in connection.to_node.feed(data):
            connection.at_node.received(message)

    def _to_client(self, connection: SimConnection, data: bytes) -> None:
        for message in connection.to_client.feed(data):
            if connection.client_open:
                connection.caller.received(connection.link, message)

    def _gone(self, connection: SimConnection) -> None:
        if connection.node.running:
            connection.node.deliver(self._close_connection, connection)

    def _close_connection(self, connection: SimConnection) -> None:
        if connection.at_node is not None:
            connection.at_node.gone()

    # --- the network ------------------------------------------------------------------------------

    def _can_carry(self, connection: SimConnection) -> bool:
        """Randomly inject a connection reset or stall, and return whether the next message can still be sent."""
        if not connection.up:
            return False
        chance, conditions = self.random.random(), self.conditions
        if chance < conditions.link_break:
            connection.lost = True
            self._end(connection, "the connection was reset")
            self._gone(connection)
            return False
        if chance < conditions.link_break + conditions.clog:
            connection.clogged_until_s = self.world.clock.seconds() + self.random.random() * conditions.clog_s
        return True

    def _end(self, connection: SimConnection, reason: str) -> None:
        """Shut the connection down. The client notices after it has received the messages in transit."""
        connection.up = False
        self._post(connection, False, self._ended, connection, reason)

    def _ended(self, connection: SimConnection, reason: str) -> None:
        if connection.client_open:
            connection.client_open = False
            del self._connections[connection.caller.number, connection.link]
            connection.caller.closed(connection.link, reason)

    def _carry(self, connection: SimConnection, to_node: bool, handle: Callable[..., None], *args: Any) -> None:
        self._post(connection, to_node, self._arrive, connection, handle, args)

    def _arrive(self, connection: SimConnection, handle: Callable[..., None], args: tuple[Any, ...]) -> None:
        if not connection.lost:
            handle(*args)

    def _post(self, connection: SimConnection, to_node: bool, handle: Callable[..., None], *args: Any) -> None:
        """Schedule a delivery, preserving the order in each direction."""
        now_s = self.world.clock.seconds()
        at_s = max(now_s + self._transit_s(), connection.arrival_s[to_node], connection.clogged_until_s)
        connection.arrival_s[to_node] = at_s
        self.world.clock.post(at_s - now_s, handle, *args)

    def _transit_s(self) -> float:
        return self.random.uniform(self.conditions.delay_min_s, self.conditions.delay_max_s)

    def _note(self, connection: SimConnection, to_node: bool, message: ClientMessage) -> bytes:
        data = encode_frame(message)
        client, node_id = CLIENT_IDS + connection.caller.number, connection.node.node_id
        sender, to = (client, node_id) if to_node else (node_id, client)
        hashed = data
        if isinstance(message, AskWork | CastVotes | Work):  # no seed determines a registration ID
            hashed = encode_frame(msgspec.structs.replace(message, life=""))
        self.world.network.note(sender, to, True, hashed)
        return data

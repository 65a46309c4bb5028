"""Simulated nodes that serve the three real ports, and in-memory connections to them."""

from collections import Counter
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionLost
from twisted.python.failure import Failure

from tests.fuzz.frames import Transport
from tests.kv.model.reference import Reference
from txvbcast.api.etcd import server as etcd
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.http.app import HttpApi
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.native.protocol import ClientPort
from txvbcast.api.native.registry import ClientConnections
from txvbcast.api.native.session import PortInfo
from txvbcast.config import KvConfig, LeasesConfig
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.service import KeyValueService
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entry

#: The length of a reactor turn. If turns took no time, no client could act during work that takes several of them.
TURN_S = 0.001
#: The unread output above which a connection pauses its producer.
BUFFER_BYTES = 600
#: The interval at which an HTTP watch reports its position.
KEEP_ALIVE_S = 0.2


class Ports(SimObserver):
    """An observer that gives each node a key-value service and its ports, and feeds the log to the reference model.

    :ivar factories: the protocol factories of each node's current process, by node ID and port name.
    """

    def __init__(self, reference: Reference, counts: Counter[str]) -> None:
        self.reference, self.counts = reference, counts
        self.factories: dict[int, dict[str, Any]] = {}

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.further_managers = lambda: (KeyValueManager(),)
        world.leases_config = LeasesConfig(hold_max_s=1.0)

    def on_life(self, node: SimNode) -> None:
        driver, node_id, (kv,) = node.driver, node.node_id, node.managers
        clock: Any = node.clock
        call_later = clock.callLater
        clock.callLater = lambda delay_s, *call: call_later(delay_s or TURN_S, *call)
        turn = EndOfTurnQueue(clock)

        node.kv_config = KvConfig(history_changes=self.reference.history_changes)
        service = KeyValueService(driver, kv, clock, node.assembled.leases, turn.at_end)

        backend = Backend(driver=driver, kv=service, cluster_id=1, node_id=node_id, addresses=dict)
        site = HttpApi(driver, node_id, clock, service, limits=HttpLimits(keep_alive_s=KEEP_ALIVE_S)).site
        site.timeOut = None  # the simulator's timers cannot be reset
        info = PortInfo(
            cluster_id="c0ffee",
            cluster_name="model",
            node_id=node_id,
            payload_bytes_max=1 << 20,
            outstanding_max=1000,
            clients_max=100,
            nodes=lambda: (),
            heartbeat_timeout_ms=400,
        )
        self.factories[node_id] = {
            "etcd": EtcdPort(etcd.methods(backend, clock), {}, clock, turn=turn),
            "http": site,
            "native": ClientPort(ClientConnections(driver, [service], info, turn.at_end), clock, turn=turn),
        }

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        self.reference.apply(entry, dead)

    def on_restore(self, node: SimNode, seq: int) -> None:
        self.counts["snapshots installed"] += bool(node.managers[0].store.last_applied)  # not at a restart


class Connection(Transport):
    """The server's transport of an in-memory connection, which applies back-pressure as a TCP transport does."""

    def __init__(self, ports: Ports, node: SimNode, port: str) -> None:
        super().__init__(IPv4Address("TCP", "127.0.0.1", 40000))
        self.node = node
        self._counts, self._port = ports.counts, port
        self._requests, self._responses = bytearray(), bytearray()
        self._is_reading, self._is_full = True, False
        self._protocol = ports.factories[node.node_id][port].buildProtocol(self.getPeer())
        self._protocol.makeConnection(self)

    # --- for the server ---

    def write(self, data: bytes) -> None:
        self._responses += data
        if len(self._responses) > BUFFER_BYTES and self.producer is not None:
            self._counts[f"{self._port} pauses"] += not self._is_full
            self._is_full = True
            self.producer.pauseProducing()

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))

    def pauseProducing(self) -> None:
        self._is_reading = False

    def resumeProducing(self) -> None:
        self._is_reading = True

    # --- for the client ---

    @property
    def is_closed(self) -> bool:
        """Whether the node has crashed, or has closed the connection and all of its output has been read."""
        return not self.node.running or (self.disconnecting or self.ended) and not self._responses

    def send(self, data: bytes) -> None:
        """Queue data for the server, which receives it in :meth:`exchange`."""
        self._requests += data

    def exchange(self, size_bytes: int) -> bytes:
        """Deliver the queued data if the server is reading, and return up to ``size_bytes`` of its output."""
        if self._requests and self._is_reading and self.node.running and not self.disconnecting:
            requests, self._requests = bytes(self._requests), bytearray()
            self._protocol.dataReceived(requests)
        data = bytes(self._responses[:size_bytes])
        del self._responses[:size_bytes]
        if self._is_full and not self._responses and self.node.running:
            self._is_full = False
            if self.producer is not None:
                self.producer.resumeProducing()
        return data

    def close(self) -> None:
        """Drop the connection, with any data in transit."""
        if self.node.running:
            if self.producer is not None:
                self.producer.stopProducing()
            self._protocol.connectionLost(Failure(ConnectionLost()))

"""The client-facing ports of real nodes: connection limits, announced absences and clock skew."""

import contextlib
import os
import socket
from collections import Counter
from typing import Any
from unittest import SkipTest, mock

from tests.blackbox import machine
from tests.cluster.running import ClusterCase, endpoint
from tests.tiers import extended, thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.api.fd_limits import allow_open_files
from txvbcast.client import blocking
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.client_messages import ClientHello, ClientMessage, Refused, Welcome
from txvbcast.wire.codec import FrameDecoder, encode_frame

#: The number of simultaneous clients beyond a node's limit.
EXCESS_CLIENTS = 200
#: A low value for ``limits.clients``.
CLIENT_LIMIT = 6


def client_address(node: LocalNode) -> tuple[str, int]:
    """Return the address of a node's native port."""
    client = load(node.config).listen.client
    return client.host, client.port


def first_message(connection: socket.socket) -> ClientMessage:
    """Return the first message that the node sends."""
    decoder: FrameDecoder[ClientMessage] = FrameDecoder(family=CLIENTS)
    while chunk := connection.recv(65536):
        for message in decoder.feed(chunk):
            return message
    raise ConnectionError("the node closed the connection without sending a message")


@extended
class ConnectionBurstTests(ClusterCase):
    """The cluster is insecure, so that a client's first bytes are its ClientHello."""

    closed = False

    def test_clients_beyond_the_limit_are_rejected_with_a_reason_and_the_node_list(self) -> None:
        self.start()
        node = self.cluster[3]
        allowed = load(node.config).protocol.limits.clients
        allow_open_files(allowed + EXCESS_CLIENTS + 100)
        hello = encode_frame(ClientHello(1, 1, "crowd"))
        with contextlib.ExitStack() as held:
            node.freeze()
            connections = [
                held.enter_context(socket.create_connection(client_address(node), TIMEOUT_S))
                for _ in range(allowed + EXCESS_CLIENTS)
            ]
            for connection in connections:
                connection.sendall(hello)
            node.thaw()
            received = [first_message(connection) for connection in connections]
        self.assertEqual(Counter(map(type, received)), {Welcome: allowed, Refused: EXCESS_CLIENTS})
        for message in received:
            if isinstance(message, Refused):
                self.assertIn("limits.clients allows", message.reason)
                self.assertEqual(len(message.nodes), 3)


@extended
class PortsTests(ClusterCase):
    def connect(self, *seeds: LocalNode) -> blocking.Client:
        """Connect a client that tries these nodes first."""
        return blocking.connect(*map(endpoint, seeds), tls=self.cluster.credentials)

    @thorough
    def test_all_clients_fail_over_if_the_remaining_nodes_have_just_enough_slots(self) -> None:
        """Standby links must give up their slots."""
        cluster = self.make()
        for node in cluster.nodes.values():
            node.config.write_text(f"{node.config.read_text()}\nlimits:\n  clients: {CLIENT_LIMIT}\n")
        self.run_cluster()
        seeds = list(cluster.nodes.values())
        with contextlib.ExitStack() as held:
            clients = [
                held.enter_context(self.connect(*seeds[k % 3 :], *seeds[: k % 3])) for k in range(2 * CLIENT_LIMIT)
            ]
            for _ in range(3):  # a blocking client maintains its links only during calls
                self.assertEqual({client.status()["node_id"] for client in clients}, {1, 2, 3})
            cluster[3].kill()
            found = Counter(client.status(TIMEOUT_S)["node_id"] for client in clients)
            self.assertEqual(found, {1: CLIENT_LIMIT, 2: CLIENT_LIMIT})
        self.restart(3)
        self.wait_home()

    def test_inactive_node_is_not_ready_and_redirects_clients(self) -> None:
        self.start()
        node = self.cluster[2]
        self.assertTrue(node.api.get("/readyz").field("ready", bool))
        change = node.api.send("POST", "/v1/inactive", body={"kind": "migrate_out", "expected_ms": 60_000})
        self.assertFalse(self.is_ready(node))
        self.assertTrue(node.api.get("/healthz").field("alive", bool))
        with self.connect(node) as client:
            self.assertNotEqual(client.node_id, 2)
        node.api.send("DELETE", f"/v1/inactive/{change.field('change_id', int)}")
        self.wait_until("node 2 is ready again", lambda: self.is_ready(node))

    def is_ready(self, node: LocalNode) -> bool:
        """Return whether a node's ``/readyz`` succeeds."""
        try:
            return node.api.get("/readyz").field("ready", bool)
        except CommandError:
            return False

    def test_events_arrive_exactly_once_across_a_failover_despite_clock_skew(self) -> None:
        library = machine.faketime_library()
        if library is None or machine.lack("stepped clock"):
            raise SkipTest(machine.lack("stepped clock"))
        cluster = self.make()
        for node, offset in zip(cluster.nodes.values(), ("+0", "-7200", "+7200"), strict=True):
            clock = cluster.directory / f"node{node.node_id}.offset"
            clock.write_text(offset)
            with mock.patch.dict(os.environ, machine.clock_environment(library, str(clock))):
                node.start()
        self.wait_home()
        for first in (1, 2):
            with self.connect(cluster[first]) as client:
                self.check_event_stream(client, first)

    def check_event_stream(self, client: blocking.Client, first: int) -> None:
        """Check a client's event stream while its node is frozen without an announcement."""
        events = client.events()
        self.assertEqual(client.node_id, first)
        self.run_absence(3)
        received = self.receive_until(events, "node_normal", 3)
        self.cluster[first].freeze()
        failover_node = client.status()["node_id"]
        self.assertNotEqual(failover_node, first)
        received += self.receive_until(events, "node_failed", first)
        self.cluster[first].thaw()
        received += self.receive_until(events, "node_normal", first)
        self.run_absence(3)
        received += self.receive_until(events, "node_normal", 3)
        changes = [(event.kind, event.document["node_id"]) for event in received if event.kind.startswith("node_")]
        away = [("node_inactive", 3), ("node_catching_up", 3), ("node_normal", 3)]
        failed = [("node_failed", first), ("node_catching_up", first), ("node_normal", first)]
        self.assertEqual(changes, [*away, *failed, *away])
        self.wait_home()

    def run_absence(self, node_id: int) -> None:
        """Announce an absence, and end it."""
        api = self.cluster[node_id].api
        change = api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 1000}, wait_s=10.0)
        api.send("DELETE", f"/v1/inactive/{change.field('change_id', int)}")

    def receive_until(self, events: blocking.Events, kind: str, node_id: int) -> list[Any]:
        """Return the events up to and including the first one of this kind about this node."""
        received = []
        while not received or (received[-1].kind, received[-1].document["node_id"]) != (kind, node_id):
            event = events.wait(TIMEOUT_S)
            self.assertIsNotNone(event, f"expected {kind} of node {node_id}, got {received}")
            received.append(event)
        return received

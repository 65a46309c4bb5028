"""The ports for programs of real nodes: crowds, a node that will be away, clocks that differ."""

from __future__ import annotations

import contextlib
import os
import socket
from collections import Counter
from typing import Any
from unittest import SkipTest, mock

from tests.blackbox import machine
from tests.cluster.running import ClusterCase, endpoint
from tests.tiers import extended
from txvbcast.api.fd_limits import allow_open_files
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.client import blocking
from txvbcast.config.file import load
from txvbcast.wire.client_messages import ClientHello, ClientMessage, Refused, Welcome
from txvbcast.wire.codec import CLIENTS, FrameDecoder, encode_frame

#: So many programs more than a node lets in connect at once.
MORE = 200
#: For a cluster in which clients find few places.
PLACES = 6


def client_address(node: LocalNode) -> tuple[str, int]:
    """Where a node listens for clients."""
    client = load(node.config).listen.client
    return client.host, client.port


def first_message(connection: socket.socket) -> ClientMessage:
    """What a node says first."""
    decoder: FrameDecoder[ClientMessage] = FrameDecoder(family=CLIENTS)
    while piece := connection.recv(65536):
        for message in decoder.feed(piece):
            return message
    raise ConnectionError("the node has ended the connection without a word")


@extended
class CrowdTests(ClusterCase):
    """Three nodes, whose clients begin with what counts here."""

    closed = False

    def test_crowd(self) -> None:
        """Of many that greet at the same moment all are let in that may; the others hear why, and where to go."""
        self.start()
        node = self.cluster[3]
        allowed = load(node.config).protocol.limits.clients
        allow_open_files(allowed + MORE + 100)
        hello = encode_frame(ClientHello(1, 1, "crowd"))
        with contextlib.ExitStack() as held:
            node.freeze()
            connections = [
                held.enter_context(socket.create_connection(client_address(node), TIMEOUT_S))
                for _ in range(allowed + MORE)
            ]
            for connection in connections:
                connection.sendall(hello)
            node.thaw()
            heard = [first_message(connection) for connection in connections]
        self.assertEqual(Counter(map(type, heard)), {Welcome: allowed, Refused: MORE})
        for message in heard:
            if isinstance(message, Refused):
                self.assertIn("limits.clients allows", message.reason)
                self.assertEqual(len(message.nodes), 3)


@extended
class PortsTests(ClusterCase):
    """Three nodes."""

    def connect(self, *seeds: LocalNode) -> blocking.Client:
        """A client that tries these nodes first."""
        return blocking.connect(*map(endpoint, seeds), tls=self.cluster.credentials)

    def test_as_many_clients_as_two_nodes_take(self) -> None:
        """When the third one dies all of them find a place: links that were only kept ready make room."""
        cluster = self.make()
        for node in cluster.nodes.values():
            node.config.write_text(f"{node.config.read_text()}\nlimits:\n  clients: {PLACES}\n")
        self.run_cluster()
        seeds = list(cluster.nodes.values())
        with contextlib.ExitStack() as held:
            clients = [held.enter_context(self.connect(*seeds[k % 3 :], *seeds[: k % 3])) for k in range(2 * PLACES)]
            for _ in range(3):  # a client looks after its links while it is asked something
                self.assertEqual({client.status()["node_id"] for client in clients}, {1, 2, 3})
            cluster[3].kill()
            found = Counter(client.status(TIMEOUT_S)["node_id"] for client in clients)
            self.assertEqual(found, {1: PLACES, 2: PLACES})
        self.restart(3)
        self.wait_home()

    def test_a_node_that_will_be_away(self) -> None:
        """It says that it is not ready, and a client that knows only this one finds the others."""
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
        """Whether a load balancer would send anything there."""
        try:
            return node.api.get("/readyz").field("ready", bool)
        except CommandError:
            return False

    def test_clocks_that_differ(self) -> None:
        """A client that changes nodes hears what has happened, and nothing twice, however wrong their clocks are."""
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
                self.follow_past(client, first)

    def follow_past(self, client: blocking.Client, first: int) -> None:
        """Follow events while the node in use stops without a word."""
        events = client.events()
        self.assertEqual(client.node_id, first)
        self.be_away(3)
        heard = self.hear(events, "node_normal", 3)
        self.cluster[first].freeze()
        gone_from = client.status()["node_id"]
        self.assertNotEqual(gone_from, first)
        heard += self.hear(events, "node_failed", first)
        self.cluster[first].thaw()
        heard += self.hear(events, "node_normal", first)
        self.be_away(3)
        heard += self.hear(events, "node_normal", 3)
        told = [(event.kind, event.document["node_id"]) for event in heard if event.kind.startswith("node_")]
        away = [("node_inactive", 3), ("node_catching_up", 3), ("node_normal", 3)]
        failed = [("node_failed", first), ("node_catching_up", first), ("node_normal", first)]
        self.assertEqual(told, [*away, *failed, *away])
        self.wait_home()

    def be_away(self, node_id: int) -> None:
        """Announce an absence, and end it."""
        api = self.cluster[node_id].api
        change = api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 1000}, wait_s=10.0)
        api.send("DELETE", f"/v1/inactive/{change.field('change_id', int)}")

    def hear(self, events: blocking.Events, kind: str, node_id: int) -> list[Any]:
        """What is told up to an event."""
        heard = []
        while not heard or (heard[-1].kind, heard[-1].document["node_id"]) != (kind, node_id):
            event = events.wait(TIMEOUT_S)
            self.assertIsNotNone(event, f"{kind} of node {node_id} was not told, but {heard}")
            heard.append(event)
        return heard

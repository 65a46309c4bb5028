"""A TLS-only cluster rejects invalid nodes, datagrams and clients, and both sides report the reason."""

import datetime
import http.client
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import closing
from typing import Any

from tests.cluster.running import ClusterCase, endpoint
from tests.net.samples import LOOPBACK, free_port
from tests.tiers import extended, thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.client import Credentials, Unreachable, blocking
from txvbcast.config.file import load
from txvbcast.daemon import exit_status
from txvbcast.deploy.init_files import CERTS
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.identity import NodeIdentity

#: The messages on the two ends of a connection whose CAs differ.
UNTRUSTED_PEER = "was not issued by a trusted CA; compare the CA files on both ends"
UNTRUSTED_BY_PEER = "the other end does not trust this end's CA; compare the CA files on both ends"


class RejectionCase(ClusterCase):
    """Base class for tests that inspect the log lines written after :meth:`mark`."""

    has_other_clients = True

    def mark(self) -> None:
        """Record the size of each node's log file."""
        self.written = {k: node.log.stat().st_size for k, node in self.cluster.nodes.items()}

    def lines(self, node_id: int) -> str:
        """Return the text that a node has logged since :meth:`mark`."""
        with self.cluster[node_id].log.open("rb") as log:
            log.seek(self.written[node_id])
            return log.read().decode()

    def wait_logged(self, node_id: int, what: str) -> None:
        self.wait_until(f"node {node_id} logs: {what}", lambda: what in self.lines(node_id))


@extended
class NodeCertificateTests(RejectionCase):
    def use_certificate(self, node: LocalNode, folder: str, name: str) -> None:
        """Configure a node to use the certificate and key ``name`` from ``folder``."""
        lines = node.config.read_text().splitlines(keepends=True)
        own = f"security: {{ca: {folder}/ca.pem, cert: {folder}/{name}.pem, key: {folder}/{name}-key.pem}}\n"
        node.config.write_text("".join(own if line.startswith("security:") else line for line in lines))

    def check_start_refused(self, node: LocalNode, why: str, status: int = exit_status.FAILED) -> None:
        """Check that a node exits at startup and logs ``why``."""
        self.mark()
        node.start()
        assert node.process is not None
        self.assertEqual(node.process.wait(TIMEOUT_S), status)
        node.reap()
        self.assertIn(why, self.lines(node.node_id))

    def test_node_with_invalid_credentials_or_a_removed_id_is_rejected(self) -> None:
        cluster = self.start()
        node, config, now = cluster[3], load(cluster[3].config), datetime.datetime.now(datetime.UTC)
        own, later = CertDirectory(cluster.directory / CERTS), datetime.timedelta(days=800)
        node.stop()
        self.use_certificate(node, CERTS, "node2")
        self.check_start_refused(node, "node2.pem: ")
        self.use_certificate(node, CERTS, "node3")
        for moment, why in ((now - later, "the certificate expired on"), (now + later, "is not valid before")):
            own.files("node3").certificate.unlink()  # a renewed one would be valid from its predecessor's issue
            own.files("node3").key.unlink()
            own.add_node(NodeIdentity(config.cluster_id, 3), moment, [LOOPBACK])
            self.check_start_refused(node, why)
        own.renew("node3", now)
        key = own.files("node3").key
        key.chmod(0o644)
        self.check_start_refused(node, f"{key}: ")
        key.chmod(0o600)

        other = CertDirectory(cluster.directory / "other")
        other.path.mkdir()
        other.create_ca(config.cluster_name, config.cluster_id, now)
        other.add_node(NodeIdentity(config.cluster_id, 3), now, [LOOPBACK])
        self.use_certificate(node, "other", "node3")
        self.mark()
        node.start()
        self.wait_logged(3, f"no link with node 1: the other end's certificate {UNTRUSTED_PEER}")
        self.wait_logged(1, UNTRUSTED_BY_PEER)
        node.stop()

        self.use_certificate(node, CERTS, "node3")
        cluster[1].api.send("DELETE", "/v1/members/3")
        self.check_start_refused(node, "node 3 was removed from this cluster", exit_status.REMOVED)
        self.wait_logged(1, "node 3")
        del cluster.nodes[3]


class Relay:
    """A UDP relay in front of a node's peer port, which keeps the latest datagrams.

    :ivar address: the address on which the relay listens.
    """

    def __init__(self, to: tuple[str, int]) -> None:
        self.address = (LOOPBACK, free_port())
        self.seen: deque[bytes] = deque(maxlen=10)
        self._to = to
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(self.address)
        self._thread = threading.Thread(target=self._forward, daemon=True)
        self._thread.start()

    def _forward(self) -> None:
        while datagram := self._socket.recv(65536):
            self.seen.append(datagram)
            self.send(datagram)

    def send(self, datagram: bytes) -> None:
        """Send a datagram to the node."""
        self._socket.sendto(datagram, self._to)

    def close(self) -> None:
        """Stop the relay thread by sending it an empty datagram."""
        self._socket.sendto(b"", self.address)
        self._thread.join()
        self._socket.close()


@thorough
class DatagramTests(RejectionCase):
    def test_replayed_altered_truncated_and_plaintext_datagrams_are_dropped_and_logged(self) -> None:
        cluster = self.make()
        peer = load(cluster[3].config).listen.peer
        relay = Relay((peer.host, peer.port))
        self.addCleanup(relay.close)
        before, relayed = f'name: node3\n    peer: "{peer}"', f'name: node3\n    peer: "{LOOPBACK}:{relay.address[1]}"'
        for node in cluster.nodes.values():
            text = node.config.read_text()
            self.assertIn(before, text)
            node.config.write_text(text.replace(before, relayed))
        self.run_cluster()
        self.wait_until("there are datagrams", lambda: len(relay.seen) == 10)
        self.mark()
        for change, why in (
            (lambda sealed: sealed, "is a replay or is older than the replay window"),
            (lambda sealed: sealed[:-1] + bytes((sealed[-1] ^ 1,)), "is a replay or is older than the replay window"),
            (lambda sealed: sealed[:15] + bytes((sealed[15] ^ 0x80,)) + sealed[16:], "it was altered or forged"),
            (lambda sealed: sealed[:20], "sealed datagram is 20 bytes"),
            (lambda sealed: b"VB" + sealed[2:], "the datagram is plaintext, but node 3 is TLS-only"),
        ):
            self.wait_until(f"node 3 logs: {why}", lambda change=change, why=why: self.is_logged(relay, change, why))
        kinds = ("node_inactive", "node_failed", "master_changed", "quorum_lost", "own_standing")
        self.assertEqual([self.events(k, *kinds) for k in cluster.nodes], [[], [], []])

    def is_logged(self, relay: Relay, change: Callable[[bytes], bytes], why: str) -> bool:
        """Send another invalid datagram, and return whether node 3 has logged ``why``. Its logging is rate-limited."""
        relay.send(change(relay.seen[0]))
        return why in self.lines(3)


@extended
class ClientTests(RejectionCase):
    def refusal(self, call: Callable[..., object], *args: Any, **more: Any) -> tuple[str, str]:
        """Return the kind and the message of the error that a call must raise."""
        failed = self.assertRaises(CommandError, call, *args, **more)
        return failed.kind, failed.message

    def user(self, name: str, role: str) -> Api:
        """Create a user with a token, and return an HTTP client of node 1 for that user."""
        api = self.cluster[1].api
        api.send("POST", "/v1/users", body={"name": name, "roles": [role]})
        return self.with_token(api.send("POST", "/v1/tokens", body={"user": name}).field("token", str))

    def with_token(self, token: str) -> Api:
        """Return an HTTP client of node 1 that authenticates with ``token``."""
        return Api(self.cluster[1].api.url, Credentials(self.cluster.directory / CERTS / "ca.pem", token=token))

    def test_invalid_token_and_writes_without_permission_are_rejected_and_logged(self) -> None:
        cluster = self.start()
        self.mark()
        allowed = [{"right": "write", "prefix": "app/"}]
        cluster[1].api.send("POST", "/v1/roles", body={"name": "app", "allow": allowed})
        reader, writer = self.user("reader", "read"), self.user("writer", "app")
        kind, why = self.refusal(self.with_token("wrong").get, "/v1/status")
        self.assertEqual((kind, "invalid token" in why), ("unauthenticated", True), why)
        self.wait_logged(1, "authentication failed: wrong token or password from 127.0.0.1")
        writer.send("PUT", "/v1/kv/app/x", body=b"1")
        self.assertEqual(reader.get("/v1/kv/app/x").content, b"1")
        for api, key, what in ((reader, "app/x", "user reader may not write"), (writer, "apq", "may not write 'apq'")):
            kind, why = self.refusal(api.send, "PUT", f"/v1/kv/{key}", body=b"2")
            self.assertEqual((kind, what in why, "'vbcast user grant" in why), ("forbidden", True, True), why)
            self.wait_logged(1, f"permission denied: {why}")

    def test_plaintext_clients_are_told_to_use_tls_and_reported_once_per_port(self) -> None:
        cluster = self.start()
        listen = load(cluster[1].config).listen
        for _ in range(2):
            with closing(http.client.HTTPConnection(listen.http.host, listen.http.port, TIMEOUT_S)) as connection:
                connection.request("GET", "/healthz")
                self.assertIn(b"use https://", connection.getresponse().read())
            refused = self.assertRaises(Unreachable, blocking.connect, endpoint(cluster[1]))
            self.assertIn("TLS", str(refused))
        reasons = {event["port"]: event["reason"] for event in self.events(1, "program_refused")}
        self.assertEqual(len(self.events(1, "program_refused")), 2)
        self.assertIn("because listen.http requires TLS; use https", reasons["http"])
        self.assertIn("because listen.client requires TLS", reasons["client"])
        seen = (cluster[1].status() or {})["plain_programs"]
        self.assertEqual({(each["address"], each["port"]) for each in seen}, {(LOOPBACK, "http"), (LOOPBACK, "client")})

"""Who does not belong to a closed cluster of real processes is refused, and one line on each side says why."""

from __future__ import annotations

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
from tests.tiers import extended
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.http_client import Api
from txvbcast.cli.init_files import CERTS
from txvbcast.cli.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.client import Credentials, Unreachable, blocking
from txvbcast.config.file import load
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.identity import NodeIdentity

#: What another node thinks of one that comes with these files.
OTHER_AUTHORITY = "is not of an authority that this end believes: compare the ca files of both ends"
NOT_BELIEVED = "the other end does not believe this end's authority: compare the ca files of both"


class RefusalsCase(ClusterCase):
    """A cluster whose logs are looked at from some moment on."""

    has_other_clients = True

    def mark(self) -> None:
        """They count from here."""
        self.written = {k: node.log.stat().st_size for k, node in self.cluster.nodes.items()}

    def lines(self, node_id: int) -> str:
        """What a node has logged since."""
        with self.cluster[node_id].log.open("rb") as log:
            log.seek(self.written[node_id])
            return log.read().decode()

    def wait_told(self, node_id: int, what: str) -> None:
        """Wait until a node has logged that."""
        self.wait_until(f"node {node_id} says: {what}", lambda: what in self.lines(node_id))


@extended
class Nodes(RefusalsCase):
    """Node 3 comes back with other files than its own."""

    def show(self, node: LocalNode, folder: str, name: str) -> None:
        """Have it start with those files."""
        lines = node.config.read_text().splitlines(keepends=True)
        own = f"security: {{ca: {folder}/ca.pem, cert: {folder}/{name}.pem, key: {folder}/{name}-key.pem}}\n"
        node.config.write_text("".join(own if line.startswith("security:") else line for line in lines))

    def check_start_refused(self, node: LocalNode, why: str) -> None:
        """It does not even start, and says why."""
        self.mark()
        node.start()
        assert node.process is not None
        self.assertEqual(node.process.wait(TIMEOUT_S), 1)
        node.reap()
        self.assertIn(why, self.lines(node.node_id))

    def test_files(self) -> None:
        """Whatever is wrong with them; and a removed member's, with which nothing is wrong."""
        cluster = self.start()
        node, config, now = cluster[3], load(cluster[3].config), datetime.datetime.now(datetime.UTC)
        own, later = CertDirectory(cluster.directory / CERTS), datetime.timedelta(days=800)
        node.stop()
        self.show(node, CERTS, "node2")
        self.check_start_refused(node, "node2.pem: ")
        self.show(node, CERTS, "node3")
        for moment, why in ((now - later, "the certificate expired on"), (now + later, "is not valid before")):
            own.renew("node3", moment)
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
        self.show(node, "other", "node3")
        self.mark()
        node.start()
        self.wait_told(3, f"no link with node 1: the other end's certificate {OTHER_AUTHORITY}")
        self.wait_told(1, NOT_BELIEVED)
        node.stop()

        self.show(node, CERTS, "node3")
        cluster[1].api.send("DELETE", "/v1/members/3")
        self.check_start_refused(node, "node 3 was removed from this cluster")
        self.assertIn("node 3", self.lines(1))
        del cluster.nodes[3]


class Relay:
    """Stands between the others and a node's port for datagrams, and remembers the latest.

    :ivar address: where the others send them.
    """

    def __init__(self, to: tuple[str, int]) -> None:
        self.address = (LOOPBACK, free_port())
        self.seen: deque[bytes] = deque(maxlen=10)
        self._to = to
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(self.address)
        self._thread = threading.Thread(target=self._pass_on, daemon=True)
        self._thread.start()

    def _pass_on(self) -> None:
        while datagram := self._socket.recv(65536):
            self.seen.append(datagram)
            self.send(datagram)

    def send(self, datagram: bytes) -> None:
        """Pass that on, too."""
        self._socket.sendto(datagram, self._to)

    def close(self) -> None:
        """An empty datagram ends it."""
        self._socket.sendto(b"", self.address)
        self._thread.join()
        self._socket.close()


@extended
class Datagrams(RefusalsCase):
    """Somebody is on the way of node 3's datagrams."""

    def test_on_their_way(self) -> None:
        """What was sent twice, changed or cut, or is in plain, does nothing; the log says what came."""
        cluster = self.make()
        peer = load(cluster[3].config).listen.peer
        relay = Relay((peer.host, peer.port))
        self.addCleanup(relay.close)
        before, behind = f'name: node3\n    peer: "{peer}"', f'name: node3\n    peer: "{LOOPBACK}:{relay.address[1]}"'
        for node in cluster.nodes.values():
            text = node.config.read_text()
            self.assertIn(before, text)
            node.config.write_text(text.replace(before, behind))
        self.run_cluster()
        self.wait_until("there are datagrams", lambda: len(relay.seen) == 10)
        self.mark()
        for change, why in (
            (lambda sealed: sealed, "came again, or too late to tell"),
            (lambda sealed: sealed[:-1] + bytes((sealed[-1] ^ 1,)), "came again, or too late to tell"),
            (lambda sealed: sealed[:15] + bytes((sealed[15] ^ 0x80,)) + sealed[16:], "was altered on its way"),
            (lambda sealed: sealed[:20], "a sealed datagram has 20 bytes"),
            (lambda sealed: b"VB" + sealed[2:], "node 3 heeds sealed datagrams alone"),
        ):
            self.wait_until(f"node 3 says: {why}", lambda change=change, why=why: self.is_told(relay, change, why))
        kinds = ("node_inactive", "node_failed", "master_changed", "quorum_lost", "own_standing")
        self.assertEqual([self.events(k, *kinds) for k in cluster.nodes], [[], [], []])

    def is_told(self, relay: Relay, change: Callable[[bytes], bytes], why: str) -> bool:
        """Whether node 3 has said so; one more is sent: of many the log tells fewer and fewer."""
        relay.send(change(relay.seen[0]))
        return why in self.lines(3)


class Programs(RefusalsCase):
    """Programs that know the address, and have some rights or none."""

    def refusal(self, call: Callable[..., object], *args: Any, **more: Any) -> tuple[str, str]:
        """The kind of a failure, and its words."""
        failed = self.assertRaises(CommandError, call, *args, **more)
        return failed.kind, failed.message

    def user(self, name: str, role: str) -> Api:
        """The HTTP interface of node 1 for a new user, who has a token."""
        api = self.cluster[1].api
        api.send("POST", "/v1/users", body={"name": name, "roles": [role]})
        return self.with_token(api.send("POST", "/v1/tokens", body={"user": name}).field("token", str))

    def with_token(self, token: str) -> Api:
        """The same for whoever has that."""
        return Api(self.cluster[1].api.url, Credentials(self.cluster.directory / CERTS / "ca.pem", token=token))

    def test_rights(self) -> None:
        """A wrong token; a reader who writes; a user outside his prefix."""
        cluster = self.start()
        self.mark()
        allowed = [{"right": "write", "prefix": "app/"}]
        cluster[1].api.send("POST", "/v1/roles", body={"name": "app", "allow": allowed})
        reader, writer = self.user("reader", "read"), self.user("writer", "app")
        kind, why = self.refusal(self.with_token("wrong").get, "/v1/status")
        self.assertEqual((kind, "nobody has this token" in why), ("unauthenticated", True), why)
        self.assertIn("a wrong token or password has come from 127.0.0.1", self.lines(1))
        writer.send("PUT", "/v1/kv/app/x", body=b"1")
        self.assertEqual(reader.get("/v1/kv/app/x").content, b"1")
        for api, key, what in ((reader, "app/x", "user reader may not write"), (writer, "apq", "may not write 'apq'")):
            kind, why = self.refusal(api.send, "PUT", f"/v1/kv/{key}", body=b"2")
            self.assertEqual((kind, what in why, "'vbcast user grant" in why), ("forbidden", True, True), why)
            self.assertIn(f"refused: {why}", self.lines(1))

    @extended
    def test_without_tls(self) -> None:
        """They hear what they need, and the operator from where they came, once."""
        cluster = self.start()
        listen = load(cluster[1].config).listen
        for _ in range(2):
            with closing(http.client.HTTPConnection(listen.http.host, listen.http.port, TIMEOUT_S)) as connection:
                connection.request("GET", "/healthz")
                self.assertIn(b"use https://", connection.getresponse().read())
            refused = self.assertRaises(Unreachable, blocking.connect, endpoint(cluster[1]))
            self.assertIn("TLS", str(refused))
        told = {event["port"]: event["reason"] for event in self.events(1, "program_refused")}
        self.assertEqual(len(self.events(1, "program_refused")), 2)
        self.assertIn("came without TLS to listen.http, which needs it: have it use https", told["http"])
        self.assertIn("came without TLS to listen.client, which needs it", told["client"])
        seen = (cluster[1].status() or {})["plain_programs"]
        self.assertEqual({(each["address"], each["port"]) for each in seen}, {(LOOPBACK, "http"), (LOOPBACK, "client")})

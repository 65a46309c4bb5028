"""The withdrawal of credentials, and the life of sessions, on a real cluster."""

import contextlib
import json
import re
from collections.abc import Callable
from typing import Any, Final

from tests.cli.invocation import vbcast
from tests.cluster.open_access import PORTS, OpenAccess, Secret, Viewer
from tests.cluster.running import ClusterCase
from tests.tiers import extended, thorough
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.config import ListenConfig
from txvbcast.config.file import load
from txvbcast.deploy.init_files import CERTS
from txvbcast.security.cert_dir import ADMIN, CertDirectory
from txvbcast.security.expiry import now
from txvbcast.security.identity import NodeIdentity

#: Every credential, with every way to end it.
TABLE: Final = {
    "certificate": ("revoke", "remove_user", "replace_user"),
    "token": ("remove_token", "remove_user"),
    "password": ("change_password", "remove_user"),
    "session": ("log_out", "change_password", "remove_user"),
    "node": ("revoke", "remove_member"),
}


class WithdrawalCase(ClusterCase):
    has_other_clients = True
    timeout = 600

    @property
    def certs(self) -> CertDirectory:
        return CertDirectory(self.cluster.directory / CERTS)

    def listen(self, node_id: int) -> ListenConfig:
        return load(self.cluster[node_id].config).listen

    def send(self, method: str, path: str, body: Any = None, node_id: int = 1) -> Any:
        return self.cluster[node_id].api.send(method, path, {"timeout_ms": 30_000}, body, 30).to_json()

    def catch_up(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.send("GET", "/v1/revocations", node_id=node_id)

    def vbcast(self, *words: object, code: int = ExitCode.DONE) -> str:
        return vbcast(*words, code=code, env={"VBCAST_NODE": str(self.listen(1).http)}).output

    def accepts(self, node_id: int, secret: Secret) -> bool:
        return secret.ask(self.listen(node_id), "GET", "/v1/status")[0] == 200

    def with_password(self, name: str) -> Secret:
        self.send("POST", "/v1/users", {"name": name, "roles": ["write"], "password": "secret"})
        return Secret(self.certs.files(ADMIN), login=f"{name}:secret")


@extended
class TableTests(WithdrawalCase):
    """Credentials are issued and withdrawn through node 1, and used on node 2."""

    def test_every_withdrawal_ends_access_on_every_port(self) -> None:
        self.start(2)
        self.next_node_id = 3
        spared = self.open_all("session", self.issue("session", "bystander"))
        for kind, endings in TABLE.items():
            for ending in endings:
                secret = self.issue(kind, name := f"{kind}-{ending}")
                openers = self.openers(kind, secret)
                clients = {port: self.enterContext(open_one()) for port, open_one in openers.items()}
                self.assertEqual([port for port, client in clients.items() if not client.is_served()], [], name)
                getattr(self, ending)(name, secret)
                self.catch_up(2)
                for port, client in clients.items():
                    self.assertTrue(client.stream_ends(), (name, port))
                    self.assertFalse(client.is_served(), (name, port))
                    client.close()
                    with openers[port]() as fresh:
                        self.assertFalse(fresh.is_served(), (name, port))
                if kind == "node" and ending == "revoke":
                    self.remove_member(name, secret)
                self.assertTrue(all(client.is_served() for client in spared), name)

    def open_all(self, kind: str, secret: Secret) -> list[OpenAccess]:
        return [self.enterContext(open_one()) for open_one in self.openers(kind, secret).values()]

    def openers(self, kind: str, secret: Secret) -> dict[str, Callable[[], OpenAccess]]:
        """Return a function that opens a client of node 2, for each port that accepts the credential."""
        listen, ports = self.listen(2), ["http"] if kind == "password" else PORTS
        found = {port: lambda port=port: PORTS[port](listen, secret) for port in ports}
        if kind != "node":  # a node's viewer token identifies nobody
            _, events = secret.ask(self.listen(1), "GET", "/page/live?follow=0")
            viewer = Secret(secret.files, re.findall(r'"pass": ?"([^"]+)"', events.decode())[0])
            found["dashboard"] = lambda: Viewer(listen, viewer)
        self.catch_up(2)
        return found

    def issue(self, kind: str, name: str) -> Secret:
        if kind == "node":
            node_id, self.next_node_id = self.next_node_id, self.next_node_id + 1
            peer = f"127.0.47.{node_id}:{self.listen(1).peer.port}"
            self.cluster[1].api.send("POST", "/v1/members", body={"node_id": node_id, "peer": peer}, wait_s=30)
            return Secret(self.certs.add_node(NodeIdentity(self.certs.cluster_id(), node_id), now(), []))
        if kind in ("password", "session"):
            password = self.with_password(name)
            return password if kind == "password" else password.log_in(self.listen(1))
        self.send("POST", "/v1/users", {"name": name, "roles": ["write"]})
        if kind == "certificate":
            return Secret(self.certs.add_user(name, now()))
        return Secret(self.certs.files(ADMIN), self.send("POST", "/v1/tokens", {"user": name})["token"])

    # --- the ways to end a credential ---

    def revoke(self, name: str, secret: Secret) -> None:
        self.vbcast("cert", "revoke", secret.files.certificate)

    def remove_user(self, name: str, secret: Secret) -> None:
        self.send("DELETE", f"/v1/users/{name}")

    def replace_user(self, name: str, secret: Secret) -> None:
        self.remove_user(name, secret)
        self.send("POST", "/v1/users", {"name": name, "roles": ["write"]})
        self.catch_up(2)
        listen, cause = self.listen(2), f"issued before user {name} was removed".encode()
        self.assertIn(cause, secret.ask(listen, "GET", "/v1/status")[1])
        with contextlib.closing(secret.connect(listen.etcd)) as connection:
            connection.request("POST", "/v3/kv/range", '{"key": "YQ=="}')
            self.assertIn(cause, connection.getresponse().read())

    def remove_token(self, name: str, secret: Secret) -> None:
        (token,) = self.send("GET", f"/v1/users/{name}")["tokens"]
        self.send("DELETE", f"/v1/tokens/{token['id']}")

    def change_password(self, name: str, secret: Secret) -> None:
        self.send("PUT", f"/v1/users/{name}", {"password": "another"})

    def log_out(self, name: str, secret: Secret) -> None:
        self.assertEqual(secret.ask(self.listen(1), "DELETE", "/page/session")[0], 200)

    def remove_member(self, name: str, secret: Secret) -> None:
        self.cluster[1].api.send("DELETE", f"/v1/members/{self.next_node_id - 1}", wait_s=30)


@extended
class NodeTests(WithdrawalCase):
    @thorough
    def test_sessions_outlive_restarts_but_not_the_key_of_their_issuer(self) -> None:
        self.start(3)
        password = self.with_password("eve")
        self.catch_up(3)
        session = password.log_in(self.listen(3))
        self.cluster[3].stop()
        self.cluster[2].stop()
        self.restart(2)
        self.wait_until("node 2 accepts the session", lambda: self.cluster[2].status() and self.accepts(2, session))
        self.restart(3)
        self.wait_home()
        self.assertTrue(self.accepts(1, session) and self.accepts(3, session))

        def is_linked() -> bool:
            return any(self.cluster[k].status()["members"][2]["linked"] for k in (1, 2))

        def objections() -> str:
            return json.dumps([self.cluster[k].status()["objections"] for k in (1, 2)])

        self.assertTrue(is_linked())
        self.assertIn("of node 3 revoked", self.vbcast("cert", "revoke", self.certs.files("node3").certificate))
        self.wait_until("node 3 is rejected", lambda: objections().count("the key of node 3 is revoked") == 2)
        self.assertFalse(is_linked() or self.accepts(1, session) or self.accepts(2, session))
        self.vbcast("cert", "renew", self.certs.path, "node3", "--new-key")
        self.cluster[3].api.send("POST", "/v1/reload")
        self.wait_until("node 3 is linked", is_linked)
        self.wait_home()
        session = password.log_in(self.listen(3))
        self.catch_up(1)
        self.assertTrue(self.accepts(1, session))

    def test_revoke_command_takes_a_key_id_and_rejects_other_files(self) -> None:
        self.start(1)
        eve = self.certs.add_user("eve", now())
        shown = json.loads(self.vbcast("cert", "show", self.certs.path, "--json"))["certificates"]
        (key_id,) = (each["key_id"] for each in shown if each["file"] == "eve.pem")
        other = CertDirectory(self.cluster.directory / "other")
        other.provide("other", "1234", {}, now())
        for path, code, text in (
            (self.certs.ca, ExitCode.USAGE, "cert rotate"),
            (eve.key, ExitCode.REFUSED, "specify the certificate file"),
            (other.files(ADMIN).certificate, ExitCode.REFUSED, "of cluster 1234"),
        ):
            self.assertIn(text, self.vbcast("cert", "revoke", path, code=code))
        self.vbcast("cert", "revoke", key_id.upper(), "--note", "lost laptop")
        self.vbcast("cert", "revoke", eve.certificate)
        self.assertEqual(self.vbcast("cert", "revoked").split()[-3:], [key_id, "lost", "laptop"])
        self.assertIn(b"has been withdrawn", Secret(eve).ask(self.listen(1), "GET", "/v1/status")[1])


@extended
class WitnessTests(WithdrawalCase):
    def _check_stores_equal(self) -> None:
        """Compare nothing, because a witness has no keys."""

    @thorough
    def test_witness_begins_and_ends_sessions(self) -> None:
        witness = self.make(3)[3].config
        witness.write_text(witness.read_text().replace("#witness: false", "witness: true"))
        self.run_cluster()
        password = self.with_password("eve")
        self.wait_until("the witness knows eve", lambda: self.accepts(3, password))
        session = password.log_in(self.listen(3))
        self.wait_until("node 1 accepts the session", lambda: self.accepts(1, session))
        self.assertEqual(session.ask(self.listen(3), "DELETE", "/page/session")[0], 200)
        self.catch_up(1)
        self.assertFalse(self.accepts(1, session) or self.accepts(3, session))

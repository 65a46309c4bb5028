"""Enabling TLS on a running cluster, one node at a time."""

from typing import Any

from click.testing import CliRunner

from tests.cluster.running import ClusterCase
from tests.tiers import thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.access.cert import cert
from txvbcast.deploy.local_cluster import LocalNode
from txvbcast.security.client_credentials import ClientCredentials

#: The configuration lines for each security mode.
SECURITY = "security: {{ca: certs/ca.pem, cert: certs/node{0}.pem, key: certs/node{0}-key.pem}}\n"
MODES = {"plain": "insecure: true\n", "both": f"{SECURITY}insecure: true\n", "tls": SECURITY}


class SecurityModeCase(ClusterCase):
    """Base class for tests that change the security mode of nodes."""

    closed = False

    def certify(self) -> None:
        """Create certificates for all nodes with ``vbcast cert add-nodes``."""
        folder = self.cluster.directory
        made = CliRunner().invoke(cert, ["add-nodes", str(folder / "certs"), str(folder / "node1.yaml")])
        self.assertEqual(made.exit_code, 0, made.output)

    def credentials(self) -> ClientCredentials:
        """Return the operator's credentials."""
        return ClientCredentials(cert=self.cluster.directory / "certs" / "admin.pem")

    def set_mode(self, node: LocalNode, mode: str) -> None:
        """Write a security mode to a node's configuration file."""
        lines = node.config.read_text().splitlines(keepends=True)
        kept = "".join(line for line in lines if not line.startswith(("insecure:", "security:")))
        node.config.write_text(kept + MODES[mode].format(node.node_id))

    def restart_as(self, node: LocalNode, mode: str) -> None:
        """Restart a node in another mode, and check that no other node's client fails."""
        self.set_mode(node, mode)
        self.exchange(node)

    def require_tls(self, node: LocalNode) -> None:
        """Make a running node TLS-only with a reload, and check that no transaction fails."""
        self.set_mode(node, "tls")
        with self.load(*self.cluster.nodes) as load:
            load.wait_committed(50)
            self.assertEqual(node.api.send("POST", "/v1/reload").to_json(), {"changed": ["insecure"], "waiting": []})
            load.wait_committed(50)
        self.assert_all_committed(load)

    def refused(self, node: LocalNode) -> str:
        """Check that the node rejects a reload to TLS-only and keeps its mode, and return the error message."""
        before = node.config.read_text()
        self.set_mode(node, "tls")
        failed = self.assertRaises(CommandError, node.api.send, "POST", "/v1/reload")
        node.config.write_text(before)
        self.assertEqual(self.security(node.node_id)[0], "both")
        return str(failed.message)

    def security(self, node_id: int) -> tuple[str, list[int]]:
        """Return a node's security mode, and the members that have plaintext links with it."""
        document: Any = self.cluster[node_id].status()
        return document["security"]["mode"], document["security"]["plain_members"]


@thorough
class EnableTlsTests(SecurityModeCase):
    def test_cluster_becomes_tls_only_under_load_and_absences_still_work(self) -> None:
        self.start()
        self.certify()
        self.assertEqual(self.security(1), ("plain", [2, 3]))
        for node_id, plain in ((3, [1, 2]), (2, [1]), (1, [])):
            self.restart_as(self.cluster[node_id], "both")
            self.assertEqual(self.security(node_id), ("both", plain))
            if plain:
                self.assertIn("node 1 has not presented a certificate yet", self.refused(self.cluster[node_id]))
        with self.load(1) as load:
            load.wait_committed(1)
            why = self.refused(self.cluster[1])
            self.assertIn("yet: a client at 127.0.0.1 (http) is connected without TLS; switch", why)
        self.cluster.credentials = self.credentials()
        for node_id in (1, 2, 3):
            self.require_tls(self.cluster[node_id])
            self.assertEqual(self.security(node_id), ("tls", []))
        with self.load(2, 3) as load:
            load.wait_committed(50)
            change = self.cluster[1].api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 60_000})
            self.assertTrue(change.to_json()["confirmed"])
            self.cluster[1].freeze()
            load.wait_committed(50)
            self.cluster[1].thaw()
            self.cluster[1].api.send("DELETE", f"/v1/inactive/{change.to_json()['change_id']}")
            self.wait_home()
        self.assert_all_committed(load)


@thorough
class StoppedMemberTests(SecurityModeCase):
    """A stopped member without a certificate could not rejoin a TLS-only cluster."""

    def test_tls_only_is_rejected_until_the_member_has_presented_a_certificate(self) -> None:
        self.start()
        self.certify()
        for node_id in (1, 2):
            self.restart_as(self.cluster[node_id], "both")
        self.cluster[3].stop()
        self.wait_until("the link to node 3 is down", lambda: self.security(1) == ("both", []))
        self.assertIn("node 3 has not presented a certificate yet", self.refused(self.cluster[1]))
        self.set_mode(self.cluster[3], "both")
        self.restart(3)
        self.wait_home()
        self.cluster[3].stop()
        self.cluster.credentials = self.credentials()
        self.set_mode(self.cluster[1], "tls")
        self.cluster[1].api.send("POST", "/v1/reload")
        self.assertEqual(self.security(1), ("tls", []))
        self.restart(3)


@thorough
class PlaintextPeerTests(SecurityModeCase):
    """The other nodes have no certificates."""

    def rejected_peers(self, node_id: int) -> list[int]:
        """Return the members for which a node reports a rejected link."""
        return [each["node_id"] for each in (self.cluster[node_id].status() or {}).get("objections", ())]

    def test_nodes_link_in_plaintext_and_log_why_a_tls_only_node_rejects_them(self) -> None:
        """Node 2 dials node 1 and is dialled by node 3, so both directions are covered."""
        self.start()
        self.certify()
        self.restart_as(self.cluster[2], "both")
        self.assertEqual(self.security(2), ("both", [1, 3]))
        self.set_mode(self.cluster[2], "tls")
        with self.load(1, 3) as load:
            self.cluster[2].stop()
            self.restart(2)
            why = "node 2 is TLS-only: "
            self.wait_until("both log why", lambda: all(why in self.cluster[k].log.read_text() for k in (1, 3)))
            self.wait_until("node 2 reports both", lambda: self.rejected_peers(2) == [1, 3])
            load.wait_committed(50)
        self.assert_all_committed(load)
        self.restart_as(self.cluster[2], "both")

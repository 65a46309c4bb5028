"""Clusters of real processes in which nodes get certificates while they are at work."""

from __future__ import annotations

from typing import Any

from click.testing import CliRunner

from tests.cluster.running import ClusterCase
from tests.cluster.test_upgrade import UpgradeCase
from tests.tiers import extended
from txvbcast.cli.cert import cert
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.local_cluster import LocalNode
from txvbcast.security.client_credentials import ClientCredentials

#: What stands in a node's configuration in each of its modes.
SECURITY = "security: {{ca: certs/ca.pem, cert: certs/node{0}.pem, key: certs/node{0}-key.pem}}\n"
MODES = {"plain": "insecure: true\n", "both": f"{SECURITY}insecure: true\n", "tls": SECURITY}


class ClosingCase(ClusterCase):
    """A cluster whose nodes change their modes."""

    closed = False

    def certify(self) -> None:
        """Make certificates for all nodes, as its operator does."""
        folder = self.cluster.directory
        made = CliRunner().invoke(cert, ["add-nodes", str(folder / "certs"), str(folder / "node1.yaml")])
        self.assertEqual(made.exit_code, 0, made.output)

    def credentials(self) -> ClientCredentials:
        """The operator's."""
        return ClientCredentials(cert=self.cluster.directory / "certs" / "admin.pem")

    def set_mode(self, node: LocalNode, mode: str) -> None:
        """Write it into the configuration."""
        lines = node.config.read_text().splitlines(keepends=True)
        kept = "".join(line for line in lines if not line.startswith(("insecure:", "security:")))
        node.config.write_text(kept + MODES[mode].format(node.node_id))

    def restart_as(self, node: LocalNode, mode: str) -> None:
        """Restart a node in another mode; clients at the others notice nothing."""
        self.set_mode(node, mode)
        self.exchange(node)

    def close(self, node: LocalNode) -> None:
        """Have a node that runs take nobody without TLS any more; nobody's client notices it."""
        self.set_mode(node, "tls")
        with self.load(*self.cluster.nodes) as load:
            load.wait_committed(50)
            self.assertEqual(node.api.send("POST", "/v1/reload").to_json(), {"changed": ["insecure"], "waiting": []})
            load.wait_committed(50)
        self.assert_all_committed(load)

    def refused(self, node: LocalNode) -> str:
        """Why it cannot do so yet; it goes on as it was."""
        before = node.config.read_text()
        self.set_mode(node, "tls")
        failed = self.assertRaises(CommandError, node.api.send, "POST", "/v1/reload")
        node.config.write_text(before)
        self.assertEqual(self.security(node.node_id)[0], "both")
        return str(failed.message)

    def security(self, node_id: int) -> tuple[str, list[int]]:
        """Its mode, and the members that come in plain."""
        document: Any = self.cluster[node_id].status()
        return document["security"]["mode"], document["security"]["plain_members"]


@extended
class Closing(ClosingCase):
    """All nodes know TLS."""

    def test_node_by_node(self) -> None:
        """First each gets a certificate, then each demands one; an absence goes on as ever."""
        self.start()
        self.certify()
        self.assertEqual(self.security(1), ("plain", [2, 3]))
        for node_id, plain in ((3, [1, 2]), (2, [1]), (1, [])):
            self.restart_as(self.cluster[node_id], "both")
            self.assertEqual(self.security(node_id), ("both", plain))
            if plain:
                self.assertIn("node 1 has not shown a certificate yet", self.refused(self.cluster[node_id]))
        with self.load(1) as load:
            load.wait_committed(1)
            why = self.refused(self.cluster[1])
            self.assertIn("needed: a program at 127.0.0.1 (http) is connected without TLS: give", why)
        self.cluster.credentials = self.credentials()
        for node_id in (1, 2, 3):
            self.close(self.cluster[node_id])
            self.assertEqual(self.security(node_id), ("tls", []))
        with self.load(2, 3) as load:
            load.wait_committed(50)
            change = self.cluster[1].api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 5000})
            self.assertTrue(change.to_json()["confirmed"])
            self.cluster[1].freeze()
            load.wait_committed(50)
            self.cluster[1].thaw()
            self.cluster[1].api.send("DELETE", f"/v1/inactive/{change.to_json()['change_id']}")
            self.wait_home()
        self.assert_all_committed(load)


class WhileOneIsAway(ClosingCase):
    """A member without a certificate would find nobody any more when it comes back."""

    def test_last_step(self) -> None:
        """It is refused until that member has shown one; later it may be away."""
        self.start()
        self.certify()
        for node_id in (1, 2):
            self.restart_as(self.cluster[node_id], "both")
        self.cluster[3].stop()
        self.wait_until("its links are gone", lambda: self.security(1) == ("both", []))
        self.assertIn("node 3 has not shown a certificate yet", self.refused(self.cluster[1]))
        self.set_mode(self.cluster[3], "both")
        self.restart(3)
        self.wait_home()
        self.cluster[3].stop()
        self.cluster.credentials = self.credentials()
        self.set_mode(self.cluster[1], "tls")
        self.cluster[1].api.send("POST", "/v1/reload")
        self.assertEqual(self.security(1), ("tls", []))
        self.restart(3)


@extended
class AmongProgramsOfBefore(UpgradeCase, ClosingCase):
    """The others have a program that does not know TLS."""

    def named(self, node_id: int) -> list[int]:
        """The members of whom a node says why there is no link with them."""
        return [each["node_id"] for each in (self.cluster[node_id].status() or {}).get("objections", ())]

    def test_modes(self) -> None:
        """With one that lets them come in plain they work; else they read why, whoever of the two dials."""
        self.start_earlier()
        self.certify()
        for mode in ("plain", "both"):
            self.restart_as(self.new[2], mode)
            self.assertEqual(self.security(2), (mode, [1, 3]))
        self.set_mode(self.new[2], "tls")
        with self.load(1, 3) as load:
            self.new[2].stop()
            self.restart(2)
            why = "it refused the link: node 2 has links with TLS alone: the other node needs a program that knows TLS"
            self.wait_until("the others read why", lambda: all(why in self.earlier[k].log.read_text() for k in (1, 3)))
            self.wait_until("it names them", lambda: self.named(2) == [1, 3])
            load.wait_committed(50)
        self.assert_all_committed(load)
        self.restart_as(self.new[2], "both")

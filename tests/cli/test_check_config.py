"""Tests of ``vbcast check-config``."""

import datetime
import json
from pathlib import Path

from click.testing import CliRunner, Result
from twisted.trial import unittest

from txvbcast.cli.main import root
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.identity import NodeIdentity


class CheckConfigTests(unittest.TestCase):
    """Tests on a configuration that ``vbcast init`` wrote and the test then edits."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        (self.path,) = write_cluster(self.directory, 1, ["127.0.0.1"], 20_000, "Büro", insecure=True)

    def check(self, added: str, *words: str) -> Result:
        self.path.write_text(self.path.read_text() + added)
        return CliRunner().invoke(root, ["check-config", str(self.path), *words])

    def test_valid_file_passes_without_starting_a_node(self) -> None:
        result = self.check("")
        self.assertEqual((result.exit_code, result.stderr), (0, ""))
        self.assertEqual(result.stdout, f"{self.path} is valid: node 1 (node1) of cluster Büro\n")
        found = [path.name for path in (self.directory / "node1").iterdir()]
        self.assertEqual(found, ["bootstrap-permit"])  # nothing was started

    def test_valid_file_is_described_in_json(self) -> None:
        expected = {"file": str(self.path), "node_id": 1, "cluster": "Büro", "warnings": []}
        self.assertEqual(json.loads(self.check("", "--json").stdout), expected)

    def test_invalid_value_is_reported_with_line_and_key(self) -> None:
        result = self.check("limits: {flights: 0}\n")
        self.assertEqual((result.exit_code, result.stdout), (1, ""))
        self.assertRegex(result.stderr, r"node1\.yaml:\d+: limits\.flights: expected at least 1, got 0\n$")
        document = json.loads(self.check("", "--json").stdout)
        self.assertIn("limits.flights: expected at least 1", document["detail"])

    def test_unusable_certificate_files_are_reported(self) -> None:
        certs = CertDirectory(self.directory)
        cluster_id, now = load(self.path).cluster_id, datetime.datetime.now(datetime.UTC)
        certs.create_ca("rack", cluster_id, now)
        for node_id in (1, 2):
            certs.add_node(NodeIdentity(cluster_id, node_id), now, [])
        self.assertEqual(self.check("security: {ca: ca.pem, cert: node1.pem, key: node1-key.pem}\n").exit_code, 0)
        text = self.path.read_text()
        for files, message in (
            ("ca: ca.pem, cert: node2.pem, key: node2-key.pem", "node2.pem: is for node 2 of"),
            (
                "ca: missing.pem, cert: node1.pem, key: node1-key.pem",
                "missing.pem: no such file; correct the path, or put",
            ),
            ("ca: ca.pem, cert: node2.pem, key: node1-key.pem", "node2.pem: does not match the key in "),
        ):
            self.path.write_text(text.replace("ca: ca.pem, cert: node1.pem, key: node1-key.pem", files))
            result = self.check("")
            self.assertEqual((result.exit_code, result.stdout), (1, ""))
            self.assertIn(f"{self.directory.absolute()}/{message}", result.stderr)

    def test_unknown_plugin_is_reported(self) -> None:
        """Plugins are resolved by the service, not by the configuration parser."""
        self.assertIn("nowhere", self.check("adapters: [{plugin: nowhere}]\n").stderr)

    def test_missing_hook_executable_is_only_a_warning(self) -> None:
        message = "hooks[0].command: program '/no/such' does not exist"
        result = self.check("hooks: [{event: '*', command: [/no/such]}]\n")
        self.assertEqual((result.exit_code, result.stderr), (0, f"{self.path}: warning: {message}\n"))
        self.assertIn("is valid", result.stdout)
        self.assertEqual(json.loads(self.check("", "--json").stdout)["warnings"], [message])

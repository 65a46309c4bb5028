"""``vbcast support`` on a TLS-only cluster that holds many kinds of secrets."""

import json
import os
import sys
import tarfile
from pathlib import Path
from typing import Any
from unittest import mock

from click.testing import CliRunner, Result
from twisted.trial import unittest

from tests import ROOT
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import LONG_TIMEOUT_S, tolerate_stalls, wait_for_lowest_master
from tests.docs.pages import code, rows
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.admin_client import http_client
from txvbcast.cli.main import root
from txvbcast.security.cert_dir import CertDirectory

#: Part of every value that must not appear in the bundle.
MARK = "unspeakable"

#: Both commands have a secret in their arguments and print one. The adapter prints invalid JSON and then fails.
PLUGINS = f"""
hooks:
  - event: node_inactive
    command: [{sys.executable}, "-c", "import sys; print('{MARK}-printed'); sys.exit(3)", "--token={MARK}-argument"]
adapters:
  - plugin: command
    options:
      argv: [{sys.executable}, "-c", "import sys; print('{MARK}-line', flush=True); sys.exit('{MARK}-error')"]
"""


@extended
class SupportTests(unittest.TestCase):
    """The command is given one node's address, and can reach two of the three nodes."""

    timeout = 120

    def setUp(self) -> None:
        self.patch(http_client, "GRACE_S", WAIT_S)  # hashing a password takes seconds on a busy machine
        self.enterContext(mock.patch.dict(os.environ))  # vbcast stores --cert in the environment
        self.cluster = ForkedCluster(Path(self.mktemp()).absolute(), 3, tls=True)
        self.addCleanup(self.cluster.stop)
        for node in self.cluster.nodes.values():
            with node.config.open("a") as file:
                file.write(PLUGINS)
        tolerate_stalls(self.cluster)
        self.cluster.start()
        wait_for_lowest_master(self.cluster)
        self.file = self.cluster.directory / "support.tar.gz"

    def run_vbcast(self, *words: str, code: int = 0, typed: str = "") -> Result:
        """Run a ``vbcast`` command against node 1, with the operator's certificate."""
        certificate = CertDirectory(self.cluster.directory / "certs").files("admin").certificate
        done = CliRunner().invoke(root, ["--node", self.cluster[1].api.url, "--cert", str(certificate), *words], typed)
        self.assertEqual(done.exit_code, code, done.output)
        return done

    def make_secrets(self) -> list[str]:
        """Create secrets of every kind, and return those that do not contain MARK."""
        self.run_vbcast("kv", "put", "greeting", f"{MARK}-value")
        self.run_vbcast("submit", "kv", f"{MARK}-payload", code=1)
        self.run_vbcast("inactive", "run", "--kind", "snapshot", "--", "true")
        self.run_vbcast("user", "add", "ann", "--password", typed=f"{MARK}-password\n")
        done = self.run_vbcast("--json", "user", "token", "ann")
        keys = [path.read_text().splitlines()[1] for path in (self.cluster.directory / "certs").glob("*-key.pem")]
        return [json.loads(done.output)["token"], *keys]

    def files(self) -> dict[str, str]:
        """Return the text of each file in the bundle, by name."""
        with tarfile.open(self.file) as archive:
            found = {each.name.partition("/")[2]: archive.extractfile(each) for each in archive.getmembers()}
            return {name: opened.read().decode() for name, opened in found.items() if opened is not None}

    def test_bundle_has_the_documented_files_and_no_secrets(self) -> None:
        secrets = self.make_secrets()
        self.cluster.wait("the hook has failed", lambda: "FAILING" in self.run_vbcast("status").output)
        self.cluster[3].stop()
        self.assertIn("cannot write", self.run_vbcast("support", str(self.file / "a"), code=1).output)
        output = self.run_vbcast("support", str(self.file)).output
        self.assertIn("with diagnostics from node 1, node 2.\n", output)
        self.assertIn(f"Not included: {self.cluster[3].api.url}: cannot reach", output)
        self.assertEqual(self.file.stat().st_mode & 0o777, 0o600)
        self.cluster.wait("the value is logged", lambda: MARK in self.cluster[1].log.read_text())
        files = self.files()
        for name, text in files.items():
            for secret in (MARK, *secrets):
                self.assertNotIn(secret, text, name)
        self.check_contents(files)

    def check_contents(self, files: dict[str, str]) -> None:
        """Check that the bundle has the expected diagnostics, and that the manual lists each file."""
        table = rows((ROOT / "docs/reference/file-formats.md").read_text(), "## Support bundle")
        documented = [
            name.replace("nodeN", node) for row in table for name in code(row[0]) for node in ("node1", "node2")
        ]
        self.assertEqual(set(documented), set(files))
        self.assertEqual(json.loads(files["about.json"])["missing"].keys(), {self.cluster[3].api.url, "node 3"})
        self.assertIn("started: incarnation 1", files["node1/log.txt"])
        self.assertIn("; output: (redacted)", files["node1/log.txt"])
        self.assertIn("txvbcast_", files["node2/metrics.txt"])
        self.assertIn("problem  hooks[0]", files["node1/doctor.txt"])
        self.assertIn('"kind": "node_inactive"', files["node1/events.jsonl"])
        settings: dict[str, Any] = json.loads(files["node2/settings.json"])
        self.assertEqual(settings["hooks"][0]["command"], [sys.executable, *["(redacted)"] * 3])
        self.assertEqual(settings["protocol"]["heartbeat"]["timeout_s"], LONG_TIMEOUT_S)
        self.assertEqual(len(json.loads(files["node1/history.json"])["absences"]), 1)

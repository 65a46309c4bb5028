"""Tests of ``vbcast cert``."""

import datetime
import json
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from twisted.trial import unittest

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.access.cert import cert
from txvbcast.config.file import load as load_config
from txvbcast.deploy.init_files import write_cluster
from txvbcast.security.ca import AUTHORITY_LIFETIME, hosts_of
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.credentials import load
from txvbcast.security.identity import NodeIdentity, UserIdentity

CLUSTER = "0123456789abcdef"
DAY = datetime.timedelta(days=1)


class CertTests(unittest.TestCase):
    """Tests on the certificate directory of a single-node cluster."""

    def setUp(self) -> None:
        self.now = datetime.datetime.now(datetime.UTC)
        self.certs = CertDirectory(Path(self.mktemp()))
        self.certs.path.mkdir()
        self.certs.create_ca("rack", CLUSTER, self.now)
        self.certs.add_node(NodeIdentity(CLUSTER, 1), self.now, ["alpha"])
        self.certs.add_user("admin", self.now, 20 * DAY)

    def run_command(self, command: str, *words: str, code: ExitCode = ExitCode.DONE) -> Result:
        result = CliRunner().invoke(cert, [command, str(self.certs.path), *words])
        self.assertEqual(result.exit_code, code, result.output)
        return result

    def documents(self, *words: str, code: ExitCode = ExitCode.DONE) -> list[dict[str, Any]]:
        return json.loads(self.run_command("show", "--json", *words, code=code).stdout)["certificates"]

    def test_show_lists_owner_expiry_and_state(self) -> None:
        shown = [(each["file"], each["whose"], each["state"], each["problem"]) for each in self.documents()]
        self.assertEqual(
            shown,
            [
                ("ca.pem", "authority CN=rack", "in order", None),
                ("admin.pem", f"user admin of cluster {CLUSTER}", "expires soon", None),
                ("node1.pem", f"node 1 of cluster {CLUSTER}", "in order", None),
            ],
        )
        lines = self.run_command("show").stdout.splitlines()
        self.assertEqual(len(lines), 4)
        self.assertRegex(
            lines[3], r"^node1.pem +node 1 of cluster 0123456789abcdef +20\d\d-\d\d-\d\d \d\d:\d\d UTC +valid"
        )

    def test_show_reports_an_unusable_certificate(self) -> None:
        self.certs.files("node1").key.chmod(0o644)
        problem = self.documents(code=ExitCode.REFUSED)[2]["problem"]
        self.assertIn("run chmod 600 ", problem)
        self.assertIn(problem, self.run_command("show", code=ExitCode.REFUSED).stdout)

    def shorten_ca(self, remaining: datetime.timedelta) -> None:
        """Replace the CA with one that expires after ``remaining``."""
        self.certs.create_ca("rack", CLUSTER, self.now + remaining - AUTHORITY_LIFETIME)

    def test_expired_ca_issues_nothing(self) -> None:
        self.shorten_ca(-DAY)
        before = {path: path.read_bytes() for path in self.certs.path.iterdir()}
        for words in (("renew",), ("renew", "node1", "--new-key"), ("add-client", "eve")):
            self.assertIn("vbcast cert rotate", self.run_command(*words, code=ExitCode.REFUSED).stderr)
        self.assertEqual({path: path.read_bytes() for path in self.certs.path.iterdir()}, before)
        self.run_command("rotate")
        self.run_command("renew")

    def test_certificate_that_ends_early_with_its_ca_is_reported(self) -> None:
        self.assertEqual(self.run_command("renew").stderr, "")
        self.shorten_ca(40 * DAY)
        for words in (("renew",), ("add-client", "eve")):
            self.assertIn("is valid only until its CA expires", self.run_command(*words).stderr)

    def test_show_fails_without_a_ca(self) -> None:
        self.certs = CertDirectory(Path(self.mktemp()))
        self.assertIn("ca.pem: no such file", self.run_command("show", code=ExitCode.REFUSED).stderr)

    def test_add_nodes_issues_missing_certificates_and_creates_ca_and_admin(self) -> None:
        folder = Path(self.mktemp())
        (config,) = write_cluster(folder, 1, ["alpha"], 8400, "rack", insecure=True)
        words = ["add-nodes", str(folder / "certs"), str(config)]
        output = CliRunner().invoke(cert, words).stdout
        certs = CertDirectory(folder / "certs")
        self.assertEqual(certs.names(), ["admin", "node1"])
        principal = NodeIdentity(load_config(config).cluster_id, 1)
        credentials = load(certs.files("node1"), datetime.datetime.now(datetime.UTC), principal)
        self.assertIn("alpha", hosts_of(credentials.chain[0]))
        self.assertEqual(output.count("\n"), 7)
        certs.files("node1").certificate.unlink()
        certs.files("node1").key.unlink()
        written = json.loads(CliRunner().invoke(cert, [*words, "--json"]).stdout)["files"]
        self.assertEqual(written, [str(certs.files("node1").certificate), str(certs.files("node1").key)])
        self.assertIn(
            f"specify the directory for {load_config(config).cluster_id}",
            self.run_command("add-nodes", str(config), code=ExitCode.REFUSED).stderr,
        )

    def test_renew_without_names_renews_all(self) -> None:
        output = self.run_command("renew").stdout
        self.assertIn(f"  {self.certs.files('admin').certificate}\n  {self.certs.files('node1').certificate}\n", output)
        self.assertEqual([each["state"] for each in self.documents()], ["in order"] * 3)

    def test_renew_with_options_renews_only_the_named_certificate(self) -> None:
        output = self.run_command("renew", "node1", "--days", "7", "--new-key", "--host", "beta", "--json").stdout
        files = self.certs.files("node1")
        self.assertEqual(json.loads(output), {"files": [str(files.certificate), str(files.key)]})
        self.assertEqual([each["state"] for each in self.documents()], ["in order", "expires soon", "expires soon"])

    def test_renew_rejects_bad_arguments_and_missing_files(self) -> None:
        self.assertIn(
            "--host applies to a single node", self.run_command("renew", "--host", "a", code=ExitCode.USAGE).stderr
        )
        self.assertIn("see vbcast cert rotate", self.run_command("renew", "ca", code=ExitCode.USAGE).stderr)
        self.assertIn("node2.pem: no such file", self.run_command("renew", "node2", code=ExitCode.REFUSED).stderr)
        self.certs.ca_key.unlink()
        self.assertIn("ca-key.pem: no such file", self.run_command("renew", code=ExitCode.REFUSED).stderr)

    def test_add_client_issues_a_certificate_only_once(self) -> None:
        output = self.run_command("add-client", "eve").stdout
        files = self.certs.files("eve")
        self.assertEqual(load(files, self.now).principal, UserIdentity(CLUSTER, "eve"))
        self.assertIn(f"  {files.certificate}\n  {files.key}\n  {files.ca}\n", output)
        self.assertIn("already exists", self.run_command("add-client", "eve", code=ExitCode.REFUSED).stderr)

    def test_certificate_without_a_common_name_names_its_user_and_stays_so_when_renewed(self) -> None:
        files = self.certs.files("proxy")
        for words in (("add-client", "proxy", "--no-common-name"), ("renew", "proxy")):
            self.run_command(*words)
            credentials = load(files, self.now)
            self.assertEqual(credentials.principal, UserIdentity(CLUSTER, "proxy"))
            self.assertEqual(credentials.chain[0].subject.rfc4514_string(), "UID=proxy")

    def test_rotate_finishes_only_after_renewal(self) -> None:
        self.run_command("rotate")
        self.assertEqual([each["file"] for each in self.documents()][:2], ["ca.pem", "ca.pem"])
        self.assertIn(
            "renew it and deploy it to its owner first",
            self.run_command("rotate", "--finish", code=ExitCode.REFUSED).stderr,
        )
        self.run_command("renew")
        self.run_command("rotate", "--finish")
        self.assertEqual([each["state"] for each in self.documents()], ["in order"] * 3)

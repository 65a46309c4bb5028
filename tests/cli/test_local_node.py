"""Tests of how ``vbcast`` finds a local node, and of which local users it trusts."""

import os
import pwd
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

from twisted.trial import unittest

from tests import ROOT
from tests.blackbox.machine import isolated, lack
from tests.tiers import extended
from txvbcast.admin_client import local_trust
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.local_trust import is_trusted, is_trusted_or_system
from txvbcast.deploy.unit import package_unit, unit

ISOLATED = "TXVBCAST_OWN_NETWORK"


class TrustTests(unittest.SynchronousTestCase):
    """The machine has the account ``txvbcast`` (105), and user 840 owns ``/var/lib/vbcast``."""

    def setUp(self) -> None:
        self.local_units, self.packaged_units = Path(self.mktemp()), Path(self.mktemp())
        self.patch(local_trust, "_UNIT_DIRECTORIES", (self.local_units, self.packaged_units))

    def write(self, path: Path, text: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def trusted(self, caller: int, check: object = is_trusted, **environment: str) -> list[int]:
        def owner(path: str) -> SimpleNamespace:
            if path != "/var/lib/vbcast":
                raise FileNotFoundError(path)
            return SimpleNamespace(st_uid=840)

        accounts = {"txvbcast": SimpleNamespace(pw_uid=105), "www-data": SimpleNamespace(pw_uid=33)}
        self.patch(local_trust, "pwd", SimpleNamespace(getpwnam=accounts.__getitem__, getpwuid=pwd.getpwuid))
        self.patch(local_trust, "os", SimpleNamespace(geteuid=lambda: caller, environ=environment, stat=owner))
        return list(filter(check, (0, 1, 33, 105, 840, 1000, 1001, 62000, 65534)))

    def test_root_the_caller_and_node_accounts_are_trusted(self) -> None:
        self.assertEqual(self.trusted(0), [0, 105, 840])
        self.assertEqual(self.trusted(1000), [0, 105, 840, 1000])

    def test_only_root_trusts_the_user_of_sudo(self) -> None:
        self.assertIn(1001, self.trusted(0, SUDO_UID="1001"))
        self.assertNotIn(1001, self.trusted(1000, SUDO_UID="1001"))

    def test_another_account_can_be_named(self) -> None:
        for name in ("www-data", "33"):
            self.assertEqual(self.trusted(0, VBCAST_NODE_USER=name), [0, 33, 105, 840])
        error = self.assertRaises(CommandError, self.trusted, 0, VBCAST_NODE_USER="wwww")
        self.assertEqual(error.message, "$VBCAST_NODE_USER: there is no user 'wwww'")

    def test_account_of_a_systemd_unit_that_runs_a_node_is_trusted(self) -> None:
        text = unit(Path("/srv/a b/node1.yaml"), Path("/srv/node1"), [], "node1")
        self.write(self.local_units / "any.service", text.replace("User=vbcast", "User=www-data"))
        self.assertEqual(self.trusted(0), [0, 33, 105, 840])

    def test_drop_in_can_name_the_account(self) -> None:
        self.write(self.packaged_units / "txvbcast@.service", package_unit(Path("/bin/twistd"), Path("/etc"), "gone"))
        self.write(self.local_units / "txvbcast@node1.service.d/override.conf", "[Service]\nUser = 1001\n")
        self.assertEqual(self.trusted(0), [0, 105, 840, 1001])

    def test_accounts_of_other_units_are_not_trusted(self) -> None:
        others = "/bin/twistd -n web", "/bin/vbcast kv watch", "/bin/true\n#ExecStart=/bin/twistd vbcast"
        for number, command in enumerate(others):
            self.write(self.local_units / f"vbcast-{number}.service", f"User=www-data\nExecStart={command}\n")
        (self.local_units / "dangling.service").symlink_to("missing")
        self.assertEqual(self.trusted(0), [0, 105, 840])

    def test_with_a_typed_scheme_root_also_trusts_system_accounts(self) -> None:
        self.assertEqual(self.trusted(0, is_trusted_or_system), [0, 1, 33, 105, 840, 62000])
        self.assertEqual(self.trusted(1000, is_trusted_or_system), [0, 105, 840, 1000])

    def test_overflow_uid_is_not_trusted_where_it_stands_for_unmapped_users(self) -> None:
        for are_all_mapped in (True, False):
            self.patch(local_trust, "_are_all_users_mapped", lambda answer=are_all_mapped: answer)
            self.assertEqual(65534 in self.trusted(65534), are_all_mapped)


@extended
class OwnNetworkTests(unittest.SynchronousTestCase):
    def test_cases_with_other_users_and_default_ports(self) -> None:
        """Without a namespace, the commands would find the nodes of other tests."""
        if missing := "needs root" if os.geteuid() else lack("namespaces"):
            raise unittest.SkipTest(missing)
        script = 'ip link set lo up && ip address add 192.0.2.2/24 dev lo && exec "$@"'
        trial = (sys.executable, "-m", "twisted.trial", f"--temp-directory={self.mktemp()}")
        ran = subprocess.run(
            isolated("sh", "-c", script, "sh", *trial, "tests.cli.local_node_cases"),
            env={**os.environ, ISOLATED: "1", "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=300,
        )
        self.assertEqual((ran.returncode, "SKIPPED" in ran.stdout), (0, False), ran.stdout + ran.stderr)

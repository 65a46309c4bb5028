"""Ordinary commands import only what they need, because imports take most of their time."""

import os
import subprocess
import sys
from pathlib import Path

from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests import ROOT
from tests.cli.cli_case import CliCase
from tests.cli.test_backup import make
from tests.patience import WAIT_S
from txvbcast.cli.main import COMMANDS
from txvbcast.wire.messages import LEVEL

PROGRAM = """\
import sys
before = set(sys.modules)
from txvbcast.cli.main import main
code = main(sys.argv[1:])
print(*sys.modules.keys() - before, file=sys.stderr)
sys.exit(code)
"""

#: The modules outside the command's own packages that every command may load.
BASICS = {
    "click",
    "txvbcast",
    "txvbcast.api",
    "txvbcast.api.listeners",
    "txvbcast.api.listeners.local_socket",
    "txvbcast.config",
    "txvbcast.config.addresses",
    "txvbcast.config.units",
    "txvbcast.runtime",
    "txvbcast.runtime.http_connections",
    "txvbcast.runtime.randomness",
    "txvbcast.runtime.segments",
    "txvbcast.runtime.text",
    "txvbcast.runtime.threads",
    "txvbcast.runtime.version",
    "txvbcast.wire",
    "txvbcast.wire.problems",
}


class ImportTests(CliCase):
    async def imported(self, *words: str) -> set[str]:
        """Run a command. Return the libraries and the modules of other layers that it has loaded."""
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "VBCAST_NODE": self.url.removeprefix("http://")}
        command = [sys.executable, "-c", PROGRAM, *words]
        ran = await deferToThread(
            subprocess.run, command, env=environment, capture_output=True, text=True, timeout=WAIT_S
        )
        self.assertEqual(ran.returncode, 0, ran.stderr)
        names = (name for name in ran.stderr.split() if not name.startswith(("txvbcast.cli", "txvbcast.admin_client")))
        return {name if name.startswith("txvbcast") else name.partition(".")[0] for name in names} - {
            *sys.stdlib_module_names
        }

    async def test_put_get_and_submit_load_no_library_but_click(self) -> None:
        for words in (("kv", "put", "k", "v"), ("kv", "get", "k"), ("submit", "--help")):
            self.assertEqual(await self.imported(*words) - BASICS, set(), words)

    async def test_status_also_loads_only_its_types_and_formatting(self) -> None:
        formatting = {"rich", "typing_extensions"}
        types = {"txvbcast.events", "txvbcast.wire.status"}  # these import nothing but typing
        self.assertEqual(await self.imported("status") - BASICS - formatting - types, set())

    async def test_platform_and_hooks_load_neither_twisted_nor_certificates_nor_the_store(self) -> None:
        for words in (("platform", "--help"), ("hook", "freeze", "--help")):
            self.assertEqual(await self.imported(*words) & {"twisted", "cryptography", "apsw", "msgspec"}, set(), words)

    async def test_help_loads_no_command_and_no_http_client(self) -> None:
        program = PROGRAM.replace("- before", "")
        ran = subprocess.run([sys.executable, "-c", program, "--help"], cwd=ROOT, capture_output=True, text=True)
        slow = {"http.client", *(command.path.partition(":")[0] for command in COMMANDS.values())}
        self.assertEqual((ran.returncode, slow.intersection(ran.stderr.split())), (0, set()))

    async def test_members_backup_and_lock_load_neither_twisted_nor_certificates_nor_the_store(self) -> None:
        self.node.kv.on_level(LEVEL, 1)
        for words in (("members", "list"), ("backup", "--help"), ("kv", "lock", "name", "--", "true")):
            self.assertEqual(await self.imported(*words) & {"twisted", "cryptography", "apsw", "yaml"}, set(), words)

    async def test_verify_loads_neither_twisted_nor_certificates_for_a_backup(self) -> None:
        path = Path(self.mktemp()).absolute()
        path.write_bytes(make())
        self.assertEqual(await self.imported("verify", str(path)) & {"twisted", "cryptography", "yaml"}, set())


class CredentialsImportTests(unittest.TestCase):
    def test_credentials_load_neither_the_settings_nor_the_messages_nor_twisted(self) -> None:
        program = "import sys, txvbcast.security.client_credentials; print(*sys.modules)"
        ran = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
        slow = {"txvbcast.config.settings", "txvbcast.wire.messages", "twisted"}
        self.assertEqual(slow.intersection(ran.stdout.split()), set())

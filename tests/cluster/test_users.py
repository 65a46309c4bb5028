"""The ``vbcast user`` and ``vbcast role`` commands on a real cluster."""

import contextlib
import json
import os
import pty
import sys
from typing import Any
from unittest import mock

from tests.cli.invocation import vbcast
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.admin_client import http_client
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.client import Credentials
from txvbcast.deploy.init_files import CERTS

PASSWORD = "correct horse"
PATIENT_VBCAST = f"""
from txvbcast.admin_client import http_client
http_client.GRACE_S = {WAIT_S}
from txvbcast.cli.main import main
main()
"""


@extended
class UsersTests(ClusterCase):
    has_other_clients = True

    def setUp(self) -> None:
        super().setUp()
        self.patch(http_client, "GRACE_S", WAIT_S)  # hashing a password takes seconds on a busy machine

    def address(self, node_id: int) -> str:
        """Return the ``--node`` address with which local commands have full access to a node."""
        return self.cluster[node_id].api.url.removeprefix("https://")

    def vbcast(self, node_id: int, *words: str, code: int = ExitCode.DONE, stdin: str = "") -> Any:
        """Run a ``vbcast --json`` command against a node, check its exit code, and return its result."""
        result = vbcast("--node", self.address(node_id), "--json", *words, code=code, input=stdin)
        return json.loads(result.stdout)

    def type_password(self, name: str) -> str:
        """Set a password interactively on a pseudo-terminal, and return the terminal's output."""
        words = ["vbcast", "--node", self.address(1), "user", "password", name]
        child, terminal = pty.fork()
        if not child:
            os.execv(sys.executable, [sys.executable, "-c", PATIENT_VBCAST, *words[1:]])
        self.addCleanup(os.close, terminal)
        output = b""
        with contextlib.suppress(OSError):  # Linux reports the end of a terminal's output as an error
            for prompt in (b"Password: ", b"confirmation: ", b"\0"):
                while prompt not in output:
                    output += os.read(terminal, 1000)
                os.write(terminal, f"{PASSWORD}\n".encode())
        self.assertEqual(os.waitpid(child, 0)[1], 0, output)
        return output.decode()

    def users(self, node_id: int) -> Any:
        return self.vbcast(node_id, "user", "list"), self.vbcast(node_id, "role", "list")

    def test_changes_reach_all_nodes_and_no_file_contains_a_secret(self) -> None:
        self.start()
        self.vbcast(1, "role", "add", "app")
        self.vbcast(2, "role", "allow", "app", "write", "--prefix", "app/")
        self.vbcast(2, "role", "allow", "app", "read", "motd")
        self.vbcast(2, "role", "forbid", "app", "--prefix", "motd", code=ExitCode.REFUSED)
        self.vbcast(2, "role", "forbid", "app", "motd")
        self.vbcast(3, "user", "add", "eve", "--role", "app", "--password", stdin=f"{PASSWORD}\n")
        self.cluster[3].stop()
        token = self.vbcast(1, "user", "token", "eve", "--note", "for CI")["token"]
        self.vbcast(2, "user", "grant", "eve", "operate")
        self.vbcast(2, "user", "revoke", "eve", "none", code=ExitCode.REFUSED)
        self.restart(3)
        self.wait_home()
        found = self.users(1)
        self.assertEqual((self.users(2), self.users(3)), (found, found))
        [_, eve] = found[0]["users"]
        self.assertEqual((eve["roles"], eve["has_password"], len(eve["tokens"])), (["app", "operate"], True, 1))
        files = [path for path in self.cluster.directory.rglob("*") if path.is_file()]
        self.assertGreater(len(files), 9)
        for path in files:
            content = path.read_bytes()
            self.assertNotIn(PASSWORD.encode(), content, path)
            self.assertNotIn(token.encode(), content, path)
        self.vbcast(1, "user", "token", "eve", "--remove", eve["tokens"][0]["id"])
        self.vbcast(1, "user", "password", "eve", "--none")
        output = self.type_password("eve")
        self.assertTrue(self.vbcast(2, "user", "list")["users"][1]["has_password"], output)
        self.assertNotIn(PASSWORD, output)
        self.vbcast(1, "user", "password", "eve", "--none")
        self.vbcast(1, "role", "remove", "app")
        eve = self.vbcast(2, "user", "list")["users"][1]
        self.assertEqual(eve, {"name": "eve", "roles": ["operate"], "has_password": False, "tokens": []})
        self.vbcast(3, "user", "remove", "eve")
        self.vbcast(1, "user", "remove", "admin", code=ExitCode.REFUSED)

    def test_user_can_change_own_password_but_nothing_else(self) -> None:
        cluster = self.start(1)
        ca = str(cluster.directory / CERTS / "ca.pem")
        words = ("user", "password", "eve", "--own")
        self.vbcast(1, "user", "add", "eve", "--password", stdin="first\n")
        with mock.patch.dict(os.environ, VBCAST_CA=ca):
            self.vbcast(1, *words, code=ExitCode.REFUSED, stdin="wrong\nsecond\n")
            self.vbcast(1, *words, stdin="first\nsecond\n")
            self.vbcast(1, *words, code=ExitCode.REFUSED, stdin="first\nthird\n")
        eve = Api(cluster[1].api.url, Credentials(ca)).logged_in("eve", "second")
        for name, body in (("eve", {"grant": ["admin"]}), ("admin", {"password": "x"})):
            failed = self.assertRaises(CommandError, eve.send, "PUT", f"/v1/users/{name}", body=body)
            self.assertEqual(failed.kind, "forbidden")

"""Tests of ``vbcast`` with a TLS-only node."""

import os
from pathlib import Path
from typing import Any
from unittest import mock

import click
from twisted.internet import reactor

from tests.cli.cli_case import CliCase
from tests.security.certified import PASSWORD, TOKEN, Users, directory, program, shown
from tests.security.samples import CLUSTER
from txvbcast.admin_client.http_client import Api
from txvbcast.api.http.app import HttpApi
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.api.listeners.listener_set import ListenerSet, listen_on_local_socket
from txvbcast.cli.terminal import Terminal
from txvbcast.config import Address
from txvbcast.security.access import Open


class TlsTests(CliCase):
    """Tests with one TLS-only listener and one plaintext listener."""

    def setUp(self) -> None:
        super().setUp()
        self.certs = directory(Path(self.mktemp()).absolute(), CLUSTER)
        self.admin = str(self.certs.files("admin").certificate)
        http = HttpApi(self.node, 1, reactor, self.node.service(reactor))
        self.addCleanup(http.close)
        self.site = http.site
        self.site.by_authorization = Authenticator(Users(), reactor).by_header
        self.listeners = ListenerSet(reactor, shown(self.certs), False, "127.0.0.1", Open())
        plain = ListenerSet(reactor, None, True, "127.0.0.1", Open())
        self.plain = f"127.0.0.1:{self.listen(plain.for_http(self.site))}"
        self.tls_only = f"127.0.0.1:{self.listen(self.listeners.for_http(self.site))}"

    async def test_credential_options_work_in_any_position_and_default_to_sibling_files(self) -> None:
        self.assertIn("node 1", await self.text("--node", f"https://{self.tls_only}", "--cert", self.admin, "status"))
        self.assertIn("node 1", await self.text("status", "--cert", self.admin, "--node", self.tls_only))
        files = self.certs.files("admin")
        words = ("--ca", str(files.ca), "--cert", self.admin, "--key", str(files.key))
        self.assertEqual(await self.text("kv", "put", "k", "v", *words, node=self.tls_only), "k: version 1\n")

    async def test_credentials_come_from_the_environment_and_reach_child_commands(self) -> None:
        for known in ({"VBCAST_CERT": self.admin}, {"VBCAST_CA": str(self.certs.ca), "VBCAST_TOKEN": TOKEN}):
            child = self.start("status", VBCAST_NODE=self.tls_only, **known)
            self.assertEqual(await child.done, 0, child.err)
        child = self.start(
            "--cert", self.admin, "inactive", "run", "--kind", "custom", "--", "env", VBCAST_NODE=self.tls_only
        )
        await child.done
        self.assertIn(f"VBCAST_CERT={self.admin}", child.out.decode())

    async def test_password_comes_from_the_option_or_the_environment(self) -> None:
        ca = ("--ca", str(self.certs.ca))
        await self.text("status", *ca, "--user", f"bob:{PASSWORD}", node=self.tls_only)
        await self.fails(1, "status", *ca, "--user", "bob:guess", says="password is wrong", node=self.tls_only)
        with mock.patch.dict(os.environ, VBCAST_USER="bob", VBCAST_PASSWORD=PASSWORD):
            await self.text("status", *ca, node=self.tls_only)
            await self.text("kv", "import", "-", *ca, stdin=b'{"key": "k", "value": "v"}', node=self.tls_only)
            await self.fails(2, "status", says="a password can only be sent over TLS", node=self.plain)

    async def test_password_is_prompted_for_only_on_a_terminal(self) -> None:
        words = ("status", "--ca", str(self.certs.ca), "--user", "bob")
        self.patch(click, "prompt", lambda *args, **options: PASSWORD)
        with mock.patch.object(Terminal, "close"):
            self.patch(Terminal, "exists", True)
            await self.text(*words, node=self.tls_only)
            self.patch(Terminal, "exists", False)
            await self.fails(2, *words, says="set $VBCAST_PASSWORD", node=self.tls_only)

    async def test_each_tls_mistake_gets_a_one_line_error(self) -> None:
        other = str(directory(Path(self.mktemp()).absolute(), CLUSTER).files("admin").certificate)
        https = f"https://{self.tls_only}"
        for code, node, words, says in (
            (2, f"http://{self.tls_only}", (), "requires TLS; pass your certificate with --cert FILE, or use sudo"),
            (3, https, (), "pass it with --ca FILE or $VBCAST_CA"),
            (3, https, ("--cert", other), "not issued by a trusted CA"),
            (2, https, ("--cert", other, "--ca", str(self.certs.ca)), "cannot be verified by any CA in"),
            (3, self.plain, ("--cert", self.admin), "the other end does not speak TLS"),
            (2, https, ("--cert", "nowhere.pem"), "ca.pem: no such file"),
        ):
            message = await self.fails(code, "status", *words, says=says, node=node)
            self.assertEqual(len(message.splitlines()), 1, message)

    async def test_user_nobody_is_told_that_it_has_no_local_access(self) -> None:
        with mock.patch("txvbcast.admin_client.http_client.UNKNOWN_UID", os.geteuid()):
            await self.fails(2, "status", says="the user nobody has no local access", node=f"http://{self.tls_only}")

    async def test_rejected_client_certificate_is_not_an_unknown_outcome(self) -> None:
        """TLS 1.3 reports the rejection only after the request has been sent."""
        other = directory(Path(self.mktemp()).absolute(), CLUSTER)
        other.ca.write_bytes(other.ca.read_bytes() + self.certs.ca.read_bytes())
        words = ("kv", "put", "k", "v", "--cert", str(other.files("admin").certificate))
        await self.fails(3, *words, says="the other end does not trust this end's CA", node=self.tls_only)

    async def test_local_socket_needs_no_credentials(self) -> None:
        port = int(self.tls_only.rpartition(":")[2])
        local: Any = listen_on_local_socket(
            reactor, Address("127.0.0.1", port), self.listeners.for_local_socket(self.site), 5
        )
        self.addCleanup(local.stopListening)
        for node in (
            self.tls_only,
            f"http://{self.tls_only}",
            f"https://{self.tls_only}",
            f"{self.tls_only},127.0.0.1:1",
        ):
            self.assertIn("node 1", await self.text("status", node=node))

    async def test_status_names_plaintext_clients(self) -> None:
        found = [{"address": "192.0.2.7", "port": "client", "since_ms": 2500}]
        status = {**self.node.status(), "plain_programs": found}
        self.patch(self.node, "status", lambda: status)
        out = await self.text("status", node=self.plain)
        self.assertIn("a client at 192.0.2.7 connected to listen.client without TLS 2.5s ago\n", out)

    async def test_status_warns_of_insecure_mode_and_names_plaintext_members(self) -> None:
        shown = []
        for mode, members in (("tls", []), ("plain", [2, 3]), ("both", [3]), ("both", [])):
            status = {**self.node.status(), "security": {"mode": mode, "plain_members": members}}
            self.patch(self.node, "status", lambda status=status: status)
            lines = (await self.text("status", node=self.plain)).splitlines()
            shown.append([line for line in lines if "insecure" in line or "without TLS" in line])
        still = "still insecure: anyone who connects without TLS has full access"
        everybody = ["insecure: anyone who can connect has full access"]
        self.assertEqual(shown, [[], everybody, [still, "node 3 connects without TLS"], [still]])

    def test_token_is_sent_only_over_tls(self) -> None:
        credentials = program(self.certs, None, TOKEN)
        self.assertEqual(Api("http://192.0.2.1:1", credentials)._headers(), {})
        self.assertEqual(Api("https://192.0.2.1:1", credentials)._headers(), {"Authorization": f"Bearer {TOKEN}"})

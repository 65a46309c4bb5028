"""``vbcast`` and a node that speaks HTTP with TLS alone."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from twisted.internet import reactor

from tests.cli.test_commands import CliCase
from tests.security.certified import TOKEN, Users, directory, program, shown
from tests.security.samples import CLUSTER
from txvbcast.api.http.app import HttpApi
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.api.listeners.listener_set import ListenerSet, listen_on_machine
from txvbcast.cli.http_client import Api
from txvbcast.config import Address


class Tls(CliCase):
    """A closed node, and one that knows no TLS."""

    def setUp(self) -> None:
        super().setUp()
        self.there = directory(Path(self.mktemp()).absolute(), CLUSTER)
        self.admin = str(self.there.files("admin").certificate)
        http = HttpApi(self.node, 1, reactor, self.node.kv, leases=self.node.leases)
        self.addCleanup(http.close)
        self.site = http.site
        self.site.by_authorization = Authenticator(Users(), reactor).by_field
        self.listeners = ListenerSet(reactor, shown(self.there), False, "127.0.0.1", lambda node_id: True)
        plain = ListenerSet(reactor, None, True, "127.0.0.1", lambda node_id: True)
        self.plain = f"127.0.0.1:{self.listen(plain.of_http(self.site))}"
        self.closed = f"127.0.0.1:{self.listen(self.listeners.of_http(self.site))}"

    async def test_with_files(self) -> None:
        """The others are found beside the certificate; options may stand before or behind the command."""
        self.assertIn("node 1", await self.text("--node", f"https://{self.closed}", "--cert", self.admin, "status"))
        self.assertIn("node 1", await self.text("status", "--cert", self.admin, "--node", self.closed))
        files = self.there.files("admin")
        words = ("--ca", str(files.ca), "--cert", self.admin, "--key", str(files.key))
        self.assertEqual(await self.text("kv", "put", "k", "v", *words, node=self.closed), "k: version 1\n")

    async def test_with_the_environment(self) -> None:
        """Also of one that the command starts."""
        for known in ({"VBCAST_CERT": self.admin}, {"VBCAST_CA": str(self.there.ca), "VBCAST_TOKEN": TOKEN}):
            child = self.start("status", VBCAST_NODE=self.closed, **known)
            self.assertEqual(await child.done, 0, child.err)
        child = self.start(
            "--cert", self.admin, "inactive", "run", "--kind", "custom", "--", "env", VBCAST_NODE=self.closed
        )
        await child.done
        self.assertIn(f"VBCAST_CERT={self.admin}", child.out.decode())

    async def test_mistakes(self) -> None:
        """One line for each."""
        other = str(directory(Path(self.mktemp()).absolute(), CLUSTER).files("admin").certificate)
        https = f"https://{self.closed}"
        for code, node, words, says in (
            (2, f"http://{self.closed}", (), f"speaks HTTP with TLS alone: use {https}"),
            (3, https, (), "give it with --ca FILE or $VBCAST_CA"),
            (3, https, ("--cert", other), "not of an authority that this end believes"),
            (2, https, ("--cert", other, "--ca", str(self.there.ca)), "no authority in"),
            (3, self.plain, ("--cert", self.admin), "the other end does not speak TLS"),
            (2, https, ("--cert", "nowhere.pem"), "ca.pem: is not there"),
        ):
            message = await self.fails(code, "status", *words, says=says, node=node)
            self.assertEqual(len(message.splitlines()), 1, message)

    async def test_the_node_does_not_believe(self) -> None:
        """TLS 1.3 tells that late, when a request is under way already."""
        other = directory(Path(self.mktemp()).absolute(), CLUSTER)
        other.ca.write_bytes(other.ca.read_bytes() + self.there.ca.read_bytes())
        words = ("kv", "put", "k", "v", "--cert", str(other.files("admin").certificate))
        await self.fails(3, *words, says="the other end does not believe this end's authority", node=self.closed)

    async def test_on_the_machine_of_the_node(self) -> None:
        """Nothing has to be said there."""
        port = int(self.closed.rpartition(":")[2])
        local: Any = listen_on_machine(reactor, Address("127.0.0.1", port), self.listeners.of_machine(self.site), 5)
        self.addCleanup(local.stopListening)
        for node in (self.closed, f"http://{self.closed}", f"https://{self.closed}", f"{self.closed},127.0.0.1:1"):
            self.assertIn("node 1", await self.text("status", node=node))

    async def test_who_comes_plain(self) -> None:
        """The status names programs that have still to turn to TLS."""
        found = [{"address": "192.0.2.7", "port": "client", "since_ms": 2500}]
        status = {**self.node.status(), "plain_programs": found}
        self.patch(self.node, "status", lambda: status)
        out = await self.text("status", node=self.plain)
        self.assertIn("a program at 192.0.2.7 came without TLS, to listen.client, 2.5s ago\n", out)

    async def test_who_may_come_plain(self) -> None:
        """The status of a node says that it is insecure, and which members come without TLS."""
        shown = []
        for mode, members in (("tls", []), ("plain", [2, 3]), ("both", [3]), ("both", [])):
            status = {**self.node.status(), "security": {"mode": mode, "plain_members": members}}
            self.patch(self.node, "status", lambda status=status: status)
            lines = (await self.text("status", node=self.plain)).splitlines()
            shown.append([line for line in lines if "insecure" in line or "without TLS" in line])
        still = "insecure still: whoever comes without TLS may do everything"
        everybody = ["insecure: whoever can connect may do everything"]
        self.assertEqual(shown, [[], everybody, [still, "node 3 comes without TLS"], [still]])

    def test_a_token_is_for_tls_alone(self) -> None:
        credentials = program(self.there, None, TOKEN)
        self.assertEqual(Api("http://192.0.2.1:1", credentials)._headers(), {})
        self.assertEqual(Api("https://192.0.2.1:1", credentials)._headers(), {"Authorization": f"Bearer {TOKEN}"})

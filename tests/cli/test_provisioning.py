"""Tests of ``vbcast create`` and ``vbcast join`` as provisioning tools run them, with real nodes."""

import json
import socket

from twisted.internet.defer import Deferred

from tests.cli.join_case import JoinCase, contents
from tests.cluster.embedded import until
from tests.tiers import extended
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.hosts import join
from txvbcast.cli.hosts.host import refusing


@extended
class ProvisioningTests(JoinCase):
    timeout = 120

    def on_halt(self, reason: object) -> None:
        self.assertIn("removed", str(reason))

    async def test_repeated_command_changes_nothing_unless_it_asks_for_another_node(self) -> None:
        token = await self.invite()
        create = ("create", "--host", "127.0.0.1", "--port", self.port, "--if-missing")
        joining = ("join", token, "--host", "127.0.0.2", "--if-missing", "--json")
        self.assertIs(json.loads((await self.on("h2", *joining)).stdout)["changed"], True)
        before = contents(self.folder / "h1"), contents(self.folder / "h2")
        self.assertIn("nothing was changed", (await self.on("h1", *create)).stdout)
        self.assertIs(json.loads((await self.on("h2", *joining)).stdout)["changed"], False)
        await self.on("h2", "join", await self.invite(), "--if-missing")
        self.assertEqual((contents(self.folder / "h1"), contents(self.folder / "h2")), before)
        self.assertIn("instead of other", await self.rejected("h1", *create, "--name", "other"))
        self.assertIn("instead of 127.0.0.9", await self.rejected("h2", *joining[:3], "127.0.0.9", "--if-missing"))
        await self.on("h4", "create", "--host", "127.0.0.4", "--port", self.port)
        self.assertIn("another cluster", await self.rejected("h4", "join", token, "--if-missing"))

    async def test_repeated_join_fails_once_the_member_is_removed(self) -> None:
        token = await self.invite()
        await self.join("h2", token)
        await self.vbcast("members", "remove", 2)
        line = await self.rejected("h2", "join", token, "--if-missing")
        for part in ("node 2 is no longer a member", "restored", "vbcast reset", "vbcast cert renew DIR node2"):
            self.assertIn(part, line)

    async def test_repeated_join_fails_in_a_restored_cluster_even_if_that_has_the_id_again(self) -> None:
        await self.vbcast("backup", self.folder / "backup")
        await self.join("h2", await self.invite())
        await self.signer.stopService()
        await self.on("h1", "reset", "--yes")
        await self.on("h1", "restore", self.folder / "backup", "--host", "127.0.0.1", "--port", self.port)
        self.signer = await self.start("h1")
        token = await self.invite("--id", 2)
        self.assertIn("no longer a member", await self.rejected("h2", "join", token, "--if-missing"))
        await self.join("h3", token)
        self.assertIn("cluster generation", await self.rejected("h2", "join", token, "--if-missing"))

    async def test_repeated_join_succeeds_if_the_signer_is_not_ready_or_silent_or_down(self) -> None:
        token = await self.invite()
        await self.join("h2", token)
        await self.vbcast("members", "remove", 2)
        joining = ("join", token, "--if-missing", "--wait", "1h")
        await self.vbcast("inactive", "begin", "--kind", "freeze", "--expect", "1h", "--force", "--wait", "1ms")
        self.assertIn("nothing was changed", (await self.on("h2", *joining)).stdout)
        await self.signer.stopService()
        self.assertIn("nothing was changed", (await self.on("h2", *joining)).stdout)
        with socket.create_server(("127.0.0.1", self.port + 2)):
            self.assertIn("nothing was changed", (await self.on("h2", *joining)).stdout)

    async def test_all_hosts_join_before_any_starts_and_the_last_signer_gets_a_warning(self) -> None:
        for name in ("h2", "h3"):
            await self.join(name, await self.invite(), "--no-start", "--wait", "0s")
        for name in ("h3", "h2"):
            await self.start(name)
        await until(lambda: self.signer.status()["quorum"]["voters"] == [1, 2, 3])
        self.address = f"127.0.0.2:{self.port + 2}"
        await self.join("h4", (await self.vbcast("members", "invite")).stdout)
        self.assertEqual((await self.vbcast("members", "remove", 4)).stderr, "")
        self.assertIn("only signer", (await self.vbcast("members", "remove", 1)).stderr)

    async def test_node_listens_on_one_address_and_advertises_another(self) -> None:
        await self.on("h2", "create", "--host", "127.0.0.9", "--listen", "127.0.0.2", "--port", self.port)
        await self.on("h3", "join", await self.invite(), "--host", "127.0.0.9", "--listen", "127.0.0.3")
        for name in ("h2", "h3"):
            config = self.host(name).config()
            self.assertEqual(str(config.listen.peer), f"127.0.0.{name[1]}:{self.port}")
            self.assertEqual(str(config.members[-1].peer), f"127.0.0.9:{self.port}")
            self.assertEqual(str(config.advertise.http), f"127.0.0.9:{self.port + 2}")

    async def test_name_that_resolves_to_loopback_gets_a_warning(self) -> None:
        resolve = socket.getaddrinfo
        self.patch(
            socket,
            "getaddrinfo",
            lambda host, *rest, **more: resolve(host.replace("db.test", "127.0.0.2"), *rest, **more),
        )
        for name, host, is_warned in (("h2", "db.test", True), ("h3", "127.0.0.3", False)):
            result = await self.on(name, "create", "--host", host, "--port", self.port)
            self.assertEqual("loopback address 127.0.0." in result.stderr, is_warned)

    async def test_join_waits_for_the_signer_only_on_request(self) -> None:
        token = await self.invite()
        await self.signer.stopService()
        await self.on("h2", "join", token, "--host", "127.0.0.2", code=ExitCode.UNREACHABLE)
        attempts = []
        fetch = join.unverified_authorities
        self.patch(join, "unverified_authorities", lambda *words: attempts.append(words) or fetch(*words))
        joining = Deferred.fromCoroutine(self.join("h2", token, "--wait", "100s"))
        await until(lambda: len(attempts) > 1)
        await self.start("h1")
        await joining

    def test_closed_output_is_not_reported_as_a_problem_with_a_file(self) -> None:
        with self.assertRaises(BrokenPipeError), refusing():
            raise BrokenPipeError

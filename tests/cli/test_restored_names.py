"""Tests of the names, IDs and settings with which real hosts return after a restore."""

import json

import msgspec
from twisted.internet.defer import Deferred, gatherResults

from tests.cli.join_case import JoinCase
from tests.polling import until
from tests.tiers import extended
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.config.file import load
from txvbcast.security.ca import new_key
from txvbcast.security.identity import NodeIdentity
from txvbcast.security.join_token import parse_token
from txvbcast.security.signing_requests import signing_request
from txvbcast.service.components import load_credentials


class RestoredCase(JoinCase):
    """Base class with the backup of node1, node2 and gamma (node 3), which were at 127.0.0.1 to 127.0.0.3."""

    async def setUp(self) -> None:
        await super().setUp()
        await self.vbcast("members", "add", 3, f"127.0.0.3:{self.port}", "--name", "gamma")
        await self.join("h2", await self.invite("--id", 2))
        await self.vbcast("role", "add", "watcher")
        await self.vbcast("role", "allow", "watcher", "announce", "gamma")

    async def restore(self, name: str, settings: str = "") -> str:
        """Back up the cluster, and restore it on the host whose number ``name`` ends with."""
        backup, host = self.folder / f"{name}.backup", f"127.0.0.{name[1]}"
        await self.vbcast("backup", backup)
        await self.signer.stopService()
        place = ("--host", host, "--port", self.port, "--certs", self.host("h1").certs.path)
        result = await self.on(name, "restore", backup, *place)
        with self.host(name).config().file.open("a") as file:
            file.write(settings)
        self.signer, self.address = await self.start(name), f"{host}:{self.port + 2}"
        return result.stdout

    def identity(self, name: str) -> tuple[int, str]:
        """Return a host's ID and name, after checking that its files and the cluster agree on them."""
        config = self.host(name).config()
        self.assertEqual(load_credentials(config).principal, NodeIdentity(config.cluster_id, config.node_id))
        stem = f"node{config.node_id}"
        self.assertEqual((config.file.stem, config.data_dir.name), (stem, stem))
        self.assertEqual([each.name for each in self.host(name).certs.path.glob("node*-key.pem")], [f"{stem}-key.pem"])
        names = {each["node_id"]: each["name"] for each in self.signer.status()["members"]}
        self.assertEqual(names[config.node_id], config.node_name)
        return config.node_id, config.node_name

    async def announceable(self) -> list[int]:
        roles = json.loads((await self.vbcast("role", "list", "--json")).stdout)["roles"]
        return next(each["announce"] for each in roles if each["name"] == "watcher")


class NameTests(RestoredCase):
    async def test_hosts_get_their_names_back_in_any_order_but_no_id_that_an_old_key_has(self) -> None:
        output = await self.restore("r3")
        self.assertIn("This host is node 3 (gamma) again.", output)
        self.assertIn(f"names back: 127.0.0.1:{self.port} (node1), 127.0.0.2:{self.port} (node2).", output)
        for name in ("r9", "r2", "r1"):
            await self.join(name, await self.invite())
        found = [self.identity(name) for name in ("r1", "r2", "r3", "r9")]
        self.assertEqual(found, [(6, "node1"), (5, "node2"), (3, "gamma"), (4, "node4")])
        self.assertEqual(await self.announceable(), [3])


@extended
class ReturnTests(RestoredCase):
    async def test_chosen_id_wins_and_the_permission_and_the_hook_follow_the_name(self) -> None:
        seen = self.folder / "seen"
        command = json.dumps(["sh", "-c", f"echo $VBCAST_NODE_NAME >>{seen}"])
        await self.restore("r1", f"hooks: [{{event: '*', member: 3, command: {command}}}]\n")
        joined = await self.on("r3", "join", await self.invite("--id", 9), "--host", "127.0.0.3")
        self.assertIn("as node 9 (gamma)", joined.stdout)
        self.assertEqual((self.identity("r3"), await self.announceable()), ((9, "gamma"), [9]))
        await until(seen.exists)

    async def test_concurrent_joins_get_different_ids_that_no_former_member_had(self) -> None:
        await self.restore("r8")
        requests = []
        for host in (2, 3):  # they are invited as 3 and 4, because no address has matched yet
            secret = parse_token(await self.invite()).secret
            requests.append(
                {"secret": secret, "csr": signing_request(new_key()), "peer": f"127.0.0.{host}:{self.port}"}
            )
        joins = (self.post(self.anonymous(), "/v1/join", msgspec.json.encode(each)) for each in requests)
        responses = await gatherResults(map(Deferred.fromCoroutine, joins))
        self.assertEqual(sorted(each.field("node_id", int) for each in responses), [4, 5])

    async def test_restore_on_a_new_host_says_which_name_it_takes(self) -> None:
        self.assertIn(f"so this host is node1, which was the name of 127.0.0.1:{self.port}.", await self.restore("r8"))
        for name in ("r3", "r1"):
            await self.join(name, await self.invite())
        self.assertEqual(
            [self.identity(name) for name in ("r8", "r3", "r1")], [(1, "node1"), (4, "gamma"), (5, "node5")]
        )

    async def test_join_that_fails_after_its_admission_can_be_repeated(self) -> None:
        await self.restore("r8")  # the invitation has id 3, which the join changes
        token, leftover = await self.invite(), self.folder / "r3/node4/leftover"
        leftover.parent.mkdir(parents=True)
        leftover.touch()
        result = await self.on("r3", "join", token, "--host", "127.0.0.3", code=ExitCode.REFUSED)
        self.assertIn("holds the data of an earlier node", str(result.exception))
        leftover.unlink()
        await self.join("r3", token)
        self.assertEqual(self.identity("r3"), (4, "gamma"))

    async def test_names_survive_a_snapshot_and_a_second_restore(self) -> None:
        await self.restore("r2", "snapshot_every: 1KiB\n")
        restored_seq = self.signer.status()["performed"]
        await self.vbcast("kv", "put", "filler", "x" * 4096)
        await until(lambda: self.signer.status()["state_on_disk"]["seq"] > restored_seq)
        await self.signer.stopService()
        self.signer = await self.start("r2")
        await self.join("r3", await self.invite("--id", 9))
        await self.restore("s3")
        await self.join("s2", await self.invite())
        self.assertEqual([self.identity(name) for name in ("s2", "s3")], [(10, "node2"), (9, "gamma")])

    async def test_generated_files_get_the_former_name(self) -> None:
        await self.restore("r1")
        place = ("--host", "127.0.0.3", "--base-port", self.port - 10, "--same-ports")
        await self.vbcast("init", self.folder / "more", "--join", self.address, *place)
        self.assertEqual(load(self.folder / "more/node3.yaml").node_name, "gamma")

    async def test_doctor_reports_a_permission_that_names_no_member_with_the_command_that_removes_it(self) -> None:
        async def findings() -> list[dict[str, str]]:
            found = json.loads((await self.vbcast("doctor", "--json")).stdout)["findings"]
            return [each for each in found if each["about"] == "role watcher"]

        await self.restore("r1")
        (finding,) = await findings()
        self.assertEqual(finding["detail"], "may announce for node 3, which is not a member")
        await self.vbcast("role", "allow", "watcher", "announce")
        await self.vbcast(*finding["advice"].partition("run vbcast ")[2].partition(";")[0].split())
        self.assertEqual(await findings(), [])

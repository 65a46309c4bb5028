"""Tests of the runs that a restore or a forced quorum leaves unfinished, with an embedded node."""

import json
from typing import Any

from tests.cli.join_case import JoinCase
from tests.cluster.embedded import until
from txvbcast.admin_client.exit_codes import ExitCode

ACTIONS = "actions: {deploy: {apply: [sh, -c, 'echo $VBCAST_RUN_ID >> applied']}}\n"


class FormerHostTests(JoinCase):
    async def setUp(self) -> None:
        await super().setUp()
        self.add_action("h1")
        self.signer.reload()
        await self.join("h2", await self.invite())  # it never starts, and so misses the run
        await self.vbcast("action", "run", "deploy", "--id", "one")

    def add_action(self, name: str) -> None:
        with self.host(name).config().file.open("a") as file:
            file.write(ACTIONS)

    async def json(self, *words: str) -> Any:
        return json.loads((await self.vbcast(*words, "--json")).stdout)

    async def problems(self) -> list[dict[str, str]]:
        findings = (await self.json("doctor"))["findings"]
        return [each for each in findings if (each["state"], each["about"]) == ("problem", "action deploy")]

    async def assert_reported(self) -> None:
        self.assertEqual((await self.json("action", "show", "one"))["outcome"], "failed")
        (problem,) = await self.problems()
        self.assertIn("run one failed on node2", problem["detail"])
        self.assertIn("vbcast action retry one --host", problem["advice"])

    async def test_restore_reports_the_run_until_it_is_dismissed_and_a_retry_can_name_hosts(self) -> None:
        await self.vbcast("backup", self.folder / "backup")
        await self.signer.stopService()
        await self.on("new", "restore", self.folder / "backup", "--host", "127.0.0.1", "--port", self.port)
        self.add_action("new")
        restored = await self.start("new")
        await self.assert_reported()
        await self.join("h3", await self.invite())
        for name, text in (("1", "nothing to retry"), ("node2", "is not a host")):
            result = await self.vbcast("action", "retry", "one", "--host", name, code=ExitCode.REFUSED)
            self.assertIn(text, str(result.exception))
        retried = await self.vbcast("action", "retry", "one", "--host", "node3")
        self.assertEqual(retried.return_value, ExitCode.DONE)
        pending = {host["node_id"]: host["pending"] for host in restored.status()["actions"][0]["hosts"]}
        self.assertEqual(pending, {1: 0, 2: 0, 3: 1})
        await self.assert_reported()
        await self.vbcast("action", "dismiss", "deploy")
        self.assertEqual(await self.problems(), [])

    async def test_forced_quorum_reports_the_run_until_a_later_one_commits(self) -> None:
        await self.signer.stopService()
        await self.vbcast("members", "force-quorum", self.signer.config.file, "--yes")
        forced = await self.start("h1")
        await until(lambda: len(forced.status()["members"]) == 1)
        await self.assert_reported()
        await self.vbcast("action", "run", "deploy")
        self.assertEqual(await self.problems(), [])

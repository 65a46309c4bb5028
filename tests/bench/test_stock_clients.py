"""Tests of the output of ``vbcast bench freeze`` and ``vbcast bench kubernetes``. They do not check performance."""

from __future__ import annotations

import json

from twisted.trial import unittest

from tests.cli.test_commands import CliCase
from tests.tiers import exclusive, thorough
from tests.tools import tool
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import tools
from txvbcast.bench.kubernetes import ETCD, Round, targets_of
from txvbcast.bench.runner import OURS


class TargetTests(unittest.SynchronousTestCase):
    def test_creates_have_a_minimum_and_gets_a_maximum(self) -> None:
        targets = targets_of([Round(ETCD, 100.0, 400.0, 1.0), Round(OURS, 90.0, 500.0, 2.0)])
        self.assertEqual(
            [(each.measured, each.verdict) for each in targets], [(0.9, "FAIL"), (1.25, "PASS"), (2, "FAIL")]
        )


@thorough
@exclusive
class CommandTests(CliCase):
    timeout = 300

    async def report(self, *words: str) -> dict[str, list[dict[str, object]]]:
        child = self.start("bench", *words, "--json", **{tools.TOOLS_VARIABLE: str(tools.directory().parent)})
        self.assertIn(await child.done, (ExitCode.DONE, ExitCode.REFUSED), child.err)
        return json.loads(child.out)

    async def test_freeze_is_measured_with_and_without_preparation_on_both_systems(self) -> None:
        tool("etcd")
        freezes = (await self.report("freeze", "--freeze", "1", "--rate", "30"))["freezes"]
        self.assertEqual(
            [(each["system"], each["preparation"]) for each in freezes],
            [(OURS, "announced"), (OURS, "nothing"), (ETCD, "leader moved"), (ETCD, "nothing")],
        )
        self.assertTrue(all(each["requests"] and each["slowest_ms"] for each in freezes), freezes)

    async def test_kubernetes_is_measured_on_both_systems(self) -> None:
        for name in ("etcd", "kube-apiserver"):
            tool(name)
        document = await self.report("kubernetes", "--rounds", "1", "--seconds", "0.1")
        self.assertEqual({each["system"] for each in document["rounds"]}, {OURS, ETCD})
        self.assertEqual([each["measured"] > 0 for each in document["targets"]], [True] * 3)

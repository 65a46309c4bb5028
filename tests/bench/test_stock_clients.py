"""Tests of the output of ``vbcast bench freeze`` and ``vbcast bench kubernetes``. They do not check performance."""

from __future__ import annotations

import json

from click.testing import CliRunner
from twisted.trial import unittest

from tests.blackbox import machine
from tests.cli.test_commands import CliCase
from tests.tiers import exclusive, thorough
from tests.tools import tool
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import tools
from txvbcast.bench.command import bench
from txvbcast.bench.kubernetes import ETCD, Round, targets_of
from txvbcast.bench.pause_table import ClientTotals, PauseRow, missed_targets
from txvbcast.bench.runner import OURS


class TargetTests(unittest.SynchronousTestCase):
    def test_creates_have_a_minimum_and_gets_a_maximum(self) -> None:
        targets = targets_of([Round(ETCD, 100.0, 400.0, 1.0), Round(OURS, 90.0, 500.0, 2.0)])
        self.assertEqual(
            [(each.measured, each.verdict) for each in targets], [(0.9, "FAIL"), (1.25, "PASS"), (2, "FAIL")]
        )


class PauseTableTests(unittest.SynchronousTestCase):
    def missed(self, **runs: tuple[int, int]) -> list[str]:
        """Judge runs that are given by their failed requests and lost leases."""
        paused = ClientTotals(9, 9, 3, 9.0, "")
        totals = {run: ClientTotals(9, *counts, 1.0, "timeout") for run, counts in runs.items()}
        return list(missed_targets([PauseRow("long", "leader", run, totals[run], paused, 1.0) for run in runs]))

    def test_equal_or_better_results_meet_the_targets(self) -> None:
        self.assertEqual(self.missed(announced=(0, 0), unannounced=(2, 0), etcd=(2, 6)), [])

    def test_losing_more_leases_than_etcd_misses_a_target(self) -> None:
        missed = self.missed(announced=(0, 0), unannounced=(0, 1), etcd=(2, 0))
        self.assertEqual(missed, ["long, leader: unannounced lost more leases than etcd"])

    def test_harmful_announcement_misses_a_target_even_without_etcd(self) -> None:
        missed = self.missed(announced=(1, 0), unannounced=(0, 0))
        self.assertEqual(missed, ["long, leader: announced failed more requests than unannounced: timeout"])

    def test_usage_errors_name_what_is_missing(self) -> None:
        for option, message in (("--only=long", "needs --table"), ("--table", "install the package util-linux")):
            result = CliRunner().invoke(bench, ["freeze", option], env={"PATH": ""})
            self.assertEqual(result.exit_code, 2)
            self.assertIn(message, result.output)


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

    async def test_table_measures_lost_connections_on_both_systems(self) -> None:
        tool("etcd")
        if why := machine.lack("packet filter"):
            raise unittest.SkipTest(why)
        rows = (await self.report("freeze", "--table", "--only", "firewall", "--rate", "30"))["pauses"]
        self.assertEqual(
            [(row["paused"], row["run"]) for row in rows],
            [(paused, run) for paused in ("leader", "follower") for run in ("announced", "unannounced", ETCD)],
        )
        self.assertTrue(
            all(row["on_running"]["requests"] and (row["back_s"] or row["run"] == ETCD) for row in rows), rows
        )
        # A pause of 0.2 s alone fails nothing. etcd does not repeat what it has sent on a dropped connection.
        self.assertGreater(rows[-1]["on_paused"]["failed"], 0)

    async def test_kubernetes_is_measured_on_both_systems(self) -> None:
        for name in ("etcd", "kube-apiserver"):
            tool(name)
        document = await self.report("kubernetes", "--rounds", "1", "--seconds", "0.1")
        self.assertEqual({each["system"] for each in document["rounds"]}, {OURS, ETCD})
        self.assertEqual([each["measured"] > 0 for each in document["targets"]], [True] * 3)

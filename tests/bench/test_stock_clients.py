"""Tests of the output of ``vbcast bench freeze``, ``commands`` and ``kubernetes``. They do not check performance."""

import json

from click import UsageError
from click.testing import CliRunner
from twisted.trial import unittest

from tests.blackbox import machine
from tests.cli.cli_case import CliCase
from tests.tiers import exclusive, thorough
from tests.tools import tool
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import pause_table, slowdowns, tools
from txvbcast.bench.command import bench
from txvbcast.bench.kubernetes import ETCD, Round, targets_of
from txvbcast.bench.pause_table import SITUATIONS, ClientTotals, PauseRow, missed_targets, over_victims
from txvbcast.bench.runner import OURS

NOBODY = ClientTotals(0, 0, 0, 0.0, "")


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

    def overlapping(self, **runs: tuple[int, int, int]) -> list[PauseRow]:
        """Return the rows of runs that are given by their failed requests with each victim."""
        return [
            PauseRow("overlap", paused, run, ClientTotals(9, failed, 0, failed / 2, "late" * bool(failed)), NOBODY, 1.0)
            for run, counts in runs.items()
            for paused, failed in zip(SITUATIONS["overlap"].paused, counts, strict=True)
        ]

    def test_overlapping_operations_may_move_the_cost_to_another_victim(self) -> None:
        self.assertEqual(list(missed_targets(self.overlapping(announced=(0, 2, 0), unannounced=(2, 0, 0)))), [])

    def test_overlapping_operations_must_not_raise_the_cost_over_all_victims(self) -> None:
        rows = self.overlapping(announced=(0, 2, 1), unannounced=(2, 0, 0))
        self.assertEqual(over_victims(rows)[0].on_running, ClientTotals(27, 3, 0, 1.0, "late"))
        missed = ["overlap, each: announced failed more requests than unannounced: late"]
        self.assertEqual(list(missed_targets(rows)), missed)

    def test_overlapping_operations_are_the_same_for_each_of_three_victims(self) -> None:
        for name, announcing in (("overlap", [1, 2, 3]), ("bystander", [1, 2])):
            roles = [SITUATIONS[name].roles([1, 2, 3], paused) for paused in SITUATIONS[name].paused]
            self.assertEqual(sorted(roles), [([victim], announcing) for victim in (1, 2, 3)])

    def test_slow_cluster_is_judged_by_all_clients_but_a_paused_one_is_not(self) -> None:
        rows = [
            PauseRow(situation, "all", run, NOBODY, ClientTotals(9, failed, 0, 1.0, "late"), 1.0)
            for situation in ("cluster", "disk")
            for run, failed in (("announced", 5), ("etcd", 0))
        ]
        self.assertEqual(list(missed_targets(rows)), ["disk, all: announced failed more requests than etcd: late"])

    def test_without_strace_slow_disks_are_skipped_unless_they_are_asked_for(self) -> None:
        with CliRunner().isolation(env={"PATH": ""}):
            self.assertEqual(set(SITUATIONS) - set(pause_table.selected(None)), {"disk"})
            self.assertEqual(pause_table.selected(["cpu"]), ["cpu"])
            self.assertIn("strace", self.assertRaises(UsageError, pause_table.selected, ["disk"]).message)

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

    async def test_commands_are_measured_at_each_size_on_both_systems(self) -> None:
        tool("etcd")
        report = await self.report("commands", "--keys", "10,600", "--rounds", "1")
        self.assertEqual([each["size"] for each in report["costs"]], [*[0] * 5, 10, 10, 10, 2, 600, 600, 600, 120])
        self.assertTrue(all(each["measured"] for each in report["targets"]), report["targets"])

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

    async def test_table_measures_slow_disks_on_both_systems(self) -> None:
        tool("etcd")
        if why := machine.lack("packet filter") or machine.lack("tracing"):
            raise unittest.SkipTest(why)
        rows = (await self.report("freeze", "--table", "--only", "disk", "--freeze", "3", "--rate", "30"))["pauses"]
        self.assertEqual([row["paused"] for row in rows], ["leader"] * 3 + ["all"] * 3)
        for row in rows[3:]:
            self.assertGreaterEqual(row["on_paused"]["median_ms"], slowdowns.SYNC_MS, row)

    async def test_kubernetes_is_measured_on_both_systems(self) -> None:
        for name in ("etcd", "kube-apiserver"):
            tool(name)
        document = await self.report("kubernetes", "--rounds", "1", "--seconds", "0.1")
        self.assertEqual({each["system"] for each in document["rounds"]}, {OURS, ETCD})
        self.assertEqual([each["measured"] > 0 for each in document["targets"]], [True] * 3)

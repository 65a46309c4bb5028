"""Tests of ``vbcast bench distance``, ``--rtt`` and ``--sync``. They do not check performance."""

import json
import os
import shutil
from pathlib import Path

from click.testing import CliRunner
from twisted.trial import unittest

from tests.cli.cli_case import CliCase
from tests.tiers import exclusive, extended, thorough
from tests.tools import tool
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import emulation, tools
from txvbcast.bench.command import bench
from txvbcast.bench.distance import TARGETS
from txvbcast.bench.runner import OURS


class TargetTests(unittest.SynchronousTestCase):
    def test_ratio_is_judged_in_its_direction_and_only_with_a_result_of_etcd(self) -> None:
        put, rate = TARGETS["put_leader_ms"], TARGETS["puts_per_s"]
        self.assertEqual([put.is_met(11, 10), put.is_met(13, 10), put.is_met(11, None)], [True, False, None])
        self.assertEqual([rate.is_met(15, 10), rate.is_met(13, 10)], [True, False])

    def test_unfinished_catch_up_and_failed_put_miss_their_targets_without_etcd(self) -> None:
        self.assertEqual([TARGETS["freeze_s"].is_met(None, None), TARGETS["failed"].is_met(1, None)], [False, False])


class OptionTests(unittest.SynchronousTestCase):
    def test_delays_may_precede_or_follow_the_command(self) -> None:
        restarts = []

        def restart(*arguments: object) -> None:
            restarts.append(arguments)
            raise SystemExit

        self.patch(emulation, "restart_with_delays", restart)
        CliRunner().invoke(bench, ["--rtt", "30", "freeze", "--rate", "5", "--sync=0.5"])
        CliRunner().invoke(bench, ["--sync", "2", "--json"])
        self.assertEqual(restarts, [(30, 0.5, ["freeze", "--rate", "5"]), (0, 2, ["rate", "--json"])])

    def test_missing_program_is_a_usage_error_that_names_its_package(self) -> None:
        result = CliRunner().invoke(bench, ["--rtt", "1"], env={"PATH": ""})
        self.assertEqual(result.exit_code, 2)
        self.assertIn("install the package util-linux", result.output)


@exclusive
@extended
@thorough
class CommandTests(CliCase):
    timeout = 600

    async def test_both_systems_are_measured_and_both_pay_for_the_delays(self) -> None:
        tool("etcd")
        if os.geteuid() or not Path("/dev/net/tun").exists() or not all(map(shutil.which, ("ip", "strace"))):
            raise unittest.SkipTest("needs root, /dev/net/tun, ip and strace")
        words = [
            "bench",
            "distance",
            "--rtt",
            "20",
            "--sync",
            "10",
            "--seconds",
            "0.2",
            "--freeze",
            "1",
            "--missed",
            "1",
            "--json",
        ]
        child = self.start(*words, **{tools.TOOLS_VARIABLE: str(tools.directory().parent)})
        self.assertIn(await child.done, (ExitCode.DONE, ExitCode.REFUSED), child.err)
        document = json.loads(child.out)
        self.assertEqual((document["conditions"]["rtt_ms"], document["conditions"]["sync_ms"]), (20, 10))
        for system in (OURS, "etcd"):
            results = document["results"][system]
            self.assertEqual(results.keys(), TARGETS.keys())
            self.assertNotIn(None, results.values())
            self.assertGreater(results["put_leader_ms"], 30)

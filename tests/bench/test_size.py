"""Tests of ``vbcast bench size``. They do not check performance, or whether the cluster keeps its master."""

import json

import attrs
from twisted.trial import unittest

from tests.cli.cli_case import CliCase
from tests.tiers import exclusive, thorough
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench.size import Phase, StoreSize, exit_code_of
from txvbcast.config.settings import STATE_BYTES


class RulesTests(unittest.SynchronousTestCase):
    def test_an_election_or_a_failed_write_fails_the_run(self) -> None:
        clean = Phase("fill", 1.0, 1.0, failed=0, failures={}, elections=0, peak_bytes=1)
        self.assertEqual(exit_code_of([clean, clean]), ExitCode.DONE)
        self.assertEqual(exit_code_of([attrs.evolve(clean, elections=1), clean]), ExitCode.REFUSED)
        self.assertEqual(exit_code_of([clean, attrs.evolve(clean, failed=1)]), ExitCode.REFUSED)

    def test_standard_runs_fit_the_quota_and_use_the_default_snapshot_interval(self) -> None:
        for store in (StoreSize(524_288, 4096), StoreSize(2_000_000, 128)):
            self.assertGreater(store.quota_bytes, store.size_bytes)
            self.assertEqual(store.snapshot_bytes, STATE_BYTES)


@thorough
@exclusive
class CommandTests(CliCase):
    """The complete command, with real nodes."""

    timeout = 300

    async def test_every_phase_and_every_node_is_reported(self) -> None:
        child = self.start("bench", "size", "--keys", "2000", "--payload", "512", "--json")
        code = await child.done
        self.assertIn(code, (ExitCode.DONE, ExitCode.REFUSED), child.err)
        document = json.loads(child.out)
        phases, memory = document["phases"], document["memory"]
        self.assertEqual([phase["name"] for phase in phases], ["fill", "snapshot", "restart", "join"])
        self.assertEqual(code, exit_code_of([Phase(**phase) for phase in phases]))
        self.assertEqual([node["node_id"] for node in memory], [1, 2, 3, 4])
        for node in memory[:3]:
            self.assertGreaterEqual(node["peak_bytes"], node["final_bytes"])
            self.assertEqual(node["bytes_per_key"], (node["filled_bytes"] - node["empty_bytes"]) / 2000)
        self.assertIsNone(memory[3]["filled_bytes"])

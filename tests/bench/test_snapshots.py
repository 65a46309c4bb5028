"""Tests of the comparison that ``vbcast bench snapshots`` makes. They do not check performance."""

import json

from tests.cli.cli_case import CliCase
from tests.tiers import exclusive, thorough
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench.clusters import local_nodes
from txvbcast.bench.runner import OURS, WITHOUT_SNAPSHOTS
from txvbcast.bench.snapshots import NO_SNAPSHOTS
from txvbcast.config.file import load


@thorough
@exclusive
class CommandTests(CliCase):
    """The complete command, with real nodes."""

    timeout = 300

    async def test_ratios_are_computed_from_both_clusters_results(self) -> None:
        child = self.start("bench", "snapshots", "--rounds", "1", "--seconds", "1.5", "--json")
        self.assertIn(await child.done, (ExitCode.DONE, ExitCode.REFUSED), child.err)
        document = json.loads(child.out)
        ours, without = document["rates"]
        self.assertEqual((ours["system"], without["system"], ours["keys"]), (OURS, WITHOUT_SNAPSHOTS, 100_000))
        rate, slowest, step = document["targets"]
        self.assertEqual(rate["measured"], ours["committed_per_s"] / without["committed_per_s"])
        self.assertEqual(slowest["measured"], ours["p99_ms"] / without["p99_ms"])
        self.assertIsInstance(step["measured"], float)

    def test_no_snapshots_setting_makes_the_interval_unreachably_large(self) -> None:
        with local_nodes(1, settings=NO_SNAPSHOTS) as nodes:
            self.assertEqual(load(nodes.cluster[1].config).protocol.state_bytes, 1 << 50)

"""``vbcast bench states``: what it compares; never how fast anything is."""

from __future__ import annotations

import json

from tests.cli.test_commands import CliCase
from tests.tiers import exclusive, extended
from txvbcast.bench.clusters import local_nodes
from txvbcast.bench.runner import OURS
from txvbcast.bench.snapshots import NO_STATES, WITHOUT
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.config.file import load


@exclusive
@extended
class CommandTests(CliCase):
    """With real nodes."""

    timeout = 300

    async def test_json(self) -> None:
        """Both clusters get the load, and the ratios are those of what they did."""
        child = self.start("bench", "states", "--rounds", "1", "--seconds", "0.3", "--json")
        self.assertIn(await child.done, (ExitCode.DONE, ExitCode.REFUSED), child.err)
        document = json.loads(child.out)
        ours, without = document["rates"]
        self.assertEqual((ours["system"], without["system"], ours["keys"]), (OURS, WITHOUT, 100_000))
        rate, slowest, step = document["targets"]
        self.assertEqual(rate["measured"], ours["committed_per_s"] / without["committed_per_s"])
        self.assertEqual(slowest["measured"], ours["p99_ms"] / without["p99_ms"])
        self.assertIsInstance(step["measured"], float)

    def test_without_states(self) -> None:
        """No run of it gets as far as a state."""
        with local_nodes(1, settings=NO_STATES) as nodes:
            self.assertEqual(load(nodes.cluster[1].config).protocol.state_bytes, 1 << 50)

"""Tests that the simulated cost of flights and heartbeats matches the formulas and the manual.

``TXVBCAST_REWRITE_DOCS=1`` regenerates the manual's table.
"""

import os
import re

from click.testing import CliRunner
from twisted.trial import unittest

from tests import ROOT
from tests.simulation import __main__ as command
from tests.simulation.reports.cost import MASTER, OTHER, SIZES, QuietCluster, beat_messages, flight_messages, table
from tests.tiers import cpu_bound, thorough
from txvbcast.wire.messages import Mode

PAGE = ROOT / "docs" / "design/cost.md"
TABLE = re.compile(r"(?<=\n)\| nodes \|.*\Z", re.DOTALL)
#: The cost is linear, so the page shows only some of the sizes that the command prints.
DOCUMENTED_SIZES = (3, 5, 101)

if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    PAGE.write_text(TABLE.sub("", PAGE.read_text()) + "".join(f"{line}\n" for line in table(DOCUMENTED_SIZES)))


def messages_of(cell: str) -> int:
    """Return the message count, which is the first number in a table cell."""
    return int(cell.split(" / ")[0])


class FormulaTests(unittest.SynchronousTestCase):
    def test_message_counts_match_formula_in_every_mode(self) -> None:
        for nodes in (2, 3, 4, 5, 8, 15):
            cluster = QuietCluster(nodes, seed=nodes)
            for mode in Mode:
                for coordinator in (MASTER, OTHER):
                    cost = cluster.flight(mode, coordinator)
                    self.assertEqual(cost.messages, flight_messages(nodes, mode, coordinator), (nodes, mode))
            self.assertEqual(cluster.beat().messages, beat_messages(nodes))

    def test_step_counts_match_documented_formulas(self) -> None:
        for nodes in (3, 6, 12):
            cluster = QuietCluster(nodes)
            for mode, via_master, via_other in (
                (Mode.BROADCAST, 4 * nodes + 1, 5 * nodes),
                (Mode.TWO_PHASE, 7 * nodes, 7 * nodes + 1),
                (Mode.THREE_PHASE, 7 * nodes + 1, 7 * nodes + 3),
            ):
                cost = cluster.flight(mode, MASTER)
                self.assertEqual(cost.steps, via_master, mode)
                self.assertEqual(cluster.flight(mode, OTHER).steps, via_other, mode)
                self.assertLessEqual(cost.busiest_steps, 2 * nodes + 6)
            self.assertEqual(cluster.beat().steps, 3 * nodes - 2)

    def test_concurrent_transactions_share_messages(self) -> None:
        cluster = QuietCluster(5)
        single = cluster.flight(Mode.BROADCAST, OTHER)
        traffic = cluster._flights
        traffic.reset()
        outcomes = [cluster.world.submit(OTHER, b"%d" % number) for number in range(100)]
        cluster.world.run(0.5)
        self.assertEqual({outcome.kind for outcome in outcomes}, {"committed"})
        self.assertLessEqual(traffic.sent.total(), single.sent)


@thorough
@cpu_bound
class PageTests(unittest.SynchronousTestCase):
    def test_documented_table_matches_cost_output_and_formula(self) -> None:
        found = TABLE.search(PAGE.read_text())
        assert found is not None
        result = CliRunner().invoke(command.main, ["--cost"])
        self.assertEqual(result.exit_code, 0, result.output)
        lines = result.output.splitlines()
        shown = [*lines[:2], *(lines[2 + SIZES.index(size)] for size in DOCUMENTED_SIZES)]
        self.assertEqual(found[0].splitlines(), shown, "regenerate it with TXVBCAST_REWRITE_DOCS=1")
        rows = [line.strip("| ").split(" | ") for line in lines[2:]]
        self.assertEqual([int(row[0]) for row in rows], list(SIZES))
        ways = [(mode, node_id) for mode in (Mode.BROADCAST, Mode.THREE_PHASE) for node_id in (MASTER, OTHER)]
        for size, *flights, beat in rows:
            nodes = int(size)
            expected = [sum(flight_messages(nodes, *way).values()) for way in ways]
            self.assertEqual([messages_of(cell) for cell in flights], expected)
            self.assertEqual(messages_of(beat), sum(beat_messages(nodes).values()))

"""Tests that the state machines decide every input in every state, as ``docs/design/state-machines.md`` shows.

``TXVBCAST_REWRITE_DOCS=1`` regenerates the page.
"""

import os
import sys
from collections import Counter
from itertools import product

from automat import NoTransition
from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.simulation.reports.state_tables import FORBIDDEN, STATE_TABLES, Cell, Decision, StateTable, page

PAGE = ROOT / "docs" / "design/state-machines.md"

#: Automat scans all transitions of a machine, and becomes slow beyond about this many.
TRANSITIONS_MAX = 30

if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    PAGE.write_text(page())


def of(table: StateTable, decision: Decision) -> list[Cell]:
    return [cell for cell in table.cells if cell.decision is decision]


class CompletenessTests(unittest.TestCase):
    def test_every_pair_is_decided_once(self) -> None:
        """A new state or input fails this test until each of its pairs is handled, ignored or forbidden."""
        for table in STATE_TABLES:
            pairs = Counter(product(table.states, table.inputs))
            decided = Counter((cell.state, cell.input) for cell in table.cells)
            self.assertEqual(sorted((pairs - decided).elements()), [], f"{table.name}: not decided")
            self.assertEqual(sorted((decided - pairs).elements()), [], f"{table.name}: decided twice, or unknown")

    def test_listed_states_match_the_machine(self) -> None:
        for table in STATE_TABLES:
            self.assertEqual(len(table.states), len(set(table.states)), table.name)
            self.assertEqual(set(table.states), table.known_states, table.name)
            self.assertIn(table.first_state, table.states)

    def test_every_forbidden_input_has_a_reason(self) -> None:
        self.assertEqual([table.name for table in STATE_TABLES], list(FORBIDDEN))
        for table in STATE_TABLES:
            for never in table.never:
                self.assertTrue(never.why.endswith("."), never)
                self.assertTrue(never.states and never.inputs, never)

    def test_forbidden_inputs_raise(self) -> None:
        for table in STATE_TABLES:
            for cell in of(table, Decision.FORBIDDEN):
                machine = table.at(cell.state, core=None)
                with self.assertRaises(NoTransition):
                    getattr(machine, cell.input)()

    def test_ignored_inputs_do_nothing(self) -> None:
        for table in STATE_TABLES:
            for cell in of(table, Decision.IGNORED):
                machine = table.at(cell.state, core=None)
                self.assertIsNone(getattr(machine, cell.input)(None, None))

    def test_machines_stay_small(self) -> None:
        """The limit keeps each transition down to a few microseconds."""
        for table in STATE_TABLES:
            self.assertLessEqual(len(table.transitions), TRANSITIONS_MAX, table.name)

    def test_every_state_can_be_reached(self) -> None:
        for table in STATE_TABLES:
            reached = {table.first_state}
            for _ in table.states:
                reached |= {cell.to for cell in table.transitions if cell.state in reached}
            self.assertEqual(reached, set(table.states), table.name)


class PageTests(unittest.TestCase):
    """``docs/design/state-machines.md``."""

    def test_page_is_up_to_date(self) -> None:
        self.assertEqual(PAGE.read_text(), page(), "regenerate it with TXVBCAST_REWRITE_DOCS=1")

    def test_page_is_identical_under_any_hash_seed(self) -> None:
        """Automat stores transitions in sets, whose order must not affect the page."""
        for seed in ("0", "1"):
            made = child_timeouts.run(
                [sys.executable, "-c", "from tests.simulation.reports.state_tables import page; print(page(), end='')"],
                60,
                env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONIOENCODING": "utf-8"},
                cwd=ROOT,
            )
            self.assertEqual(made.returncode, 0, made.stderr)
            self.assertEqual(made.stdout.decode(), page(), f"PYTHONHASHSEED={seed}")

    def test_page_renders_each_kind_of_cell(self) -> None:
        text = page()
        for words in (
            "| `change_began` | **leaving** | ignored | ignored | **inactive** |",
            "| `voted` | handled | ignored | ignored |  | Count",
            "`OwnMachine` starts in `returning`.",
            "| **done** |  |  |  | Withdraw the flight, because all of its transactions were rejected. |",
        ):
            self.assertIn(words, text)

    def test_prose_lines_fit_120_columns(self) -> None:
        long = [line for line in page().splitlines() if len(line) > 120 and not line.startswith("|")]
        self.assertEqual(long, [])

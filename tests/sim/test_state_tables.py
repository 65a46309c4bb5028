"""The five state machines: every input in every state is decided once, and ``docs/design/state-machines.md`` says how.

``TXVBCAST_REWRITE_DOCS=1`` writes the page anew.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from itertools import product

from automat import NoTransition
from twisted.trial import unittest

from tests import ROOT, child_timeouts
from txvbcast.sim.state_tables import FORBIDDEN, STATE_TABLES, Cell, Decision, StateTable, page

PAGE = ROOT / "docs" / "design/state-machines.md"

#: Automat looks through all transitions of a machine: beyond about this many it becomes slow.
TRANSITIONS_MAX = 30

if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    PAGE.write_text(page())


def of(table: StateTable, decision: Decision) -> list[Cell]:
    return [cell for cell in table.cells if cell.decision is decision]


class Completeness(unittest.TestCase):
    """Nothing is left open, and nothing is said twice."""

    def test_every_pair_is_decided_once(self) -> None:
        """Handled, ignored or forbidden; a new state or input makes this fail until all its pairs are decided."""
        for table in STATE_TABLES:
            pairs = Counter(product(table.states, table.inputs))
            decided = Counter((cell.state, cell.input) for cell in table.cells)
            self.assertEqual(sorted((pairs - decided).elements()), [], f"{table.name}: not decided")
            self.assertEqual(sorted((decided - pairs).elements()), [], f"{table.name}: decided twice, or unknown")

    def test_states_are_those_of_the_machine(self) -> None:
        """The order to read them in names every state, and the first is where the machine begins or its rest."""
        for table in STATE_TABLES:
            self.assertEqual(len(table.states), len(set(table.states)), table.name)
            self.assertEqual(set(table.states), table.known_states, table.name)
            self.assertIn(table.first_state, table.states)

    def test_every_machine_has_its_reasons(self) -> None:
        """The table of what is forbidden names the machines that there are, and gives a reason each time."""
        self.assertEqual([table.name for table in STATE_TABLES], list(FORBIDDEN))
        for table in STATE_TABLES:
            for never in table.never:
                self.assertTrue(never.why.endswith("."), never)
                self.assertTrue(never.states and never.inputs, never)

    def test_forbidden_inputs_raise(self) -> None:
        """They are in no table: Automat refuses them before any code of ours runs."""
        for table in STATE_TABLES:
            for cell in of(table, Decision.FORBIDDEN):
                machine = table.at(cell.state, core=None)
                with self.assertRaises(NoTransition):
                    getattr(machine, cell.input)()

    def test_ignored_inputs_do_nothing(self) -> None:
        """They need no core to work on, whatever they carry."""
        for table in STATE_TABLES:
            for cell in of(table, Decision.IGNORED):
                machine = table.at(cell.state, core=None)
                self.assertIsNone(getattr(machine, cell.input)(None, None))

    def test_machines_stay_small(self) -> None:
        """So that a step through one of them takes a few microseconds."""
        for table in STATE_TABLES:
            self.assertLessEqual(len(table.transitions), TRANSITIONS_MAX, table.name)

    def test_every_state_can_be_reached(self) -> None:
        """Along the transitions, from the first one."""
        for table in STATE_TABLES:
            reached = {table.first_state}
            for _ in table.states:
                reached |= {cell.to for cell in table.transitions if cell.state in reached}
            self.assertEqual(reached, set(table.states), table.name)


class PageTests(unittest.TestCase):
    """``docs/design/state-machines.md``."""

    def test_page(self) -> None:
        """It is what the machines give today."""
        self.assertEqual(PAGE.read_text(), page(), "TXVBCAST_REWRITE_DOCS=1 writes it anew")

    def test_same_under_any_hash_seed(self) -> None:
        """Automat keeps transitions in sets; the page may not show their order."""
        for seed in ("0", "1"):
            made = child_timeouts.run(
                [sys.executable, "-c", "from txvbcast.sim.state_tables import page; print(page(), end='')"],
                60,
                env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONIOENCODING": "utf-8"},
                cwd=ROOT,
            )
            self.assertEqual(made.returncode, 0, made.stderr)
            self.assertEqual(made.stdout.decode(), page(), f"PYTHONHASHSEED={seed}")

    def test_of_each_kind_one(self) -> None:
        """A transition, a loop with a behaviour, one without, and a reason why not, as they should read."""
        text = page()
        for words in (
            "| `change_began` | **→ leaving** `on_change` | ignored | ignored | **→ inactive** `on_change_while_away` ",
            "| `voted` | `on_vote` | ignored | ignored | never (4) |",
            "\n4. A flight that is done is taken off",
            "\n    [*] --> returning\n",
            "\n    voting --> done : expired, fenced, _refused\n",
            "| `_refused` | Nothing is left of it. |",
        ):
            self.assertIn(words, text)
        self.assertNotIn("leaving --> leaving", text)

    def test_lines_are_short(self) -> None:
        """Everything but tables fits a narrow window."""
        long = [line for line in page().splitlines() if len(line) > 120 and not line.startswith("|")]
        self.assertEqual(long, [])

"""Tests that the design pages agree with the code."""

import re

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, rows
from txvbcast.config import CHANGE_KINDS
from txvbcast.core.base.journal import RUNS_MAX
from txvbcast.core.queue.catchup import WINDOW_BYTES, WINDOW_ENTRIES


class PatentPageTests(unittest.SynchronousTestCase):
    """Tests for ``docs/design/patent.md``."""

    def setUp(self) -> None:
        """Read the table of the patent's elements."""
        self.elements = rows((DOCS / "design/patent.md").read_text(), "## Elements")

    def test_every_element_names_code_and_tests(self) -> None:
        """Each of the 24 elements lists at least one source path and one test path."""
        self.assertEqual([row[0] for row in self.elements], [str(number) for number in range(1, 25)])
        for number, _, _, code, tests in self.elements:
            self.assertTrue(all(path.startswith("txvbcast/") for path in re.findall("`([^`]+)`", code)), number)
            self.assertTrue(all(path.startswith("tests/") for path in re.findall("`([^`]+)`", tests)), number)
            self.assertIn("`", code)
            self.assertIn("`", tests)

    def test_element_five_lists_every_change_kind(self) -> None:
        """The listed kinds of VM change are those that the configuration accepts."""
        self.assertEqual(tuple(re.findall("`([^`]+)`", self.elements[4][2])), CHANGE_KINDS)


class ReplicationPageTests(unittest.SynchronousTestCase):
    """Tests for ``docs/design/replication.md``."""

    def setUp(self) -> None:
        self.page = (DOCS / "design/replication.md").read_text()

    def test_specified_size_of_a_response_matches_the_core(self) -> None:
        specified = " ".join((DOCS / "protocol/catch-up.md").read_text().split())
        self.assertIn(f"to {WINDOW_ENTRIES} entries or about {WINDOW_BYTES >> 10} KiB", specified)
        self.assertIn(f"Only the latest {RUNS_MAX} runs", specified)

    def test_listed_invariants_are_those_that_the_simulator_cites(self) -> None:
        """Every invariant number in a violation message is listed, and every listed number is in use."""
        section = self.page.partition("## Invariants\n")[2].partition("\n## ")[0]
        listed = [int(number) for number in re.findall(r"^(\d+)\. ", section, re.MULTILINE)]
        paths = (*ROOT.glob("txvbcast/sim/**/*.py"), *ROOT.glob("tests/simulation/**/*.py"))
        source = "".join(path.read_text() for path in paths)
        self.assertEqual(listed, sorted({int(number) for number in re.findall(r"invariant (\d+):", source)}))

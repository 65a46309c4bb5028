"""Tests that the design pages agree with the code."""

from __future__ import annotations

import re

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, rows
from txvbcast.config import CHANGE_KINDS
from txvbcast.core.base.journal import RUNS_MAX
from txvbcast.core.queue import streams
from txvbcast.core.queue.catchup import WINDOW_BYTES, WINDOW_ENTRIES
from txvbcast.core.replication.follower import AHEAD_MAX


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

    def test_fixed_limits_match_the_core(self) -> None:
        """The documented limits equal the core's constants."""
        window = f"{WINDOW_ENTRIES} entries"
        table = dict(rows(self.page, "## Limits and defaults"))
        self.assertEqual(table["one ENTRIES outside a stream"], f"{window}, about {WINDOW_BYTES >> 10} KiB")
        specified = " ".join((DOCS / "protocol/catch-up.md").read_text().split())
        self.assertIn(f"to {window} or about {WINDOW_BYTES >> 10} KiB", specified)
        in_flight = f"{streams.IN_FLIGHT_BYTES_MIN >> 10} KiB to {streams.IN_FLIGHT_BYTES_MAX >> 20} MiB in flight"
        self.assertEqual(
            table["one stream"], f"{in_flight}, in responses of up to {streams.RESPONSE_BYTES_MAX >> 10} KiB"
        )
        self.assertEqual(table["ORDERs buffered after a gap"], f"{AHEAD_MAX:,}")
        self.assertEqual(table["epoch runs in GRANT and START"], str(RUNS_MAX))

    def test_listed_invariants_are_those_that_the_simulator_cites(self) -> None:
        """Every invariant number in a violation message is listed, and every listed number is in use."""
        section = self.page.partition("## Invariants\n")[2].partition("\n## ")[0]
        listed = [int(number) for number in re.findall(r"^(\d+)\. ", section, re.MULTILINE)]
        source = "".join(path.read_text() for path in (ROOT / "txvbcast/sim").rglob("*.py"))
        self.assertEqual(listed, sorted({int(number) for number in re.findall(r"invariant (\d+):", source)}))

"""The design pages agree with the code."""

from __future__ import annotations

import re

from twisted.trial import unittest

from tests.docs.pages import DOCS, rows
from txvbcast.config import CHANGE_KINDS
from txvbcast.core.catchup import WINDOW_BYTES, WINDOW_ENTRIES
from txvbcast.core.estimator import FIXED_S
from txvbcast.core.follower import AHEAD_MAX
from txvbcast.core.journal import RUNS_MAX


class MissionTests(unittest.TestCase):
    """``docs/design/patent.md``."""

    def test_rows(self) -> None:
        """Every element has code, and a test that shows it."""
        table = rows((DOCS / "design/patent.md").read_text(), "# The mission, element by element")
        self.assertEqual([row[0] for row in table], [str(number) for number in range(1, 25)])
        for number, _, _, where, shown in table:
            self.assertTrue(all(path.startswith("txvbcast/") for path in re.findall("`([^`]+)`", where)), number)
            self.assertTrue(all(path.startswith("tests/") for path in re.findall("`([^`]+)`", shown)), number)
            self.assertIn("`", where)
            self.assertIn("`", shown)

    def test_kinds(self) -> None:
        """Every kind of change is named, and its estimate in the protocol."""
        row = rows((DOCS / "design/patent.md").read_text(), "# The mission, element by element")[4]
        self.assertEqual(tuple(re.findall("`([^`]+)`", row[2])), CHANGE_KINDS)
        protocol = " ".join((DOCS / "design/replication.md").read_text().split())
        self.assertIn(", ".join(f"{kind} {FIXED_S[kind]:g}" for kind in CHANGE_KINDS), protocol)


class ProtocolTests(unittest.SynchronousTestCase):
    """The bounds that no key of the configuration changes."""

    def test_bounds(self) -> None:
        """Each is the one that the core keeps."""
        page = (DOCS / "design/replication.md").read_text()
        window = f"{WINDOW_ENTRIES} entries"
        table = dict(rows(page, "## 10. Defaults"))
        self.assertEqual(table["one ENTRIES"], f"{window}, about {WINDOW_BYTES >> 10} KiB")
        self.assertIn(f"up to {window} or about {WINDOW_BYTES >> 10} KiB at a time", page)
        self.assertEqual(table["orders held that cannot be appended yet"], f"{AHEAD_MAX:,}".replace(",", " "))
        self.assertEqual(table["runs of epochs in GRANT and START"], str(RUNS_MAX))

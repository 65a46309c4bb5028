"""The pages about adapters agree with the code."""

from __future__ import annotations

import re

from twisted.internet.testing import MemoryReactorClock
from twisted.trial import unittest

from tests.adapters.recording_sink import surroundings
from tests.docs.pages import DOCS
from tests.tiers import extended
from txvbcast.adapters import BUILT_IN


class AdapterTests(unittest.TestCase):
    """``docs/adapters/README.md`` and the pages of the single adapters."""

    def test_pages(self) -> None:
        """Every adapter has one, and it is named on the first one."""
        first = (DOCS / "adapters/README.md").read_text()
        self.assertEqual(
            sorted(page.stem for page in (DOCS / "adapters").glob("*.md") if page.stem not in ("README", "estimates")),
            sorted(BUILT_IN),
        )
        self.assertEqual([name for name in BUILT_IN if f"]({name}.md)" not in first], [])

    @extended
    def test_options(self) -> None:
        """Each page has a row for each option, and no other."""
        for name in BUILT_IN:
            page = (DOCS / "adapters" / f"{name}.md").read_text()
            table = page.partition("| option | value | default | meaning |\n| --- | --- | --- | --- |\n")[2]
            told = re.findall(r"^\| (\w+) \|", table.partition("\n\n")[0], re.MULTILINE)
            self.assertEqual(sorted(told), sorted(self.options(name)), name)

    def options(self, name: str) -> list[str]:
        """Those that an adapter knows, as it says when it is given another one."""
        needed: dict[str, object] = {}
        for _ in range(3):
            with self.assertRaises(ValueError) as caught:
                BUILT_IN[name].make({**needed, "no such option": 1}, surroundings(MemoryReactorClock()))
            said = str(caught.exception)
            if "needs a library" in said or "libvirt" in said:
                raise unittest.SkipTest(said)
            if "it must be given" in said:
                needed[said.partition(":")[0]] = ["x"] if "list" in said else "x"
                continue
            return said.partition("expected one of: ")[2].split(", ")
        raise AssertionError(said)

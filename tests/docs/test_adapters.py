"""Check that the adapters' documentation agrees with the code."""

import re

from twisted.internet.testing import MemoryReactorClock
from twisted.trial import unittest

from tests.adapters.recording_sink import adapter_context
from tests.docs.pages import DOCS, code, rows
from tests.tiers import extended
from txvbcast.adapters import BUILT_IN
from txvbcast.config.settings import ESTIMATES_S
from txvbcast.config.units import parse_duration


class AdapterTests(unittest.TestCase):
    """``docs/adapters/README.md`` and the page of each adapter."""

    def test_every_adapter_has_a_page_linked_from_readme(self) -> None:
        first = (DOCS / "adapters/README.md").read_text()
        self.assertEqual(
            sorted(page.stem for page in (DOCS / "adapters").glob("*.md") if page.stem not in ("README", "estimates")),
            sorted(BUILT_IN),
        )
        self.assertEqual([name for name in BUILT_IN if f"]({name}.md)" not in first], [])

    def test_default_estimates_match_the_estimator(self) -> None:
        page = (DOCS / "adapters/estimates.md").read_text()
        table = rows(page, "from the sixth absence on.")
        documented = {kind: parse_duration(code(duration)[0]) for duration, kinds in table for kind in code(kinds)}
        self.assertEqual(documented, dict(ESTIMATES_S))

    @extended
    def test_option_tables_list_exactly_the_supported_options(self) -> None:
        for name in BUILT_IN:
            page = (DOCS / "adapters" / f"{name}.md").read_text()
            table = page.partition("| option | default | meaning |\n| --- | --- | --- |\n")[2]
            documented = re.findall(r"^\| (\w+) \|", table.partition("\n\n")[0], re.MULTILINE)
            if "[common options](README.md#management-apis)" in page:
                documented += self.common_options()
            self.assertEqual(sorted(documented), sorted(self.options(name)), name)

    def common_options(self) -> list[str]:
        """Return the options that the index describes for all adapters of management APIs."""
        return [row[0] for row in rows((DOCS / "adapters/README.md").read_text(), "## Management APIs")]

    def options(self, name: str) -> list[str]:
        """Return an adapter's option names, parsed from its error for an unknown option."""
        needed: dict[str, object] = {}
        for _ in range(4):
            with self.assertRaises(ValueError) as caught:
                BUILT_IN[name].make({**needed, "no such option": 1}, adapter_context(MemoryReactorClock()))
            message = str(caught.exception)
            if "needs a library" in message or "libvirt" in message:
                raise unittest.SkipTest(message)
            if "a value is required" in message:
                option = message.partition(":")[0]
                text = "https://127.0.0.1" if option == "url" else "/x" if option.endswith("_file") else "x"
                needed[option] = [text] if "list" in message else text
                continue
            return message.partition("expected one of: ")[2].split(", ")
        raise AssertionError(message)

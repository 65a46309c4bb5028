"""The manual names the current version, lists each change once, and keeps feature levels on a few pages."""

import itertools
import re
import tomllib

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, EXAMPLES, PAGES, rows
from txvbcast import __version__
from txvbcast.store.database import FORMAT
from txvbcast.wire.messages import LEVEL, LEVEL_MIN

UPGRADING = DOCS / "operations/upgrading.md"
FORMATS = DOCS / "reference/file-formats.md"
CHANGELOG = ROOT / "CHANGELOG.md"


def level_mentions(page: str) -> list[str]:
    """Return the phrases of a page that mention a feature level. The targets of links do not count."""
    text = re.sub(r"\]\([^)]*\)|[\[*`]", "", page)
    return re.findall(r"feature[\s-]+level|\blevels?\s+\d+", text, re.IGNORECASE)


def sentences(page: str) -> set[str]:
    """Return the sentences of a page that have at least six words, without their markup."""
    text = re.sub(r"\]\([^)]*\)|[\[*`]", "", page)
    found = (each.split() for each in re.split(r"\.(?:\s|$)|\n\n|(?m:^ *- )|\|", text))
    return {" ".join(words) for words in found if len(words) >= 6}


class FeatureLevelTests(unittest.SynchronousTestCase):
    def test_only_the_specification_and_pages_on_upgrades_or_stored_data_mention_levels(self) -> None:
        on_upgrades = UPGRADING, CHANGELOG, EXAMPLES / "ansible/README.md"
        on_stored_data = FORMATS, DOCS / "contributing/testing.md", DOCS / "contributing/simulation.md"
        allowed = {*on_upgrades, *on_stored_data, *(DOCS / "protocol").glob("*.md")}
        found = {str(page): level_mentions(page.read_text()) for page in PAGES if page not in allowed}
        self.assertEqual({page: mentions for page, mentions in found.items() if mentions}, {})

    def test_mentions_are_found_across_lines_and_links(self) -> None:
        page = "Needs [feature\nlevel](a.md) 4, or [level](a.md) 5. See [this](a.md#feature-levels) and the log level."
        self.assertEqual(level_mentions(page), ["feature\nlevel", "level 5"])

    def test_table_of_formats_ends_with_the_current_format_and_level(self) -> None:
        table = rows(FORMATS.read_text(), "### Store format versions")
        self.assertEqual([int(row[0]) for row in table], list(range(1, FORMAT + 1)))
        self.assertEqual(FORMAT, LEVEL)

    def test_table_of_formats_ends_with_the_current_version(self) -> None:
        table = rows(FORMATS.read_text(), "### Store format versions")
        self.assertEqual(re.findall(r"\d+\.\d+\.\d+", " ".join(row[1] for row in table))[-1], __version__)

    def test_upgrade_guide_asks_for_the_lowest_level_of_a_peer(self) -> None:
        self.assertIn(f"must show `level` {LEVEL_MIN} or higher.", UPGRADING.read_text())
        self.assertIn(f"### Waiting for level {LEVEL_MIN}\n", UPGRADING.read_text())


class VersionTests(unittest.SynchronousTestCase):
    def test_package_and_changelog_have_the_current_version(self) -> None:
        self.assertEqual(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"], __version__)
        self.assertEqual(re.findall(r"^## (?!Unreleased$)(.*)", CHANGELOG.read_text(), re.MULTILINE)[0], __version__)


class ChangeListTests(unittest.SynchronousTestCase):
    """The changelog has each release's changes and upgrade steps. The upgrade guide has only the procedure."""

    def test_each_release_has_the_steps_from_the_one_before_it(self) -> None:
        sections = dict(re.findall(r"(?ms)^## (\S+)$(.*?)(?=^## |\Z)", CHANGELOG.read_text()))
        origins = {name: re.findall(r"(?m)^### Upgrading from (\S+)$", text) for name, text in sections.items()}
        for new, old in itertools.pairwise(sections):
            self.assertEqual(origins[new], [old])
        self.assertEqual(len(origins[list(sections)[-1]]), 1)
        self.assertNotRegex(UPGRADING.read_text(), r"# Upgrading from \d")

    def test_upgrade_guide_copies_no_sentence_of_the_changelog(self) -> None:
        self.assertEqual(sentences(UPGRADING.read_text()) & sentences(CHANGELOG.read_text()), set())

    def test_copied_sentence_is_found_despite_other_links_and_line_breaks(self) -> None:
        copied = sentences("## A\n\n- **A node [refuses](a.md) to start\n  with it.** Yes.")
        self.assertEqual(copied, sentences("No. A node [refuses](docs/a.md) to start with it."))
        self.assertEqual(copied, {"A node refuses to start with it"})

"""Paths and links in the manual exist."""

from __future__ import annotations

import re

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, PAGES, anchors, code
from txvbcast.adapters import BUILT_IN

#: Text in backticks that matches this pattern must be a path in the repository.
_PATH = re.compile(
    r"(txvbcast|tests|docs|examples|scripts|twisted|\.ci)/[\w.*/-]*|(README|CHANGELOG)\.md|\w+\.(toml|txt)"
)


def _pattern(path: str) -> str:
    return path.rstrip("/").replace("NAME", "*")


class PathTests(unittest.TestCase):
    def test_every_quoted_path_or_pattern_exists(self) -> None:
        named = [(page, text) for page in PAGES for text in code(page.read_text()) if _PATH.fullmatch(text)]
        self.assertGreater(len(named), 100)
        missing = [f"{page.name}: {text}" for page, text in named if not list(ROOT.glob(_pattern(text)))]
        self.assertEqual(missing, [])

    def test_every_link_leads_to_a_file_and_heading(self) -> None:
        broken = []
        for page in PAGES:
            for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
                path, _, anchor = target.partition("#")
                other = (page.parent / path) if path else page
                if "://" in target:
                    continue
                if not other.exists() or (anchor and anchor not in anchors(other.read_text())):
                    broken.append(f"{page.name}: {target}")
        self.assertEqual(broken, [])

    def test_index_links_to_every_page(self) -> None:
        """The adapters' pages are listed in their own index."""
        index = (DOCS / "README.md").read_text()
        names = [str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md") if page.stem not in BUILT_IN]
        self.assertEqual([name for name in names if f"]({name})" not in index], ["README.md"])

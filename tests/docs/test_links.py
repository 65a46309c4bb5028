"""Paths and links in the manual exist."""

from __future__ import annotations

import re

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, PAGES, anchors, code

#: What a page calls a path: something under one of these.
_PATH = re.compile(
    r"(txvbcast|tests|docs|examples|scripts|twisted|\.ci)/[\w.*/-]*|(README|CHANGELOG)\.md|\w+\.(toml|txt)"
)


def _pattern(path: str) -> str:
    return path.rstrip("/").replace("NAME", "*")


class PathTests(unittest.TestCase):
    """What pages point to is there."""

    def test_paths(self) -> None:
        """Files and folders that are named; a name may stand for several."""
        named = [(page, text) for page in PAGES for text in code(page.read_text()) if _PATH.fullmatch(text)]
        self.assertGreater(len(named), 100)
        missing = [f"{page.name}: {text}" for page, text in named if not list(ROOT.glob(_pattern(text)))]
        self.assertEqual(missing, [])

    def test_links(self) -> None:
        """Pages, pictures and headings."""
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

    def test_every_page_is_named(self) -> None:
        """Whoever begins with README finds each page."""
        readme = (ROOT / "README.md").read_text()
        self.assertEqual([page.name for page in DOCS.glob("*.md") if f"](docs/{page.name})" not in readme], [])

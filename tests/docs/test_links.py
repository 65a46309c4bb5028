"""Paths and links in the manual exist."""

import re

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, PAGES, anchors, code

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

    def test_pages_and_headings_that_the_code_names_exist(self) -> None:
        """A message names a heading as in ``see 'The signer' in docs/operations/certificates.md``."""
        paths = (*ROOT.glob("txvbcast/**/*.py"), *ROOT.glob("tests/simulation/**/*.py"))
        source = "".join(path.read_text() for path in paths)
        joined = re.sub(r'"\n +f?"', "", source)
        named = re.findall(r"(?:'([\w -]+)' in )?(docs/[\w/-]+\.md)", joined)
        self.assertIn(("The signer", "docs/operations/certificates.md"), named)
        for heading, page in named:
            self.assertTrue(f"# {heading}" in (ROOT / page).read_text(), (page, heading))

    def test_index_links_to_every_page(self) -> None:
        """The site's navigation is made from the index."""
        index = (DOCS / "README.md").read_text()
        names = [str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")]
        self.assertEqual([name for name in names if f"]({name})" not in index], ["README.md"])

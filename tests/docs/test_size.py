"""The manual stays short enough to read."""

from __future__ import annotations

from twisted.trial import unittest

from tests.docs.pages import DOCS

#: The limit is 5 % above the prose of version 0.5.0. Punctuation, such as the bars of a table, is no word.
WORD_LIMIT = 73_985
#: The specification and the generated pages must be complete, so they do not count.
EXEMPT = (
    "protocol/*.md",
    "design/state-machines.md",
    "reference/cli.md",
    "reference/configuration.md",
    "reference/metrics.md",
    "reference/permissions.md",
)


class SizeTests(unittest.SynchronousTestCase):
    def test_manual_is_below_the_word_limit(self) -> None:
        pages = [page for page in DOCS.rglob("*.md") if not any(map(page.match, EXEMPT))]
        words = sum(any(map(str.isalnum, word)) for page in pages for word in page.read_text().split())
        self.assertLess(words, WORD_LIMIT, "replace what another page already says with a link to it")

"""The manual stays short enough to read."""

from __future__ import annotations

from twisted.trial import unittest

from tests.docs.pages import DOCS

#: Words are counted as by ``wc -w``, including code, tables and generated pages.
WORD_LIMIT = 126_000


class SizeTests(unittest.SynchronousTestCase):
    def test_manual_is_below_the_word_limit(self) -> None:
        words = sum(len(page.read_text().split()) for page in DOCS.rglob("*.md"))
        self.assertLess(words, WORD_LIMIT, "replace what another page already says with a link to it")

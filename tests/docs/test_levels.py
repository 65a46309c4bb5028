"""The tables of feature levels are generated from :mod:`txvbcast.wire.levels`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from txvbcast.wire import levels, messages
from txvbcast.wire.levels import FEATURES, RELEASES

COMMAND = "TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.docs.test_levels"
MARKER = f"<!-- Generated from wire/levels.py: {COMMAND} -->\n\n"
LEVELS = range(1, messages.LEVEL + 1)


def protocol_table() -> Iterator[str]:
    yield "| level | adds on the wire |\n| --- | --- |"
    for level in LEVELS:
        added = "; ".join(each.wire for each in FEATURES if each.wire and each.level == level)
        added = added.replace("](", "](docs/protocol/")
        yield f"| {level} | {added or 'nothing'} |"


def format_table() -> Iterator[str]:
    yield "| format | change |\n| --- | --- |"
    for level in LEVELS:
        change = " ".join(each.store for each in FEATURES if each.store and each.level == level)
        yield f"| {level} | {change or 'The layout is unchanged.'} |"


def release_table() -> Iterator[str]:
    yield "| release | level | available once all members have it |\n| --- | --- | --- |"
    before = 0
    for release, level in RELEASES.items():
        added = ", ".join(each.user for each in FEATURES if each.user and before < each.level <= level)
        yield f"| {release} | {level} | {added or 'nothing new'} |"
        before = level


TABLES = {ROOT / "CHANGELOG.md": (release_table, protocol_table, format_table)}


def regenerated(page: Path) -> str:
    """Return the text of a page, with the current table after each marker."""
    text, *parts = page.read_text().split(MARKER)
    for table, part in zip(TABLES[page], parts, strict=True):
        text += MARKER + "\n".join(table()) + re.sub(r"\A(?:\|.*\n)+", "\n", part)
    return text


if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    for _page in TABLES:
        _page.write_text(regenerated(_page))


class LevelTableTests(unittest.SynchronousTestCase):
    def test_tables_are_up_to_date(self) -> None:
        for page in TABLES:
            self.assertEqual(page.read_text(), regenerated(page), f"regenerate the tables with {COMMAND}")

    def test_features_are_in_order_and_cover_every_level(self) -> None:
        listed = [each.level for each in FEATURES]
        self.assertEqual((listed, set(listed)), (sorted(listed), set(LEVELS)))

    def test_package_names_only_gates_of_the_table(self) -> None:
        sources = set((ROOT / "txvbcast").rglob("*.py")) - {ROOT / "txvbcast/wire/messages.py"}
        named = {name for source in sources for name in re.findall(r"\b[A-Z]\w*_LEVEL\b", source.read_text())}
        self.assertEqual(named - set(vars(levels)), set())

"""The configuration reference agrees with the loader."""

from __future__ import annotations

import re

from twisted.trial import unittest

from tests.docs.pages import DOCS, rows
from txvbcast.config import Config
from txvbcast.config.file import parse
from txvbcast.errors import ConfigError

LEAST = """\
cluster: {name: a, id: b}
node: {id: 1}
listen: {peer: "127.0.0.1:1", client: "127.0.0.1:2", http: "127.0.0.1:3"}
members: [{id: 1, name: one, peer: "127.0.0.1:1"}]
data_dir: d
insecure: true
"""

#: The sections whose documented defaults cannot be appended to a file as they are.
NOT_LITERAL = ("cluster", "node", "advertise", "insecure", "actions")


def known_keys() -> set[str]:
    """Return every configuration key, as listed in the loader's error messages."""
    known = set()
    for name in _listed_keys("[]", ""):
        listed = _listed_keys(f"{name}: null", name)
        items = "[]" if "each item" in _error(f"{name}: null", name) else ""
        known |= {f"{name}{items}.{inner}" for inner in listed} or {name}
    return known


def _error(text: str, key: str) -> str:
    try:
        parse(text, "f")
    except ConfigError as error:
        lines = [line for line in str(error).splitlines() if line.startswith(f"f:1: {key}: " if key else "f:1: ")]
        return lines[0]
    raise AssertionError(f"nothing is wrong with {text!r}")


def _listed_keys(text: str, key: str) -> list[str]:
    found = re.search(r"a mapping with the keys (.*), got", _error(text, key))
    return found[1].split(", ") if found else []


class ConfigurationTests(unittest.TestCase):
    def setUp(self) -> None:
        self.table = rows((DOCS / "reference/configuration.md").read_text(), "## Keys")

    def test_reference_lists_exactly_the_known_keys(self) -> None:
        listed = {row[0].replace(".NAME.", ".") for row in self.table}
        known = known_keys()
        self.assertIn("members[].peer", known)
        self.assertEqual(listed - {"estimates.KIND"}, known - {"estimates"})

    def test_writing_the_documented_defaults_changes_nothing(self) -> None:
        sections: dict[str, list[str]] = {}
        for key, _, default, _ in self.table:
            name, _, inner = key.partition(".")
            if default.startswith("`") and "[]" not in name and name not in NOT_LITERAL:
                sections.setdefault(name, []).append(f"{inner}: {default.strip('`')}")
        self.assertEqual(sum(map(len, sections.values())), 33)
        top_level = ("snapshot_every", "corruption_check_interval")
        text = LEAST + "".join(f"{key}{sections.pop(key)[0]}\n" for key in top_level)
        text += "".join(f"{name}: {{{', '.join(pairs)}}}\n" for name, pairs in sections.items())
        manager = [f"{row[0].partition('.')[2]}: {row[2].strip('`')}" for row in self.table if "resource" in row[0]][:2]
        text += f"resource_managers: [{{{', '.join(manager)}}}]\n"
        self.assertEqual(self.read(text), self.read(LEAST))

    def read(self, text: str) -> Config:
        return parse(text, "f")

"""The table of keys in the configuration reference is generated from the declarations, and agrees with the loader."""

import os
import re
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

import yaml
from twisted.trial import unittest

from tests.docs.pages import DOCS, code, rows
from txvbcast.config.declaration import REQUIRED, Section, Setting, dotted
from txvbcast.config.file import parse
from txvbcast.config.settings import CONFIG
from txvbcast.config.value_types import WHOLE, ListOf, MapOf, Scalar
from txvbcast.errors import ConfigError

LEAST = """\
cluster: {name: a, id: b}
node: {id: 1}
listen: {peer: "127.0.0.1:1", client: "127.0.0.1:2", http: "127.0.0.1:3"}
members: [{id: 1, name: one, peer: "127.0.0.1:1"}]
data_dir: d
insecure: true
"""

PAGE = DOCS / "reference/configuration.md"
HEADER = "| key | value | default | description |\n| --- | --- | --- | --- |\n"
#: The words that begin each generated list of keys, and the condition for being in it.
SCOPES: dict[str, Callable[[Setting], bool]] = {
    "These keys and sections are cluster-wide:": lambda setting: setting.cluster_wide,
    "These keys and sections are reloadable:": lambda setting: setting.reloadable,
}


def table_rows(section: Section[Any], prefix: str = "") -> Iterator[str]:
    """Yield a row for each key. The keys of a list's or mapping's items follow its own row."""
    for entry in section.leaves():
        key, each = dotted(prefix, entry.key), entry.setting
        doc = each.doc + "".join(f" The older name `{alias}` is also accepted." for alias in each.aliases)
        has_keys = isinstance(each.type, ListOf | MapOf) and isinstance(each.type.item, Section)
        is_list = isinstance(each.type, ListOf)
        value = ("list" if is_list else "mapping") if has_keys else each.type.describe()
        yield f"| {key} | {value}{_limits(each)} | {_default(each)} | {doc} |\n".replace("|  |", "| |")
        if has_keys:
            yield from table_rows(each.type.item, f"{key}[]" if is_list else f"{key}.NAME")


def keys_with(has_scope: Callable[[Setting], bool]) -> list[str]:
    """Return the keys that have a scope. A section stands for its keys if all of them have it."""
    sections: dict[str, dict[str, bool]] = {}
    for entry in CONFIG.leaves():
        sections.setdefault(entry.key.partition(".")[0], {})[entry.key] = has_scope(entry.setting)
    keys = []
    for name, inner in sections.items():
        keys += [name] if all(inner.values()) else [key for key, has_it in inner.items() if has_it]
    return keys


def _limits(each: Setting) -> str:
    scalar = each.type if isinstance(each.type, Scalar) else WHOLE
    least, most = (None if limit is None else scalar.show(limit) for limit in (each.minimum, each.maximum))
    unit = "" if scalar is each.type else " items"
    if least and most:
        return f", {least} to {most}{unit}"
    return f", at least {least}{unit}" if least else f", at most {most}{unit}" if most else ""


def _default(each: Setting) -> str:
    if each.default is REQUIRED:
        return ""
    if each.default_doc or each.default is None:
        return each.default_doc or "none"
    plain = each.type.to_yaml(each.default)
    return f"`{plain if isinstance(plain, str) else yaml.safe_dump([plain], default_flow_style=True).strip()[1:-1]}`"


def with_current_table(page: str) -> str:
    """Return the page with a generated table of keys, and generated lists of the keys in each scope."""
    for lead, has_scope in SCOPES.items():
        listed = ", ".join(f"`{key}`" for key in keys_with(has_scope))
        page = re.sub(rf"(?m)^{lead}.*(\n.+)*", textwrap.fill(f"{lead} {listed}.", 120), page)
    return re.sub(r"(?m)^\| key \|.*\n(\|.*\n)*", lambda _: HEADER + "".join(table_rows(CONFIG)), page, count=1)


if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    PAGE.write_text(with_current_table(PAGE.read_text()))


def known_keys() -> set[str]:
    """Return every configuration key, as listed in the loader's error messages."""
    known = set()
    for name in _listed_keys("[]", ""):
        listed = _listed_keys(f"{name}: null", name)
        items = "[]" if "each item" in _error(f"{name}: null", name) else ""
        known |= {f"{name}{items}.{inner}" for inner in listed} | ({name} if items or not listed else set())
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
        self.table = rows(PAGE.read_text(), "## Keys")

    def test_reference_matches_the_declarations(self) -> None:
        page = PAGE.read_text()
        self.assertEqual(page, with_current_table(page), "regenerate the page with TXVBCAST_REWRITE_DOCS=1")

    def test_reference_lists_the_keys_of_each_scope(self) -> None:
        page = PAGE.read_text()
        for lead, has_scope in SCOPES.items():
            listed = code(page.partition(lead)[2].partition("\n\n")[0])
            for entry in CONFIG.leaves():
                is_listed = entry.key in listed or entry.key.partition(".")[0] in listed
                self.assertEqual(is_listed, has_scope(entry.setting), (lead, entry.key))

    def test_reference_lists_exactly_the_known_keys(self) -> None:
        known = known_keys()
        self.assertIn("members[].peer", known)
        self.assertEqual({row[0].replace(".NAME.", ".") for row in self.table}, known | {"actions"})

    def test_writing_the_documented_defaults_changes_nothing(self) -> None:
        least = LEAST + "security: {ca: a, cert: b, key: c}\n"
        written = yaml.safe_load(least)
        literal = [(key, default) for key, _, default, _ in self.table if re.fullmatch("`[^`]*`", default)]
        self.assertGreater(len(literal), 40)
        for key, default in literal:
            name, _, inner = key.rpartition(".")
            if "[]" not in key and not name.startswith(("advertise", "actions")):
                section = written.setdefault(name, {}) if name else written
                section.setdefault(inner, yaml.safe_load(default.strip("`")))
        self.assertEqual(parse(yaml.safe_dump(written), "f"), parse(least, "f"))

"""The core's subpackages, their docstrings and the guide's map agree with the contract that ``lint-imports`` checks."""

import re
import tomllib
from importlib import import_module

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, rows

CORE = ROOT / "txvbcast/core"


def contract() -> dict:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (found,) = (each for each in contracts if each["id"] == "core-layers")
    return found


def subpackages() -> list[str]:
    """Return the subpackages in the contract's order, from the top."""
    return [layer for layer in contract()["layers"] if (CORE / layer).is_dir()]


class CoreLayoutTests(unittest.SynchronousTestCase):
    def test_contract_puts_every_subpackage_below_the_modules_of_the_core(self) -> None:
        found = {path.parent.name for path in CORE.glob("*/__init__.py")}
        self.assertIn("base", found)
        self.assertEqual(set(contract()["layers"][-len(found) :]), found)
        self.assertTrue(contract()["exhaustive"])

    def test_each_docstring_says_what_the_subpackage_owns_and_may_use(self) -> None:
        order = subpackages()
        for index, name in enumerate(order):
            docstring = " ".join(import_module(f"txvbcast.core.{name}").__doc__.split())
            subject, phrase, allowed = docstring.partition("It may use ")
            self.assertIn("This package owns ", subject, name)
            self.assertTrue(phrase, name)
            self.assertEqual(re.findall(r"``(\w+)``", allowed), order[index + 1 :], name)

    def test_map_in_the_guide_lists_the_subpackages_in_order(self) -> None:
        table = rows((DOCS / "contributing/README.md").read_text(), "### The core")
        self.assertEqual([row[0] for row in table], [f"`txvbcast/core/{name}/`" for name in subpackages()])
        for folder, _, module in table:
            self.assertTrue((ROOT / folder.strip("`") / module.strip("`")).is_file(), (folder, module))

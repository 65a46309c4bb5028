"""Check that the contributor guide agrees with the project."""

import re
import tomllib

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, rows


class DependencyTests(unittest.TestCase):
    """The dependency tables in ``docs/contributing/README.md``."""

    def test_tables_list_exactly_the_declared_dependencies(self) -> None:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        wanted = [*project["dependencies"], *project["optional-dependencies"]["dev"]]
        names = {re.split(r"[\[<>=]", text)[0].lower() for text in wanted}
        page = (DOCS / "contributing/README.md").read_text()
        headings = ("### Runtime dependencies", "### Development dependencies")
        documented = [row[0] for heading in headings for row in rows(page, heading)]
        self.assertEqual({name for cell in documented for name in cell.lower().split(", ")}, names)

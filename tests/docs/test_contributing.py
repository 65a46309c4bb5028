"""The pages for contributors agree with the project."""

from __future__ import annotations

import re
import tomllib

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, rows


class DependencyTests(unittest.TestCase):
    """``docs/contributing/dependencies.md``."""

    def test_every_one_has_its_reason(self) -> None:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        wanted = [*project["dependencies"], *project["optional-dependencies"]["dev"]]
        names = {re.split(r"[\[<>=]", text)[0].lower() for text in wanted}
        page = (DOCS / "contributing/dependencies.md").read_text()
        told = [row[0] for heading in ("why", "only:") for row in rows(page, heading)]
        self.assertEqual({name for cell in told for name in cell.lower().split(", ")}, names)

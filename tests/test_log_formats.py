"""Log calls supply every field that their format string names."""

import ast
import re
from string import Formatter

from twisted.trial import unittest

from tests import ROOT

LEVELS = {"debug", "info", "warn", "error", "critical", "failure"}


def missing_fields(source: str) -> list[tuple[int, str]]:
    """Return the line and name of each field without a keyword. Twisted would log "Unable to format event"."""
    missing = []
    for call in ast.walk(ast.parse(source)):
        match call:
            case ast.Call(func=ast.Attribute(value=logger, attr=level), args=[ast.Constant(value=str(text)), *_]):
                keywords = {keyword.arg for keyword in call.keywords}
                if level in LEVELS and ast.unparse(logger).endswith("log") and None not in keywords:
                    names = [re.match(r"\w*", field)[0] for _, field, _, _ in Formatter().parse(text) if field]
                    missing += [(call.lineno, name) for name in names if name not in keywords]
    return missing


class LogFormatTests(unittest.SynchronousTestCase):
    def test_every_field_in_the_source_has_a_keyword(self) -> None:
        sources = {path: path.read_text() for path in (ROOT / "txvbcast").rglob("*.py")}
        found = {path: missing_fields(text) for path, text in sources.items() if re.search(r"log\s*\.", text)}
        self.assertEqual({path: missing for path, missing in found.items() if missing}, {})

    def test_field_without_a_keyword_is_reported(self) -> None:
        self.assertEqual(missing_fields("self._log.warn('{a.b} {c[d]!r}', a=1)"), [(1, "c")])

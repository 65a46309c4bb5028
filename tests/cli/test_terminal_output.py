"""Tests that other users' data stays text on a terminal, and raw in a pipe."""

import json

from tests.cli.cli_case import CliCase
from txvbcast.cli.output import raw

VALUE = "é\x1b]0;title\x07\r\x9b\u202e\x7f\tone\ntwo"
SHOWN = "é\\x1b]0;title\\x07\\r\\x9b\\u202e\\x7f\tone\ntwo"


class TerminalTests(CliCase):
    async def test_values_are_escaped_only_on_a_terminal(self) -> None:
        await self.text("kv", "put", "k", "-", stdin=VALUE.encode())
        self.assertEqual(await self.text("kv", "get", "k"), VALUE)
        self.assertEqual(await self.text("kv", "get", "--prefix", "k"), f"k\n{VALUE}\n")
        exported = await self.text("kv", "export")
        self.assertIn("\u202e", exported)
        self.patch(raw, "is_terminal", lambda: True)
        self.assertEqual(await self.text("kv", "get", "k"), SHOWN + "\n")
        self.assertEqual(await self.text("kv", "get", "--prefix", "k"), f"k\n{SHOWN}\n")
        shown = await self.text("kv", "export")
        self.assertEqual((shown[:-1].isprintable(), json.loads(shown)), (True, json.loads(exported)))
        self.assertEqual(raw.value_output(b"\x9b\xff"), "\\x9b\\xff")

    async def test_error_that_quotes_another_callers_source_is_escaped(self) -> None:
        self.node.answer = "node 2 is already away (freeze, by \x1b]0;title\x07\u202e)"
        _, _, err = await self.run_here("inactive", "begin", "--kind", "freeze")
        self.assertIn("by \\x1b]0;title\\x07\\u202e)", err)

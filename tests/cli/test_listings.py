"""Long listings have the columns of short ones, and are as safe for a terminal."""

import io
import sys
from collections.abc import Callable
from unittest import mock

from twisted.trial import unittest

from txvbcast.cli.output import listings, raw
from txvbcast.cli.output.listings import PADDED_WIDTH_MAX, print_lines, print_table

HEADINGS = (">version", "key", "value")


def printed(call: Callable[[], None], encoding: str = "utf-8") -> bytes:
    out = io.TextIOWrapper(io.BytesIO(), encoding, "backslashreplace")
    with mock.patch.object(sys, "stdout", out):
        call()
    out.flush()
    return out.buffer.getvalue()


class TableTests(unittest.SynchronousTestCase):
    def test_long_table_has_the_text_of_a_short_one(self) -> None:
        for key in ("plain", "日本語 e\u0301", "\x1b]0;title\x07\r\n\x9b\u202e[/b]"):
            rows = [(number, key * (number % 3), key) for number in range(300)] + [(None, "last", None)]
            texts = []
            for limit in (len(rows), 0):
                self.patch(listings, "LAID_OUT_ROWS_MAX", limit)
                lines = printed(lambda rows=rows: print_table(HEADINGS, rows)).decode().split("\n")
                texts.append([line.rstrip() for line in lines])
            self.assertEqual(texts[1], texts[0])
            self.assertTrue(all(map(str.isprintable, texts[1])))

    def test_long_key_is_whole_and_does_not_widen_the_other_rows(self) -> None:
        long = "k" * (PADDED_WIDTH_MAX + 1)
        lines = printed(lambda: print_table(HEADINGS, [(1, long, "v"), *[(2, "k", "v")] * 600])).decode().splitlines()
        self.assertEqual(lines, ["version  key  value", f"      1  {long}  v", *["      2  k    v"] * 600])


class LineTests(unittest.SynchronousTestCase):
    #: In UTF-8, this letter ends with the byte that starts a control sequence on a Latin-1 terminal.
    LINES = ("Û\x1b", "Û\x1b".encode()) * 300

    def test_pipe_gets_raw_values_and_escaped_keys_in_its_encoding(self) -> None:
        self.assertEqual(printed(lambda: print_lines(self.LINES), "latin-1"), b"\xdb\\x1b\n\xc3\x9b\x1b\n" * 300)

    def test_terminal_gets_no_control_character_in_its_encoding(self) -> None:
        self.patch(raw, "is_terminal", lambda: True)
        self.assertEqual(printed(lambda: print_lines(self.LINES), "latin-1"), b"\xdb\\x1b\n" * 600)

    def test_no_lines_print_nothing(self) -> None:
        self.assertEqual(printed(lambda: print_lines([])), b"")

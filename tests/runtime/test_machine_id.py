"""What tells one machine from another."""

from __future__ import annotations

import os
from pathlib import Path

from twisted.trial import unittest

from txvbcast.runtime.machine_id import difference, signs


class SignTests(unittest.TestCase):
    """Files that say which machine this is."""

    def setUp(self) -> None:
        """A folder of its own."""
        self.folder = Path(self.mktemp())
        self.folder.mkdir()

    def test_read(self) -> None:
        """What can be read is told, without the end of the line; the rest is left out."""
        known, empty, pipe = (str(self.folder / name) for name in ("known", "empty", "pipe"))
        Path(known).write_text("8c5e\n")
        Path(empty).write_text("\n")
        os.mkfifo(pipe)
        self.assertEqual(signs((known, empty, pipe, str(self.folder), "/does/not/exist")), {known: "8c5e"})

    def test_difference(self) -> None:
        """Only a sign that both know can differ."""
        self.assertEqual(difference({"a": "1"}, {"a": "2"}), "a was '1' and is '2'")
        for before, now in (({}, {"a": "1"}), ({"a": "1"}, {}), ({"a": "1", "b": "2"}, {"a": "1", "c": "3"})):
            self.assertEqual(difference(before, now), "")

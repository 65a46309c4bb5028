"""Atomic file replacement."""

from __future__ import annotations

import stat
from pathlib import Path

from twisted.trial import unittest

from txvbcast.runtime.files import fixed_draft, replace_file, replacing, unique_draft


class ReplacementTests(unittest.TestCase):
    def setUp(self) -> None:
        self.path = Path(self.mktemp()) / "file"
        self.path.parent.mkdir()
        self.path.write_bytes(b"old")

    def contents(self) -> dict[str, bytes]:
        return {each.name: each.read_bytes() for each in self.path.parent.iterdir()}

    def test_error_leaves_the_old_file_and_no_draft(self) -> None:
        with self.assertRaises(KeyboardInterrupt), replacing(self.path, unique_draft(self.path)) as file:
            file.write(b"new")
            raise KeyboardInterrupt
        self.assertEqual(self.contents(), {"file": b"old"})

    def test_draft_left_by_a_crash_passes_on_neither_its_content_nor_its_mode(self) -> None:
        fixed_draft(self.path).write_bytes(b"left by a crash")
        fixed_draft(self.path).chmod(0o666)
        replace_file(self.path, b"new")
        self.assertEqual(self.contents(), {"file": b"new"})
        self.assertEqual(stat.S_IMODE(self.path.stat().st_mode), 0o600)

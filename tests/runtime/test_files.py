"""Atomic file replacement."""

import os
import random
import stat
from pathlib import Path

from twisted.trial import unittest

from txvbcast.runtime.files import fixed_draft, replace_file, replacing, rewrite_and_sync, unique_draft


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


class RewriteTests(unittest.TestCase):
    def test_exactly_the_given_part_is_written_before_the_sync_despite_short_writes(self) -> None:
        path, content, pwrite = Path(self.mktemp()), random.Random(0).randbytes(3 << 20), os.pwrite
        path.write_bytes(content)
        written, synced = bytearray(), []

        def write_some(descriptor: int, data: bytes, offset: int) -> int:
            written.extend(data[:700_000])
            return pwrite(descriptor, data[:700_000], offset)

        self.patch(os, "pwrite", write_some)
        self.patch(os, "fsync", lambda descriptor: synced.append(bytes(written)))
        for start, end in ((0, None), (5, (2 << 20) + 7)):
            written.clear()
            rewrite_and_sync(path, start, end)
            self.assertTrue(synced.pop() == content[start:end], (start, end))
            self.assertTrue(path.read_bytes() == content, (start, end))

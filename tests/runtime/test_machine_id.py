"""Tests of reading and comparing machine identifiers."""

import os
from pathlib import Path
from unittest import mock

from twisted.trial import unittest

from txvbcast.runtime.machine_id import difference, signs


class MachineIdTests(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.folder.mkdir()

    def test_readable_files_are_stripped_and_others_are_omitted(self) -> None:
        known, empty, pipe = (str(self.folder / name) for name in ("known", "empty", "pipe"))
        Path(known).write_text("8c5e\n")
        Path(empty).write_text("\n")
        os.mkfifo(pipe)
        self.assertEqual(signs((known, empty, pipe, str(self.folder), "/does/not/exist")), {known: "8c5e"})

    def test_copy_of_the_uuid_is_compared_only_with_earlier_copies(self) -> None:
        original, runtime = self.folder / "product_uuid", self.folder / "run"
        runtime.mkdir()
        original.write_text("stale\n")
        as_root = signs([str(original)])
        original.unlink()
        with mock.patch.dict(os.environ, RUNTIME_DIRECTORY=f"/does/not/exist:{runtime}"):
            (runtime / "product_uuid").write_text("a\n")
            first = signs([str(original)])
            (runtime / "product_uuid").write_text("b\n")
            second = signs([str(original)])
        self.assertEqual(difference(as_root, first), "")
        self.assertEqual(difference(first, second), "$RUNTIME_DIRECTORY/product_uuid was 'a' and is 'b'")

    def test_only_identifiers_in_both_sets_can_differ(self) -> None:
        self.assertEqual(difference({"a": "1"}, {"a": "2"}), "a was '1' and is '2'")
        for before, now in (({}, {"a": "1"}), ({"a": "1"}, {}), ({"a": "1", "b": "2"}, {"a": "1", "c": "3"})):
            self.assertEqual(difference(before, now), "")

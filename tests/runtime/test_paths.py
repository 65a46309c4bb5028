"""File tests that report errors."""

from __future__ import annotations

import ast
import errno
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.runtime.failing_stat import failing_stat
from txvbcast.runtime.paths import exists, is_dir, is_file

FILE_TESTS = exists, is_dir, is_file


class FileTestTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        (self.directory / "file").touch()

    def test_results_equal_pathlibs_for_present_and_missing_files(self) -> None:
        for name, target in {"link": "file", "dangling": "missing", "loop": "loop", "device": "/dev/null"}.items():
            (self.directory / name).symlink_to(target)
        for name in ".", "file", "link", "dangling", "loop", "device", "missing", "file/below", "nul\0":
            path = self.directory / name
            self.assertEqual([test(path) for test in FILE_TESTS], [path.exists(), path.is_dir(), path.is_file()], name)

    def test_other_errors_are_raised(self) -> None:
        for number in errno.EACCES, errno.EIO, errno.ESTALE:
            with failing_stat(self.directory, number):
                for test in FILE_TESTS:
                    self.assertEqual(self.assertRaises(OSError, test, self.directory).errno, number)

    def test_package_does_not_use_pathlibs_file_tests(self) -> None:
        names = {test.__name__ for test in FILE_TESTS}
        calls = [
            f"{path.relative_to(ROOT)}:{node.lineno}"
            for path in sorted((ROOT / "txvbcast").rglob("*.py"))
            if any(f".{name}()" in path.read_text() for name in names)
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in names and not node.args
        ]
        self.assertEqual(calls, [], "these hide errors; use txvbcast.runtime.paths")

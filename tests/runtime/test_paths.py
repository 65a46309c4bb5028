"""File tests that report errors."""

import ast
import errno
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.runtime.failing_stat import failing_stat
from txvbcast.runtime.paths import exists, is_dir, is_file

FILE_TESTS = exists, is_dir, is_file
#: The functions of ``os`` and ``os.path``, and the methods of ``Path``, for which an error means that there is no file.
HIDING = {
    *("access", "exists", "lexists", "isfile", "isdir", "islink", "ismount", "glob", "iglob", "rglob"),
    *("is_dir", "is_file", "is_symlink", "is_mount", "is_socket", "is_fifo", "is_block_device", "is_char_device"),
}


def hiding_tests(source: str) -> list[int]:
    """Return the numbers of the lines that use or import one of ``HIDING``."""

    def is_hiding(node: ast.AST) -> bool:
        if isinstance(node, ast.ImportFrom) and node.module in ("os", "os.path", "glob"):
            return any(each.name in HIDING for each in node.names)
        return isinstance(node, ast.Attribute) and node.attr in HIDING

    return [node.lineno for node in ast.walk(ast.parse(source)) if is_hiding(node)]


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

    def test_store_uses_no_other_file_test_that_hides_an_error(self) -> None:
        paths = sorted((ROOT / "txvbcast" / "store").rglob("*.py"))
        found = [f"{path.name}:{line}" for path in paths for line in hiding_tests(path.read_text())]
        self.assertEqual(found, [], "these hide errors; use txvbcast.runtime.paths or txvbcast.store.marks")

    def test_each_spelling_of_such_a_test_is_found(self) -> None:
        uses = "os.path.lexists(p)", "filter(os.path.isdir, p)", "p.exists(follow_symlinks=False)", "p.glob('*')"
        for source in (*uses, "p.is_symlink()", "os.access(p, 0)", "from os.path import isfile"):
            self.assertEqual(hiding_tests(source), [1], source)

"""A marker file that cannot be read stops the node, and a missing one does not."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from tests.runtime.failing_stat import failing_stat
from txvbcast.errors import StoreError
from txvbcast.store import corrupt_files, duplicate_mark, quarantine, recovery_mark, refused_managers, segments
from txvbcast.store.database import DATABASE_NAME

#: The check that reads each marker file at a start.
CHECKS: dict[str, Callable[[Path], object]] = {
    quarantine.QUARANTINE_NAME: quarantine.reject_quarantined,
    duplicate_mark.DUPLICATE_NAME: duplicate_mark.check,
    refused_managers.REFUSED_NAME: lambda directory: refused_managers.check(directory, {"own": 7}),
    recovery_mark.MARK_NAME: recovery_mark.read,
}


class MarkTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()

    def assert_stops(self, check: Callable[[Path], object], name: str, reason: str) -> None:
        self.assertRegex(str(self.assertRaises(StoreError, check, self.directory)), f"{name}.*{reason}")

    def test_missing_mark_or_directory_stops_nothing(self) -> None:
        for check in (*CHECKS.values(), corrupt_files.check_repairable, corrupt_files.finish_interrupted):
            check(self.directory)
            check(self.directory / "missing")

    def test_mark_that_cannot_be_examined_stops_the_node(self) -> None:
        for name, check in CHECKS.items():
            for number in errno.EIO, errno.EACCES:
                with failing_stat(self.directory / name, number):
                    self.assert_stops(check, name, os.strerror(number))

    def test_mark_that_cannot_be_read_stops_the_node_and_stays(self) -> None:
        for name, check in CHECKS.items():
            (self.directory / name).write_text("{}")
            with mock.patch.object(Path, "read_bytes", side_effect=OSError(errno.EIO, os.strerror(errno.EIO))):
                self.assert_stops(check, name, "Input/output error")
            self.assertEqual((self.directory / name).read_text(), "{}")

    def test_mark_that_is_no_regular_file_stops_the_node_without_blocking_it(self) -> None:
        for name, check in CHECKS.items():
            os.mkfifo(self.directory / name)
            self.assert_stops(check, name, "is not a regular file")

    def test_traces_of_a_repair_or_a_run_that_cannot_be_examined_stop_the_node(self) -> None:
        damaged = corrupt_files.DIRECTORY_NAME
        for check, name in (
            (corrupt_files.was_repaired, damaged),
            (corrupt_files.check_repairable, damaged),
            (corrupt_files.check_repairable, quarantine.QUARANTINE_NAME),
            (corrupt_files.finish_interrupted, f"{damaged}/{corrupt_files.INCOMPLETE_NAME}"),
            (recovery_mark.read, DATABASE_NAME),
            (recovery_mark.read, segments.DIRECTORY_NAME),
        ):
            with failing_stat(self.directory / name, errno.EIO):
                self.assert_stops(check, name, "Input/output error")

    def test_repairs_that_cannot_be_listed_are_only_missing_from_the_status(self) -> None:
        with failing_stat(self.directory / corrupt_files.DIRECTORY_NAME, errno.EIO):
            self.assertEqual(corrupt_files.list_set_aside(self.directory), ())

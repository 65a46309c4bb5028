"""Tests of the file in which a data directory records the histories of its resource managers."""

from __future__ import annotations

from pathlib import Path

from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.node.managers.admissions import Admitted
from txvbcast.runtime.files import fixed_draft
from txvbcast.store import corrupt_files, segments
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.recovery_mark import MARK_NAME, mark, read, save

RECORD = Admitted({"own": 9}, {"external": ((9, 12),)})


class MarkTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        self.path = self.directory / MARK_NAME

    def run_node(self) -> None:
        (self.directory / DATABASE_NAME).touch()
        (self.directory / segments.DIRECTORY_NAME).mkdir()

    def test_new_and_restored_directories_have_admitted_nothing(self) -> None:
        self.assertEqual(read(self.directory), Admitted({}))
        (self.directory / DATABASE_NAME).touch()
        mark(self.directory)
        self.assertEqual(read(self.directory), Admitted({}))

    def test_record_outlasts_a_repair(self) -> None:
        save(self.directory, RECORD)
        self.run_node()
        corrupt_files.set_aside(self.directory, "corrupt")
        self.assertEqual(read(self.directory), RECORD)

    def test_directory_of_an_earlier_release_has_no_record_even_without_segments_or_after_a_repair(self) -> None:
        (self.directory / DATABASE_NAME).touch()
        self.assertIsNone(read(self.directory))
        corrupt_files.set_aside(self.directory, "corrupt")
        self.assertIsNone(read(self.directory))

    def test_mark_of_an_earlier_release_or_a_corrupt_one_is_no_record(self) -> None:
        self.run_node()
        for content in (b"", b'["own"]', b'{"\xff": 1}', b"{}", b"\0" * 9):
            self.path.write_bytes(content)
            self.assertIsNone(read(self.directory), content)

    def test_failed_write_leaves_no_outdated_record(self) -> None:
        save(self.directory, RECORD)
        self.run_node()
        fixed_draft(self.path).mkdir()
        with capturedLogs() as events:
            save(self.directory, Admitted({"own": 20}))
        self.assertIsNone(read(self.directory))
        self.assertEqual([event["path"] for event in events], [str(self.path)])

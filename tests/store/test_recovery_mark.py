"""Tests of the file in which a data directory records the resource managers that have run with it."""

from pathlib import Path

from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.node.managers.admissions import Admitted
from txvbcast.runtime.files import fixed_draft
from txvbcast.store import corrupt_files, segments
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.recovery_mark import MARK_NAME, mark, read, save

RECORD = Admitted(frozenset({"own", "external"}))


class MarkTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        self.path = self.directory / MARK_NAME

    def run_node(self) -> None:
        (self.directory / DATABASE_NAME).touch()
        (self.directory / segments.DIRECTORY_NAME).mkdir()

    def test_new_and_restored_directories_have_admitted_nothing(self) -> None:
        self.assertEqual(read(self.directory), Admitted())
        (self.directory / DATABASE_NAME).touch()
        mark(self.directory)
        self.assertEqual(read(self.directory), Admitted())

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

    def test_record_with_recoveries_is_read_and_replaced_by_one_that_its_release_ignores(self) -> None:
        self.run_node()
        self.path.write_text('{"managers": {"own": 9, "external": 9}, "refused": {"external": [[9, 12]]}}')
        self.assertEqual(read(self.directory), RECORD)
        save(self.directory, RECORD)
        self.assertEqual(self.path.read_text(), '{"names":["external","own"]}')

    def test_record_without_managers_is_a_record(self) -> None:
        self.run_node()
        save(self.directory, Admitted())
        self.assertEqual(read(self.directory), Admitted())

    def test_unchanged_record_needs_no_write(self) -> None:
        save(self.directory, RECORD)
        self.run_node()
        fixed_draft(self.path).mkdir()
        save(self.directory, RECORD)
        self.assertEqual(read(self.directory), RECORD)

    def test_failed_write_leaves_no_outdated_record(self) -> None:
        save(self.directory, RECORD)
        self.run_node()
        fixed_draft(self.path).mkdir()
        with capturedLogs() as events:
            save(self.directory, Admitted(frozenset({"own"})))
        self.assertIsNone(read(self.directory))
        self.assertEqual([event["path"] for event in events], [str(self.path)])

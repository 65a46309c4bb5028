"""A node does not start, and changes no file, if its ``hold_level`` keeps its log below the level for writes."""

from pathlib import Path

from twisted.internet import reactor
from twisted.trial import unittest

from tests.stored.stored_case import FIXTURES, files_in, fixture_of
from txvbcast.errors import StoreError
from txvbcast.store import held_log
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.directory import DirectoryLock
from txvbcast.store.sqlite import SqliteStore
from txvbcast.wire.messages import LEVEL_MIN

LOW = LEVEL_MIN - 1


class HeldLogTests(unittest.TestCase):
    def unpack(self, fixture):
        """Return the data directories of a node that was shut down, and of one that was killed."""
        fixture.unpack(directory := Path(self.mktemp()).absolute())
        return directory / "node1", directory / "node2"

    def test_log_of_each_release_is_refused_exactly_below_the_minimum_and_stays_unchanged(self):
        for fixture in FIXTURES:
            for data_dir in self.unpack(fixture):
                before = files_in(data_dir)
                if fixture.level < LEVEL_MIN:
                    error = self.assertRaises(StoreError, held_log.check, data_dir, LOW)
                    self.assertRegex(str(error), f"hold_level: {LOW} keeps .* remove hold_level .* previous version")
                else:
                    held_log.check(data_dir, LOW)
                self.assertEqual(files_in(data_dir), before, data_dir)

    def test_only_a_hold_below_the_minimum_is_refused(self):
        data_dir, _ = self.unpack(fixture_of(LOW))
        for hold_level in None, LEVEL_MIN, LEVEL_MIN + 1:
            held_log.check(data_dir, hold_level)
        self.assertRaises(StoreError, held_log.check, data_dir, 1)

    async def test_missing_directory_and_empty_log_are_accepted(self):
        held_log.check(data_dir := Path(self.mktemp()), LOW)
        self.assertFalse(data_dir.exists())
        store, _ = SqliteStore.open(data_dir, 1, "c", reactor, self.fail)
        await store.close()
        held_log.check(data_dir, LOW)

    def test_corrupt_directory_is_left_to_the_repair(self):
        for data_dir in self.unpack(fixture_of(LOW)):
            (data_dir / DATABASE_NAME).write_bytes(b"")
            before = files_in(data_dir)
            held_log.check(data_dir, LOW)
            self.assertEqual(files_in(data_dir), before)

    def test_directory_of_a_running_node_is_not_read(self):
        data_dir, _ = self.unpack(fixture_of(LOW))
        self.addCleanup(DirectoryLock.take(data_dir).release)
        self.assertIn("is in use by process", str(self.assertRaises(StoreError, held_log.check, data_dir, LOW)))

"""Setting the files of a corrupt store aside."""

import contextlib
import shutil
from pathlib import Path
from unittest import mock

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.trial import unittest

from tests.store.samples import CLUSTER, NODE, entries
from txvbcast.core.base.effects import Persist
from txvbcast.errors import StoreError
from txvbcast.store import corrupt_files, database_open, quarantine
from txvbcast.store.directory import LOCK_NAME, DirectoryLock
from txvbcast.store.recovery_mark import MARK_NAME
from txvbcast.store.sqlite import SqliteStore
from txvbcast.wire.messages import LEVEL


class Crash(Exception):
    """A simulated crash of the process."""


def contents(directory: Path) -> dict[str, bytes]:
    """Return the store's files in a directory, by relative path."""
    names = {str(path.relative_to(directory)): path for path in directory.rglob("*") if path.is_file()}
    others = (LOCK_NAME, MARK_NAME, corrupt_files.DIRECTORY_NAME, corrupt_files.REASON_NAME, "adapter")
    return {name: path.read_bytes() for name, path in names.items() if not name.startswith(others)}


class SetAsideTests(unittest.TestCase):
    async def setUp(self) -> None:
        """Leave a data directory as a crash does, with a write-ahead log, a segment and a snapshot file."""
        running, self.data_dir = Path(self.mktemp()), Path(self.mktemp())
        store, _ = SqliteStore.open(running, NODE, CLUSTER, reactor, self.fail)
        for write in (Persist(1, entries=entries(1, 2), level=LEVEL), Persist(2, entries=entries(3, 5), level=LEVEL)):
            written: Deferred[int] = Deferred()
            store.persist(write, written.callback)
            await written
        shutil.copytree(running, self.data_dir)
        await store.close()
        (self.data_dir / "states").mkdir()
        (self.data_dir / "states" / "snapshot").write_bytes(b"rows")
        (self.data_dir / "adapter.token").write_bytes(b"not the store's")
        self.files = contents(self.data_dir)

    def test_store_files_move_and_others_stay(self) -> None:
        folder = corrupt_files.set_aside(self.data_dir, "a flipped bit")
        self.assertEqual(contents(folder.path), self.files)
        self.assertEqual({path.name for path in self.data_dir.iterdir()}, {"adapter.token", "damaged", LOCK_NAME})
        self.assertEqual(folder.reason, "a flipped bit")
        self.assertGreater(folder.size_bytes, sum(map(len, self.files.values())))
        self.assertTrue(corrupt_files.was_repaired(self.data_dir))

    def test_each_repair_is_listed_until_its_folder_is_removed(self) -> None:
        first, second = (corrupt_files.set_aside(self.data_dir, reason) for reason in ("one", "two"))
        listed = corrupt_files.list_set_aside(self.data_dir)
        self.assertCountEqual(listed, (first, second))
        shutil.rmtree(first.path)
        self.assertEqual(corrupt_files.list_set_aside(self.data_dir, listed), (second,))

    def crash_at(self, data_dir: Path, step: int) -> bool:
        """Set the files aside, but crash at sync number ``step``. Return False if there are fewer syncs."""
        syncs = [*[None] * step, Crash]
        with mock.patch.object(corrupt_files, "sync_directory", side_effect=syncs), contextlib.suppress(Crash):
            corrupt_files.set_aside(data_dir, "a flipped bit")
            return False
        return True

    def test_crash_at_any_step_loses_no_file_and_leaves_no_partial_store(self) -> None:
        for step in range(50):
            data_dir = shutil.copytree(self.data_dir, Path(self.mktemp()))
            if not self.crash_at(data_dir, step):
                break
            if contents(data_dir):
                self.assertRaises(StoreError, database_open.open_for_writing, data_dir, NODE, CLUSTER, {})
            corrupt_files.finish_interrupted(data_dir)
            (folder,) = corrupt_files.list_set_aside(data_dir)
            self.assertNotEqual(folder.path.name, corrupt_files.INCOMPLETE_NAME)
            self.assertEqual((contents(data_dir), contents(folder.path)), ({}, self.files))
        self.assertIn(step, range(8, 49))

    def test_crash_before_the_first_move_leaves_the_store_in_place(self) -> None:
        with mock.patch.object(corrupt_files, "sync_file", side_effect=Crash):
            self.assertRaises(Crash, corrupt_files.set_aside, self.data_dir, "a flipped bit")
        self.assertIsNone(corrupt_files.finish_interrupted(self.data_dir))
        self.assertEqual((contents(self.data_dir), corrupt_files.list_set_aside(self.data_dir)), (self.files, ()))

    def test_store_created_after_the_crash_does_not_overwrite_the_old_one(self) -> None:
        folder = corrupt_files.set_aside(self.data_dir, "a flipped bit").path
        folder.rename(folder.with_name(corrupt_files.INCOMPLETE_NAME))
        database_open.open_for_writing(self.data_dir, NODE, CLUSTER, {})[0].close()
        new = contents(self.data_dir)
        finished = corrupt_files.finish_interrupted(self.data_dir)
        self.assertEqual((contents(self.data_dir), contents(finished.path)), (new, self.files))

    def test_directory_in_use_is_not_touched(self) -> None:
        self.crash_at(self.data_dir, 0)
        self.addCleanup(DirectoryLock.take(self.data_dir).release)
        self.assertIn("is in use", str(self.assertRaises(StoreError, corrupt_files.finish_interrupted, self.data_dir)))

    def test_quarantined_directory_is_not_repairable(self) -> None:
        quarantine.quarantine(self.data_dir, "its history differs")
        self.assertRaises(StoreError, corrupt_files.check_repairable, self.data_dir)

    def test_number_of_repairs_is_limited(self) -> None:
        for _ in range(corrupt_files.FOLDERS_MAX):
            corrupt_files.check_repairable(self.data_dir)
            corrupt_files.set_aside(self.data_dir, "a flipped bit")
        error = self.assertRaises(StoreError, corrupt_files.check_repairable, self.data_dir)
        self.assertIn("check or replace the disk", str(error))

"""A file that cannot be examined does not count as missing."""

import errno
import os

from tests.net.samples import config
from tests.runtime.failing_stat import failing_stat
from tests.store.test_store import SqliteCase
from txvbcast.config import Address, MemberConfig
from txvbcast.core.base.effects import Persist
from txvbcast.errors import StoreError
from txvbcast.store.force_quorum import inspect_survivor
from txvbcast.store.quarantine import QUARANTINE_NAME, quarantine, reject_quarantined
from txvbcast.store.snapshot_files import DIRECTORY_NAME
from txvbcast.store.unlisted_files import delete_unlisted


class FailedStatTests(SqliteCase):
    async def write_store(self) -> None:
        store, _ = self.open()
        done: list[int] = []
        store.snapshots.write("listed", 0, b"all", lambda: store.persist(Persist(1, state="listed"), done.append))
        await self.until(lambda: done)
        await store.close()

    async def test_no_snapshot_is_deleted_after_an_io_error(self) -> None:
        await self.write_store()
        with failing_stat(self.path, errno.EIO):
            self.assertIn("Input/output error", str(self.assertRaises(StoreError, delete_unlisted, self.data_dir)))
        self.assertEqual(os.listdir(self.data_dir / DIRECTORY_NAME), ["listed"])

    async def test_quarantine_is_not_skipped_after_an_io_error(self) -> None:
        await self.write_store()
        quarantine(self.data_dir, "its state differs")
        with failing_stat(self.data_dir / QUARANTINE_NAME, errno.EIO):
            self.assertIn("Input/output error", str(self.assertRaises(StoreError, reject_quarantined, self.data_dir)))

    async def test_survivor_is_not_called_empty_if_the_user_lacks_permission(self) -> None:
        await self.write_store()
        survivor = config(1, (MemberConfig(1, "node1", Address("127.0.0.1", 8410)),), data_dir=self.data_dir)
        with failing_stat(self.path, errno.EACCES):
            error = self.assertRaises(StoreError, inspect_survivor, survivor)
        self.assertIn(f"{self.path}: Permission denied; give this user permission", str(error))

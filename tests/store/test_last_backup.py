"""The record of a node's last complete backup."""

from pathlib import Path

from twisted.internet.task import Clock
from twisted.trial import unittest

from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.store.last_backup import FILE_NAME, LastBackup


class LastBackupTests(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.folder.mkdir()
        self.now_s = 5000.0

    def start(self) -> LastBackup:
        return LastBackup(self.folder, DiskCalls(Clock()), lambda: self.now_s)

    async def test_age_of_the_latest_backup_survives_a_restart(self) -> None:
        last = self.start()
        self.assertIsNone(last.age_ms())
        for made_s in (3000, 4000, 3500, 9000):
            await last.record(made_s)
        self.now_s += 1
        self.assertEqual((last.age_ms(), self.start().age_ms()), (1_001_000, 1_001_000))

    async def test_age_is_unknown_after_the_clock_went_far_back_until_the_next_backup(self) -> None:
        last = self.start()
        await last.record(5000)
        self.now_s = 4999
        self.assertEqual(last.age_ms(), 0)
        self.now_s = 1000
        self.assertIsNone(last.age_ms())
        await last.record(999)
        self.assertEqual(self.start().age_ms(), 1000)

    def test_corrupt_file_is_ignored(self) -> None:
        for content in (b"", b"\xff", b"[]", b'{"made": "1"}', b'{"made": -1e308}', b'{"made": 1e308}'):
            (self.folder / FILE_NAME).write_bytes(content)
            self.assertIsNone(self.start().age_ms(), content)

    async def test_age_is_known_until_a_restart_if_the_file_cannot_be_written(self) -> None:
        (self.folder / FILE_NAME).mkdir()
        last = self.start()
        await last.record(4000)
        self.assertEqual((last.age_ms(), self.start().age_ms()), (1_000_000, None))

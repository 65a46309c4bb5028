"""Running nodes that find a corrupt entry in their log: embedded nodes in this process, over real sockets."""

import threading
from contextlib import closing
from pathlib import Path

from attrs import evolve
from twisted.internet.defer import Deferred

from tests.embedded_case import RecordingObserver, reactor
from tests.test_repair import RepairCase, flip_payload
from txvbcast.config import QuorumConfig
from txvbcast.errors import CorruptStore, StoreError
from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.store import backups, database, database_open
from txvbcast.store.backups import Backups
from txvbcast.store.last_backup import LastBackup
from txvbcast.store.verify import verify

#: The filler moves the end of the log to a later block. The last block is written again with each entry.
PAYLOADS = (b"first payload", b"second payload", b"filler" * 2000, b"last payload")


def is_compacted(data_dir: Path) -> bool:
    """Return whether a node has dropped the beginning of its log, without reading that log."""
    connection, path = database_open.open_for_reading(data_dir)
    with closing(connection):
        return database.read_meta(connection, path).begin > 0


class CorruptLogTests(RepairCase):
    async def write_without(self, *absent: int) -> Path:
        """Commit the payloads during announced absences of these nodes, and return the data directory of node 1."""
        floor = QuorumConfig(planned_floor=1)  # node 1 may have to commit alone
        self.configs = [evolve(each, protocol=evolve(each.protocol, quorum=floor)) for each in self.configs]
        await self.start()
        for node_id in absent:
            self.assertTrue((await self.services[node_id - 1].driver.absences.begin("reboot", 600.0)).confirmed)
            await self.stop(node_id)
        for payload in PAYLOADS:
            await self.services[0].submit("register", payload)
        journal = self.services[0].driver.replica.journal
        await self.until(lambda: journal.stored == journal.tail)
        self.observer = RecordingObserver()
        self.services[0].observe(self.observer)
        return self.configs[0].data_dir

    def assert_recovered(self, data_dir: Path) -> None:
        """Check that node 1 has reported the corruption, and could start again after a crash."""
        self.assertIn(("disk_corrupt", 1), self.observer.events)
        verify(data_dir)

    async def test_only_copy_is_sent_from_memory(self) -> None:
        data_dir = await self.write_without(3, 2)
        flip_payload(data_dir, b"second payload")
        self.restart(2)
        await self.until(lambda: self.registers[1].held == b"last payload" and is_compacted(data_dir))
        self.assert_recovered(data_dir)

    async def test_backup_succeeds_after_one_has_found_a_corrupt_entry(self) -> None:
        data_dir = await self.write_without()
        flip_payload(data_dir, b"second payload")
        await self.assertFailure(Deferred.fromCoroutine(self.back_up()), CorruptStore)
        await self.until(lambda: is_compacted(data_dir))
        self.assertIn(b"last payload", await self.back_up())
        self.assert_recovered(data_dir)

    async def test_backup_that_times_out_on_a_stalled_disk_reports_no_corruption(self) -> None:
        await self.write_without()
        driver, thawed = self.services[0].driver, threading.Event()
        mutator = driver.disk.store._writer.mutator
        commit = mutator.commit
        self.patch(mutator, "commit", lambda batch: thawed.wait() and commit(batch))
        self.patch(backups, "WRITTEN_S_MAX", 0.0)
        try:
            await self.services[0].submit("register", b"stored only on the other nodes")
            await self.assertFailure(Deferred.fromCoroutine(self.back_up()), StoreError)
        finally:
            thawed.set()
        self.assertNotIn(("disk_corrupt", 1), self.observer.events)

    async def back_up(self) -> bytes:
        driver = self.services[0].driver
        last = LastBackup(self.configs[0].data_dir, DiskCalls(reactor))
        backup, data = (
            Backups(self.configs[0], driver, driver.disk.store, reactor, last).begin(without_quorum=False),
            b"",
        )
        try:
            while chunk := await backup.read():
                data += chunk
        finally:
            backup.close()
            await backup.over
        return data

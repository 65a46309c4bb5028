"""Backups and snapshot rewrites on running nodes whose disk reports little free space."""

from twisted.internet import reactor

from tests.test_repair import RepairCase
from txvbcast.errors import StoreError
from txvbcast.node.snapshots.free_space import InsufficientSpace
from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.store.backups import Backups
from txvbcast.store.last_backup import LastBackup
from txvbcast.store.snapshot_files import DIRECTORY_NAME
from txvbcast.store.space import Space


class LowSpaceTests(RepairCase):
    def set_free(self, free_bytes: int) -> None:
        self.patch(Space, "at", lambda path: Space(free_bytes, 1 << 40))

    async def rewrite(self) -> None:
        await self.services[0].submit("register", b"value")
        await self.services[0].driver.rewrite_snapshot()

    async def test_backup_is_aborted_only_when_it_holds_space_that_the_node_needs(self) -> None:
        await self.start()
        await self.rewrite()
        driver = self.services[0].driver
        last = LastBackup(self.configs[0].data_dir, DiskCalls(reactor))
        backups = Backups(self.configs[0], driver, driver.disk.store, reactor, last)
        slow, pinned = backups.begin(False), [*(self.configs[0].data_dir / DIRECTORY_NAME).iterdir()]
        self.addCleanup(slow.close)
        await self.rewrite()
        self.assertTrue(await slow.read())

        self.set_free(1 << 20)
        await self.until(lambda: not any(path.exists() for path in pinned))
        self.assertIn("disk space", str(await self.assertFailure(slow.read(), StoreError)))
        fresh = backups.begin(False)
        while await fresh.read():
            pass
        fresh.close()
        await fresh.over

    async def test_status_compares_the_manuals_sum_with_the_space_that_the_node_can_use(self) -> None:
        self.set_free(5 << 30)
        await self.start()
        driver, protocol = self.services[0].driver, self.configs[0].protocol
        await self.until(lambda: driver.status()["disk"]["usable_bytes"] is not None)
        disk = driver.status()["disk"]
        self.assertIn(disk["usable_bytes"], range(5 << 30, (5 << 30) + (64 << 20)))
        fixed = 5 * protocol.state_bytes + (192 << 20) + protocol.queue.max_bytes
        self.assertIn(disk["required_bytes"], range(fixed, fixed + (1 << 20)))

    async def test_node_serves_after_a_rewrite_was_refused_for_the_reserve(self) -> None:
        await self.start()
        self.set_free(63 << 20)
        with self.assertRaises(InsufficientSpace):
            await self.rewrite()
        self.set_free(65 << 20)
        await self.rewrite()

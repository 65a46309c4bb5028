"""The mark of a rejected copy, and the record of a changed machine ID."""

from pathlib import Path

import attrs
from twisted.internet import reactor
from twisted.trial import unittest

from txvbcast.errors import StoreError
from txvbcast.store import database, disk_identity, duplicate_mark
from txvbcast.store.sqlite import SqliteStore, draw_disk_id, inspect


class MovedDiskCase(unittest.TestCase):
    """A store that was created on the machine ``a``, and is untrusted on the machine ``b``."""

    async def setUp(self) -> None:
        self.data_dir = Path(self.mktemp())
        self.path = self.data_dir / database.DATABASE_NAME
        self.changes = [await self.start_on(machine) for machine in "ab"]

    async def start_on(self, machine: str) -> str:
        store, _ = SqliteStore.open(self.data_dir, 1, "c", reactor, self.fail, signs=lambda: {"id": machine})
        await store.close()
        return store.machine_change

    def change_meta(self, **fields: str) -> None:
        with database.rewriting(self.path) as connection:
            database.replace_meta(connection, attrs.evolve(database.read_meta(connection, self.path), **fields))


class MachineChangeTests(MovedDiskCase):
    async def test_change_survives_restarts_until_the_disk_is_readmitted(self) -> None:
        change = "id was 'a' and is 'b'"
        self.assertEqual([*self.changes, await self.start_on("b")], ["", change, change])
        self.change_meta(was="")
        self.assertEqual(await self.start_on("b"), "")


class MarkTests(MovedDiskCase):
    async def setUp(self) -> None:
        await super().setUp()
        self.mark = self.data_dir / duplicate_mark.DUPLICATE_NAME
        duplicate_mark.record(self.data_dir, "c", str(inspect(self.data_dir)["disk_id"]), "a rival")

    def assert_lapsed(self) -> None:
        duplicate_mark.check(self.data_dir)
        self.assertFalse(self.mark.exists())

    def test_every_start_is_rejected_until_new_disk(self) -> None:
        for _ in range(2):
            error = self.assertRaises(StoreError, duplicate_mark.check, self.data_dir)
            self.assertRegex(str(error), "a rival.*vbcast new-disk.*vbcast reset")
        draw_disk_id(self.data_dir, dict)
        self.assertFalse(self.mark.exists())

    def test_mark_lapses_after_new_disk_of_an_older_version(self) -> None:
        disk_identity.draw_disk_id(self.path, {})
        self.assert_lapsed()

    def test_mark_lapses_after_readmission_under_an_older_version(self) -> None:
        self.change_meta(was="")
        self.assert_lapsed()

    def test_mark_lapses_in_another_generation(self) -> None:
        self.change_meta(cluster_id="c/2")
        self.assert_lapsed()

    def test_corruption_does_not_lift_the_mark(self) -> None:
        for path in (self.mark, self.path):
            path.write_bytes(b"\xff" * 4096)
            error = self.assertRaises(StoreError, duplicate_mark.check, self.data_dir)
            self.assertIn("rejected as a duplicate", str(error))

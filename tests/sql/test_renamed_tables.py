"""Restores of a dump in which a table has another name."""

from __future__ import annotations

from twisted.logger import capturedLogs, formatEvent

from tests.sql.support import SOLD, SqlCase, for_dialects, replicating, rows_of, statements

OLD, NEW, ROW = "CREATE TABLE a (n INT)", "CREATE TABLE b (n INT)", "INSERT INTO a VALUES (1)"
ADVICE = "has rows of table 'a'", "lacks table 'b'", "restart the node"


@for_dialects(globals())
class RenamedTable(SqlCase):
    async def dump(self, database, *tables):
        manager = await self.start(database, replicating(*tables))
        dump = await manager.snapshot()
        await manager.stop()
        return dump

    async def test_restore_fails_and_changes_nothing_until_the_table_has_the_dumps_name(self):
        dump = await self.dump(self.seats(SOLD, OLD, ROW), "seats", "a")
        manager = await self.start(target := self.seats(NEW), replicating("seats", "b"))
        await self.assert_fails(manager.restore(dump, 5), *ADVICE)
        await manager.stop()
        self.assertEqual(rows_of(target), [])
        target.query("ALTER TABLE b RENAME TO a")
        await (await self.start(target, replicating("seats", "a"))).restore(dump, 5)
        self.assertEqual(target.query("SELECT n FROM a"), [(1,)])

    async def test_table_without_rows_is_skipped(self):
        dump = await self.dump(self.seats(SOLD, OLD), "a", "seats")
        await (await self.start(target := self.seats(NEW), replicating("b", "seats"))).restore(dump, 5)
        self.assertEqual(rows_of(target), [("a1", "old")])

    async def test_database_at_the_dumps_position_starts_with_the_renamed_tables_rows(self):
        for others, rows in (((), ()), (("seats",), ()), (("seats",), (SOLD,))):
            dump = await self.dump(database := self.seats(OLD, ROW, *rows), "a", *others)
            database.query("ALTER TABLE a RENAME TO b", "CREATE TABLE c (n INT)")
            manager = await self.start(database, replicating("c", "b", *others))
            await manager.restore(dump, 5)
            self.assertEqual((manager.applied_seq, database.query("SELECT n FROM b")), (5, [(1,)]))

    async def test_database_that_was_emptied_without_its_position_fails(self):
        dump = await self.dump(database := self.seats(SOLD, OLD, ROW, NEW), "seats", "a")
        database.query("DELETE FROM seats")
        await self.assert_fails((await self.start(database, replicating("seats", "b"))).restore(dump, 5), *ADVICE)

    async def test_manager_that_moves_to_an_empty_table_at_the_dumps_position_starts_with_a_warning(self):
        for others in ((), ("seats",)):
            dump = await self.dump(database := self.seats(SOLD, OLD, ROW, NEW), "a", *others)
            manager = await self.start(database, replicating("b", *others))
            with capturedLogs() as events:
                await manager.restore(dump, 5)
            self.assertEqual((manager.applied_seq, database.query("SELECT n FROM a")), (5, [(1,)]))
            self.assertRegex("\n".join(map(formatEvent, events)), "table 'b' is empty.*table 'a'.*renamed")

    async def test_database_that_is_behind_the_dump_fails(self):
        source = await self.start(self.seats(OLD, ROW), replicating("a"))
        await self.submit(source, statements("INSERT INTO a VALUES (2)"))
        await self.dump(target := self.seats(OLD, ROW), "a")
        target.query("ALTER TABLE a RENAME TO b")
        manager = await self.start(target, replicating("b"))
        await self.assert_fails(manager.restore(await source.snapshot(), 10), *ADVICE)

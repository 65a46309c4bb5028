"""The settings with which a dump is loaded end with its restore."""

from tests.sql.servers import temporary_pooler
from tests.sql.support import SqlCase, for_dialects, replicating, statements

SCHEMA = (
    "CREATE TABLE orders (id INT PRIMARY KEY)",
    "CREATE TABLE items (id INT, FOREIGN KEY (id) REFERENCES orders (id) ON DELETE CASCADE)",
)
Shop = replicating("orders", "items")


class RestoreCase(SqlCase):
    async def dump(self):
        source = await self.start(self.server.create_database(*SCHEMA), Shop)
        await self.submit(source, statements("INSERT INTO orders VALUES (1)", "INSERT INTO items VALUES (1)"))
        return await source.snapshot()

    async def assert_orphan_is_refused(self, manager):
        vote = await manager.prepare(self.tx(statements("INSERT INTO items VALUES (2)")))
        self.assert_refused(vote, "constraint violated", retry=False)


@for_dialects(globals())
class Direct(RestoreCase):
    async def test_foreign_keys_work_after_a_failed_a_complete_and_a_needless_restore(self):
        dump = await self.dump()
        manager = await self.start(database := self.server.create_database(*SCHEMA), Shop, node_id=2)
        await self.assert_fails(manager.restore(dump[:-8], 10), "truncated")
        await self.assert_orphan_is_refused(manager)
        for _ in range(2):
            await manager.restore(dump, 10)
            await self.assert_orphan_is_refused(manager)
        self.assertEqual(database.query("SELECT id FROM items"), [(1,)])


@for_dialects(globals(), "postgresql")
class Pooled(RestoreCase):
    async def test_restore_changes_no_setting_of_a_session_that_pgbouncer_shares(self):
        dump, database = await self.dump(), self.server.create_database(*SCHEMA)
        pooler = temporary_pooler(database)
        pooled = pooler.__enter__()
        self.addCleanup(pooler.__exit__, None, None, None)
        manager = await self.start(pooled, Shop, node_id=2)
        await self.assert_orphan_is_refused(manager)  # the session now has the settings of any transaction
        settings = "SELECT pg_backend_pid(), name, setting FROM pg_settings"
        before = set(pooled.query(settings))
        await manager.restore(dump, 10)
        self.assertEqual(set(pooled.query(settings)) - before, set())
        await self.assert_orphan_is_refused(manager)
        self.assertEqual(database.query("SELECT id FROM items"), [(1,)])
        await self.submit(manager, statements("DELETE FROM orders"))
        self.assertEqual(database.query("SELECT id FROM items"), [])

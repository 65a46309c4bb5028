"""A second SQLite library in the node's process removes the write-ahead log when it closes the file."""

import sqlite3
from contextlib import closing

from tests.sql.servers import run
from tests.sql.support import SqlCase, applying, checksum, for_dialects, replicating, rows_of, statements
from txvbcast.sql import supervisor


@for_dialects(globals(), "sqlite")
class RemovedLog(SqlCase):
    def setUp(self):
        super().setUp()
        self.database = self.seats("CREATE TABLE t (n INT)")
        self.path = self.server.path_of(self.database.name)
        # An idle check must not run while sqlite3 has the file open, because the libraries share no lock.
        self.patch(supervisor, "TICK_S", 3600)

    def with_sqlite3(self, sql="SELECT count(*) FROM seats"):
        with closing(sqlite3.connect(self.path, isolation_level=None)) as connection:
            return connection.execute(sql).fetchall()

    async def running(self):
        manager = await self.start(self.database)
        await self.submit(manager, b"a1 ann")
        return manager

    def assert_survived(self, manager, removals=1):
        self.assertEqual((manager.context.outages, manager.txvbcast_incidents["wal_removed"]), ([], removals))
        self.assertEqual(self.database.query("PRAGMA integrity_check"), [("ok",)])

    async def test_reader_sees_every_commit_and_removes_the_log_only_once(self):
        manager = await self.start(self.database)
        for number in range(1, 5):
            await self.submit(manager, b"a%d ann" % number)
            self.assertEqual(self.with_sqlite3(), [(number,)])
        self.assert_survived(manager)
        self.assert_logged("only with apsw")

    async def test_apsw_checkpoints_views_and_restores_are_no_incident(self):
        manager = await self.running()
        self.database.query("PRAGMA wal_checkpoint(TRUNCATE)", "VACUUM")
        await manager.restore(await manager.snapshot(), 10)
        await self.submit(manager, b"a2 ann")
        self.assert_survived(manager, removals=0)

    async def test_removed_log_is_not_written_over_later_changes(self):
        manager = await self.running()
        self.with_sqlite3()
        with closing(sqlite3.connect(self.path, isolation_level=None)) as writer:
            writer.execute("INSERT INTO t VALUES (1)")
            await manager.stop()
            self.assertEqual(self.database.query("SELECT * FROM t"), [(1,)])

    async def test_commit_that_meets_the_removal_is_repeated_and_applied_once(self):
        def apply(cursor, payload):
            cursor.execute("INSERT INTO seats VALUES ('a1', 'ann')")
            self.with_sqlite3()

        manager = await self.start(self.database, applying(apply))
        self.assertEqual(await manager.commit(self.tx(b"")), b"ok:")
        self.assertEqual(self.with_sqlite3(), [(1,)])
        self.assert_survived(manager)

    async def test_open_view_fails_and_holds_up_no_commit(self):
        manager = await self.running()
        view = await manager.open_checksum()
        self.with_sqlite3()
        await self.submit(manager, b"a2 ann")
        self.assertEqual(self.with_sqlite3(), [(2,)])
        await self.assert_fails(view.compute(), "was removed")
        await checksum(manager)
        self.assert_survived(manager)

    async def test_view_never_shows_later_commits_that_the_other_library_has_checkpointed(self):
        manager = await self.running()
        view = await manager.open_checksum()
        await self.submit(manager, b"a2 ann")
        self.with_sqlite3()
        await self.assert_fails(view.compute(), "was removed")

    async def test_dump_that_meets_the_removal_fails_before_its_end(self):
        manager = await self.running()
        view = await manager.open_snapshot()
        while b"ann" not in (chunk := await view.read()):
            self.assertTrue(chunk)
        self.with_sqlite3()
        await self.assert_fails(view.read(), "was removed")

    async def test_two_managers_of_one_file_both_continue(self):
        first = await self.running()
        second = await self.start(self.database, lambda _, url: replicating("t")("other", url))
        for number in (2, 3):
            await self.submit(second, statements("INSERT INTO t VALUES (1)"))
            self.with_sqlite3()
            await self.submit(first, b"a%d ann" % number)
        self.assertEqual(self.with_sqlite3("SELECT count(*) FROM seats, t"), [(6,)])
        self.assert_survived(first)
        self.assert_survived(second)

    async def test_lost_commits_are_an_outage(self):
        manager = await self.running()
        self.path.with_name(f"{self.path.name}-wal").unlink()
        self.assert_refused(await manager.prepare(self.tx(b"a1 bob")), "lost commits", retry=True)
        self.assertIn("lost commits", manager.context.outage)

    async def test_reopening_waits_for_the_connections_that_share_the_removed_index(self):
        manager = await self.running()
        run(own := self.connect(self.database), "SELECT * FROM seats")
        self.with_sqlite3()
        self.assert_refused(await manager.prepare(self.tx(b"a2 ann")), "its own apsw connections", retry=True)
        own.close()
        await self.submit(manager, b"a2 ann")
        self.assertEqual((self.with_sqlite3(), len(rows_of(self.database))), ([(2,)], 2))

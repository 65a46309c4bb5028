"""Tests of the scans of corruption checks, on each kind of database."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.polling import until
from tests.sql.servers import run
from tests.sql.support import SOLD, SqlCase, checksum, for_dialects, replicating
from txvbcast.errors import StoreError
from txvbcast.sql import views
from txvbcast.sql.url import session_factory


@for_dialects(globals())
class Scan(SqlCase):
    def setUp(self):
        super().setUp()
        self.patch(views, "PERIODIC_OPEN_TIMEOUT_S", views.OPEN_TIMEOUT_S)  # the machine may be busy

    async def test_checksums_of_the_tables_show_which_one_differs(self):
        sums = []
        for number in (1, 2):
            database = self.seats(SOLD, "CREATE TABLE meals (n INT)", f"INSERT INTO meals VALUES ({number})")
            view = await (await self.start(database, replicating("seats", "meals"))).open_checksum()
            await view.compute()
            sums.append(view.table_sums)
        self.assertEqual([name for name in ("seats", "meals") if sums[0][name] != sums[1][name]], ["meals"])

    async def test_vote_that_meets_a_lock_drops_only_a_periodic_scan(self):
        manager = await self.start(database := self.seats())
        periodic, requested = await manager.open_checksum(True), await manager.open_checksum()
        run(self.connect(database), "BEGIN", "INSERT INTO seats VALUES ('a1', 'other')")
        self.assert_refused(await manager.prepare(self.tx(b"a1 ann")), "unavailable", retry=True)
        self.assertIn("closed", str(self.assertRaises(StoreError, periodic.compute)))
        self.assertEqual(await requested.compute(), 0)


@for_dialects(globals(), "postgresql", "mariadb")
class BlockingScan(SqlCase):
    timeout = 60

    async def test_commit_behind_a_waiting_alter_table_ends_the_scan_on_the_server(self):
        self.patch(views, "PERIODIC_OPEN_TIMEOUT_S", views.OPEN_TIMEOUT_S)
        manager = await self.start(database := self.seats(SOLD))
        slow, sessions, waiting = self.pick(
            postgresql=(
                "SELECT pg_sleep(100) FROM seats",
                "SELECT query, wait_event_type FROM pg_stat_activity",
                "Lock",
            ),
            mariadb=(
                "SELECT BENCHMARK(1000000000, MD5(seat)) FROM seats",
                "SELECT info, state FROM information_schema.processlist",
                "Waiting for table metadata lock",
            ),
        )
        self.patch(type(session_factory(database.url)()), "sum_rows", lambda session, _: session.query(slow))
        scanning = (await manager.open_checksum(True)).compute()
        await until(lambda: slow in dict(database.query(sessions)))
        altering = deferToThread(database.query, alter := "ALTER TABLE seats ADD COLUMN price INT")
        await until(lambda: (alter, waiting) in database.query(sessions))
        committing = Deferred.fromCoroutine(manager.commit(self.tx(b"a2 ann")))
        await self.assert_fails(scanning, "has met a lock")
        await altering
        self.assertEqual(await committing, b"ok:sold a2")


@for_dialects(globals(), "mariadb")
class SwappedTable(SqlCase):
    async def test_table_that_is_replaced_before_a_periodic_scan_reads_it_keeps_its_checksum(self):
        self.patch(views, "PERIODIC_OPEN_TIMEOUT_S", views.OPEN_TIMEOUT_S)
        manager = await self.start(database := self.seats(SOLD, "CREATE TABLE rebuilt LIKE seats"))
        expected, view = await checksum(manager), await manager.open_checksum(True)
        database.query("INSERT INTO rebuilt SELECT * FROM seats")
        swapping = deferToThread(database.query, "RENAME TABLE seats TO old, rebuilt TO seats")
        states = "SELECT state FROM information_schema.processlist WHERE db = DATABASE()"
        await until(lambda: swapping.called or ("Waiting for table metadata lock",) in database.query(states))
        found = view.columns, await view.compute()
        view.close()
        await swapping
        self.assertEqual(found, expected)

"""Tests of the scans of corruption checks, on each kind of database."""

from contextlib import closing

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.polling import until
from tests.sql.servers import run
from tests.sql.support import SOLD, SqlCase, for_dialects, replicating
from txvbcast.errors import StoreError
from txvbcast.sql import views
from txvbcast.sql.url import session_factory

FILL, SWAP = "INSERT INTO rebuilt SELECT * FROM seats", "RENAME TABLE seats TO old, rebuilt TO seats"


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
    async def assert_swap_is_not_seen(self, open_view, read):
        self.patch(views, "PERIODIC_OPEN_TIMEOUT_S", views.OPEN_TIMEOUT_S)
        manager = await self.start(database := self.seats(SOLD, "CREATE TABLE rebuilt LIKE seats"))
        with closing(await open_view(manager)) as view:
            expected = await read(view)
        with closing(await open_view(manager)) as view:
            database.query(FILL)
            swapping = deferToThread(database.query, SWAP)
            states = "SELECT state FROM information_schema.processlist WHERE db = DATABASE()"
            await until(lambda: swapping.called or ("Waiting for table metadata lock",) in database.query(states))
            found = await read(view)
        await swapping
        self.assertEqual(found, expected)

    async def test_table_that_is_replaced_before_a_periodic_scan_reads_it_keeps_its_checksum(self):
        await self.assert_swap_is_not_seen(lambda manager: manager.open_checksum(True), views.View.compute)

    async def test_table_that_is_replaced_before_a_requested_scan_reads_it_keeps_its_checksum(self):
        await self.assert_swap_is_not_seen(lambda manager: manager.open_checksum(), views.View.compute)

    async def test_table_that_is_replaced_before_a_dump_reads_it_keeps_its_rows(self):
        async def read(view):
            return [await view.read() for _ in range(3)]

        await self.assert_swap_is_not_seen(lambda manager: manager.open_snapshot(), read)

    def test_view_locks_its_tables_although_the_server_has_a_query_cache(self):
        database = self.seats(SOLD, "CREATE TABLE rebuilt LIKE seats", "CREATE TABLE meals (n INT)")
        self.addCleanup(database.query, "SET GLOBAL query_cache_size = 0", "SET GLOBAL query_cache_type = OFF")
        database.query("SET GLOBAL query_cache_size = 1048576", "SET GLOBAL query_cache_type = ON")
        for _ in range(2):  # the first view would fill the cache
            with closing(session_factory(database.url)()) as session:
                session.connect()
                session.begin_view(["meals", "seats"])
                with self.assertRaisesRegex(Exception, "Lock wait timeout"):
                    database.query(f"SET STATEMENT lock_wait_timeout = 0 FOR {SWAP}")

    def test_view_is_fixed_after_its_last_lock(self):
        database = self.seats(SOLD, "CREATE TABLE rebuilt LIKE seats", "CREATE TABLE meals (n INT)")
        with closing(session_factory(database.url)()) as session:
            session.connect()
            query = session.query

            def swap_before_lock(sql):
                if "`seats`" in sql:
                    database.query(FILL, SWAP)
                return query(sql)

            self.patch(session, "query", swap_before_lock)
            session.begin_view(["meals", "seats"])
            self.assertEqual(database.query("DELETE FROM seats", "SELECT seat FROM old"), [("a1",)])
            self.assertEqual(list(query("SELECT seat FROM seats")), [("a1",)])

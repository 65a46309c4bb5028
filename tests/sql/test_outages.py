"""Faults of one node's database, which must change no result and skip no transaction."""

import shutil
import threading
from contextlib import ExitStack

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.threads import deferToThread

from tests.patience import WAIT_S
from tests.polling import until
from tests.sql.relay import Relay
from tests.sql.servers import run, temporary_server
from tests.sql.support import SOLD, Seats, SqlCase, Statements, applying, for_dialects, rows_of, statements
from tests.sql.test_dumps import Reader, many_seats
from tests.tiers import extended, sensitive
from txvbcast.errors import StoreError
from txvbcast.sql import supervisor

begin = Deferred.fromCoroutine


class OutageCase(SqlCase):
    async def assert_waits(self, manager, call, reason=""):
        """Assert that a call stays pending while it reports an outage, and return it."""
        pending = begin(call)
        await until(lambda: pending.called or (manager.context.outage and reason in manager.context.outage))
        self.assertNoResult(pending)
        return [pending]  # a bare Deferred must not be returned from a coroutine

    async def assert_recovers(self, manager):
        await until(lambda: not manager.context.outage)
        self.assertEqual(await self.submit(manager, b"z9 zoe"), b"ok:sold z9")


@for_dialects(globals())
class Outage(OutageCase):
    async def test_lock_of_another_application_is_retried_and_then_an_outage(self):
        manager = await self.start(database := self.seats())
        other = self.connect(database)
        run(other, "BEGIN", "INSERT INTO seats VALUES ('a1', 'other')")
        tx = self.tx(b"a1 ann")
        self.assert_refused(await manager.prepare(tx), "unavailable", retry=True)
        self.assertEqual(manager.context.outages, [])
        while not manager.context.outage:
            self.assert_refused(await manager.prepare(tx), "unavailable", retry=True)
        await until(lambda: not manager.context.outage)
        (committing,) = await self.assert_waits(manager, manager.commit(tx), "ock")
        self.assertEqual(run(other, "SELECT owner FROM seats"), [("other",)])
        run(other, "ROLLBACK")
        self.assertEqual(await committing, b"ok:sold a1")
        await self.assert_recovers(manager)

    async def test_dropped_column_is_an_outage_until_it_is_back(self):
        manager = await self.start(database := self.seats())
        await self.submit(manager, b"a0 ann")
        database.query("ALTER TABLE seats RENAME COLUMN owner TO holder")
        tx = self.tx(b"a1 ann")
        self.assert_refused(await manager.prepare(tx), "lost columns", retry=True)
        await until(lambda: not manager.context.outage)
        (committing,) = await self.assert_waits(manager, manager.commit(tx), "owner")
        database.query("ALTER TABLE seats RENAME COLUMN holder TO owner")
        self.assertEqual(await committing, b"ok:sold a1")
        await self.assert_recovers(manager)

    async def test_unknown_column_is_no_result_even_if_its_statement_was_cached_or_its_error_swallowed(self):
        def apply(cursor, payload):
            try:
                cursor.execute("SELECT price FROM seats")
            except self.server.error:
                return b"swallowed"
            return b"read"

        add = "ALTER TABLE seats ADD COLUMN price INT"
        manager = await self.start(database := self.seats(add), applying(apply))
        await self.submit(manager, b"")
        database.query("ALTER TABLE seats DROP COLUMN price")
        (committing,) = await self.assert_waits(manager, manager.commit(self.tx(b"")), "price")
        database.query(add)
        self.assertEqual(await committing, b"ok:read")

    async def test_sql_error_in_a_vote_is_left_to_the_coordinator_and_is_an_outage_only_in_the_commit(self):
        manager, payload = await self.start(self.seats(), Statements), statements("SELECT price FROM seats")
        self.assert_refused(await manager.prepare(self.tx(payload)), "price", retry=False)
        self.assertIs(await manager.prepare(tx := self.tx(payload, origin=12)), True)
        self.assertEqual(manager.context.outages, [])
        (committing,) = await self.assert_waits(manager, manager.commit(tx), "price")
        committing.cancel()
        await self.assert_fails(committing, error=CancelledError)

    async def lose_a_commit(self):
        manager = await self.start(database := self.seats())
        await self.submit(manager, b"a1 ann")
        dump = await manager.snapshot()
        await self.submit(manager, b"a2 bob")
        database.query("DELETE FROM seats WHERE seat = 'a2'", "UPDATE txvbcast_position SET seq = 10, applied_seq = 9")
        if self.dialect == "mariadb":
            database.query("UPDATE 0_txvbcast_guard SET mark = '10.0'")
        return manager, database, dump

    async def test_lost_commit_is_noticed_by_a_vote_a_dump_and_a_checksum(self):
        manager, _, _ = await self.lose_a_commit()
        self.assert_refused(await manager.prepare(self.tx(b"a2 cy")), "lost commits", retry=True)
        for method in ("open_snapshot", "open_checksum"):
            manager, _, _ = await self.lose_a_commit()
            await self.assert_fails(getattr(manager, method)(), "lost commits")
            self.assertIn("lost commits", manager.context.outage)

    async def test_lost_commit_holds_up_a_commit_and_a_restore_until_a_restart(self):
        for is_restore in (False, True):
            self._seqs = iter(range(10, 20))
            manager, database, dump = await self.lose_a_commit()
            call = manager.restore(dump, 50) if is_restore else manager.commit(self.tx(b"a2 cy"))
            (pending,) = await self.assert_waits(manager, call, "is 10.0, but should be 11.0; restart the node")
            pending.cancel()
            await self.assert_fails(pending, error=CancelledError)
            await manager.stop()
            self.assertEqual((await self.start(database)).applied_seq, 9)

    async def test_dump_is_noticed_before_it_has_replaced_a_table_of_the_application(self):
        manager = await self.start(database := self.seats())
        await self.submit(manager, b"a1 ann")
        first_steps = self.pick(
            sqlite=["DELETE FROM txvbcast_position"],
            mariadb=["UPDATE 0_txvbcast_guard SET mark = '0.0'"],
            postgresql=[
                "CREATE TABLE copy AS TABLE txvbcast_position; DROP TABLE txvbcast_position",
                "ALTER TABLE copy RENAME TO txvbcast_position",
            ],
        )
        database.query(*first_steps)
        self.assert_refused(await manager.prepare(self.tx(b"a2 cy")), "unavailable", retry=True)
        await until(lambda: "lost commits" in manager.context.outage)
        await manager.stop()
        if self.dialect == "mariadb":
            await self.assert_fails(self.start(database), "disagree", "load a whole dump")

    async def test_lost_commit_is_noticed_without_a_call(self):
        manager, _, _ = await self.lose_a_commit()
        await until(lambda: "lost commits" in manager.context.outage)

    async def test_slow_vote_without_other_voters_is_not_interrupted_and_is_an_outage_only_after_long(self):
        proceed, calls = threading.Event(), []
        self.addCleanup(proceed.set)

        def apply(cursor, payload):
            calls.append(payload)
            proceed.wait(WAIT_S)

        manager = await self.start(self.seats(), applying(apply))
        slow, queued = begin(manager.prepare(self.tx(b"1"))), begin(manager.prepare(self.tx(b"2")))
        await until(lambda: calls)
        self.patch(supervisor, "SLOW_TICKS", 3)
        self.assert_refused(await queued, "has been running", retry=True)
        proceed.set()
        self.assertIs(await slow, True)
        await until(lambda: not manager.context.outage)
        self.assertEqual(calls, [b"1"])


@for_dialects(globals())
class FullDisk(OutageCase):
    @extended
    async def test_full_disk_is_an_outage_until_there_is_space(self):
        stack = ExitStack()
        self.addCleanup(stack.close)
        self.server = stack.enter_context(temporary_server(self.dialect, disk_mib=200))
        manager = await self.start(database := self.seats(), Statements)
        filler = self.server.fill_disk()
        tx = self.tx(statements(many_seats(self.dialect, 150_000)))
        self.assert_refused(await manager.prepare(tx), "unavailable", retry=True)
        (committing,) = await self.assert_waits(manager, manager.commit(tx))
        filler.unlink()
        if self.dialect != "sqlite":
            self.server.start()  # a server may exit when its disk is full
        self.assertEqual(await committing, b"ok:")
        self.assertEqual(database.query("SELECT count(*) FROM seats"), [(150_000,)])


@for_dialects(globals(), "sqlite")
class File(OutageCase):
    async def test_replaced_file_is_noticed(self):
        manager = await self.start(database := self.seats())
        path = self.server.path_of(database.name)
        database.query(f"VACUUM INTO '{path}.old'")
        await self.submit(manager, b"a1 ann")
        for suffix in ("-wal", "-shm"):
            path.with_name(path.name + suffix).unlink()
        shutil.move(f"{path}.old", path)
        self.assert_refused(await manager.prepare(self.tx(b"a1 bob")), "was replaced", retry=True)
        await until(lambda: "lost commits" in manager.context.outage)

    async def test_missing_file_is_awaited_and_not_created(self):
        path = self.server.path_of("late")
        manager, starting = self.launch(self.server.url_of("late"))
        await until(lambda: "No such file" in manager.context.outage)
        self.assertIn("URL is absolute", manager.context.outage)
        self.assertFalse(path.exists())
        self.server.path_of(self.seats().name).rename(path)
        await starting
        await self.assert_recovers(manager)

    async def test_read_only_file_is_an_outage(self):
        path = self.server.path_of(self.seats().name)
        writable = path.read_bytes()
        path.write_bytes(writable[:18] + b"\3" + writable[19:])  # a write version that even root may only read
        manager, starting = self.launch(f"sqlite:///{path}")
        await until(lambda: "read" in manager.context.outage)
        path.write_bytes(writable)
        await starting


@for_dialects(globals(), "postgresql", "mariadb")
class Server(OutageCase):
    def relay(self, database, **options):
        relay = Relay(database, **options)
        self.addCleanup(relay.close)
        return relay

    async def test_read_only_server_is_an_outage(self):
        voter, committer, idle = [await self.start(self.seats()) for _ in range(3)]
        self.addCleanup(self.server.set_read_only, False)
        self.server.set_read_only(True)
        self.assert_refused(await voter.prepare(self.tx(b"a1 ann")), "read-only", retry=True)
        (committing,) = await self.assert_waits(committer, committer.commit(self.tx(b"a1 ann")), "read-only")
        await until(lambda: "read-only" in idle.context.outage)
        self.server.set_read_only(False)
        self.assertEqual(await committing, b"ok:sold a1")
        for manager in (voter, committer, idle):
            await self.assert_recovers(manager)

    async def test_frozen_server_fails_votes_and_reads_but_not_commits(self):
        manager = await self.start(self.seats(many_seats(self.dialect, 100_000)))
        view, sums = await manager.open_snapshot(), await manager.open_checksum()
        await view.read()
        self.addCleanup(self.server.thaw)
        self.server.freeze()
        patches = self.patch(supervisor, "SILENT_TICKS", 3), self.patch(supervisor, "SEVER_TICKS", 6)
        reading, computing, tx = view.read(), sums.compute(), self.tx(b"a1 ann")
        self.assert_refused(await manager.prepare(tx), "does not respond", retry=True)
        await self.assert_fails(manager.open_snapshot(), "does not respond")
        committing = begin(manager.commit(tx))
        await self.assert_fails(reading, "cannot read")
        await self.assert_fails(computing, "cannot read")
        self.assertNoResult(committing)
        for patch in patches:
            patch.restore()
        self.server.thaw()
        self.assertEqual(await committing, b"ok:sold a1")
        await self.assert_recovers(manager)

    async def test_manager_stops_although_its_server_is_frozen(self):
        threads = set(threading.enumerate())
        manager = await self.start(self.seats())
        view = await manager.open_snapshot()
        await view.read()
        self.addCleanup(self.server.thaw)
        self.server.freeze()
        voting, reading = begin(manager.prepare(self.tx(b"a1 ann"))), view.read()
        await manager.stop()
        self.assert_refused(await voting, "stopping", retry=True)
        await self.assert_fails(reading, "cannot read")
        await until(lambda: set(threading.enumerate()) <= threads)

    async def test_killed_server_interrupts_every_call_and_loses_nothing(self):
        source = await self.start(database := self.seats(many_seats(self.dialect, 100_000)))
        target, late = await self.start(copy := self.seats(), node_id=2), self.seats()
        dump, view, tx = await source.snapshot(), await source.open_snapshot(), self.tx(b"a1 ann")
        self.assertIs(await source.prepare(tx), True)
        await view.read()
        self.addCleanup(self.server.start)
        kills = [self.server.kill]
        reader = Reader(dump, on_read=lambda offset: offset > 600_000 and kills and kills.pop()())
        (restoring,) = await self.assert_waits(target, target.restore_stream(reader, 5))
        self.assert_refused(await source.prepare(self.tx(b"a2 bob")), "unavailable", retry=True)
        await self.assert_fails(view.read(), "cannot read")
        self.assertRaises(StoreError, view.read)  # and not the end of the dump
        (committing,) = await self.assert_waits(source, source.commit(tx))
        third, starting = self.launch(late.url)
        await until(lambda: third.context.outage)
        self.server.start()
        await starting
        await restoring
        self.assertEqual([await committing, await target.commit(tx)], [b"ok:sold a1"] * 2)
        self.assertEqual(rows_of(copy), rows_of(database))
        await self.assert_recovers(source)

    async def test_connection_lost_during_commit_applies_once_and_gives_the_result(self):
        def apply(cursor, payload):
            cursor.execute("UPDATE counter SET n = n + 1")
            return payload

        relay = self.relay(database := self.seats("CREATE TABLE counter AS SELECT 0 AS n"))
        manager, starting = self.launch(relay.url, applying(apply))
        await starting
        for count, (lost, payload) in enumerate([("request", b"a"), ("response", b"b"), ("response", bytes(70_000))]):
            relay.lose_commit = lost
            self.assertEqual(await manager.commit(self.tx(payload)), b"ok:" + payload)
            self.assertEqual((relay.lose_commit, database.query("SELECT n FROM counter")), ("", [(count + 1,)]))

    async def test_connection_lost_while_a_restore_commits_is_no_lost_commit(self):
        source, relay = await self.start(self.seats(SOLD)), self.relay(database := self.seats())
        await self.submit(source, b"a2 ann")
        manager, starting = self.launch(relay.url)
        await starting
        relay.lose_commit = "response"
        await manager.restore(await source.snapshot(), 10)
        self.assertEqual((relay.lose_commit, len(rows_of(database))), ("", 2))
        await self.assert_recovers(manager)

    async def test_sessions_of_a_vanished_predecessor_are_ended_but_no_others(self):
        inside, proceed = threading.Event(), threading.Event()
        self.addCleanup(proceed.set)

        class Stuck(Seats):
            def apply(self, cursor, payload):
                super().apply(cursor, payload)
                inside.set()
                proceed.wait(WAIT_S)

        relay = self.relay(database := self.seats("CREATE TABLE other (n INT)"), over_tcp=True)
        neighbour, other = await self.start(self.seats()), self.connect(database)
        if self.dialect == "postgresql":
            run(other, "SELECT pg_advisory_lock(1)")
        run(other, "BEGIN", "INSERT INTO other VALUES (1)")
        former, starting = self.launch(relay.url, Stuck)
        await starting
        view = await former.open_snapshot()
        while await view.read():
            pass
        voting = begin(former.prepare(self.tx(b"z9 ann")))
        await until(inside.is_set)
        relay.vanish()
        await self.assert_recovers(await self.start(database))
        # The former view would block this.
        await deferToThread(database.query, "ALTER TABLE seats ADD COLUMN price INT")
        run(other, "COMMIT")
        self.assertEqual((database.query("SELECT n FROM other"), neighbour.context.outages), ([(1,)], []))
        stopping = begin(former.stop())
        proceed.set()
        await stopping
        await voting

    async def test_transaction_needs_few_round_trips(self):
        relay = self.relay(self.seats())
        self.patch(supervisor, "TICK_S", WAIT_S)
        manager, starting = self.launch(relay.url)
        await starting
        await self.submit(manager, b"a1 ann")
        before = relay.requests
        await self.submit(manager, b"a2 ann")
        self.assertEqual(relay.requests - before - 2 * 2, self.pick(postgresql=4, mariadb=5))

    @sensitive
    async def test_slow_statement_on_a_responsive_server_is_no_outage(self):
        manager = await self.start(self.seats(), Statements)
        sleep = self.pick(postgresql="pg_sleep", mariadb="SLEEP")
        self.patch(supervisor, "SILENT_TICKS", 8)
        self.assertEqual(await manager.commit(self.tx(statements(f"SELECT {sleep}(2.5)"))), b"ok:")
        self.assertEqual(manager.context.outages, [])


@for_dialects(globals(), "mariadb")
class Packet(OutageCase):
    async def test_oversized_statement_is_refused_without_an_outage(self):
        manager = await self.start(
            self.seats(), applying(lambda cursor, _: cursor.execute("SELECT %s", [bytes(9 << 20)]))
        )
        self.assert_refused(await manager.prepare(self.tx(b"")), "max_allowed_packet", retry=False)
        self.assertEqual(manager.context.outages, [])

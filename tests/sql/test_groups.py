"""Votes and commits that share a database transaction have the outcomes of single ones."""

import json
import threading
from random import Random

from twisted.internet.defer import Deferred, DeferredList

from tests.polling import until
from tests.sql.servers import run
from tests.sql.support import SOLD, SqlCase, Statements, for_dialects, rows_of, statements
from txvbcast.sql import Veto, group_database, supervisor
from txvbcast.sql.database import Database
from txvbcast.sql.faults import Fault, Kind

PARENTS = (
    "CREATE TABLE parents (id INT PRIMARY KEY)",
    "CREATE TABLE children (parent INT REFERENCES parents DEFERRABLE INITIALLY DEFERRED)",
)
ORPHAN, PARENT = statements("INSERT INTO children VALUES (1)"), statements("INSERT INTO parents VALUES (1)")


class Single(Statements):
    """Returns the number of seats, so that each result depends on all earlier transactions."""

    def __init__(self, name, url):
        super().__init__(name, url)
        self.runs, self.gate = 0, threading.Lock()

    def keys(self, payload):
        return [] if b"keyless" in payload else [payload]

    def apply(self, cursor, payload):
        with self.gate:
            self.runs += 1
        for statement in json.loads(payload):
            if statement in ("veto", "raise"):
                raise (Veto if statement == "veto" else KeyError)("no")
            cursor.execute(statement)
        return b"%d" % cursor.execute("SELECT COUNT(*) FROM seats").fetchone()


class Grouped(Single):
    group_commit = True


class Family(Grouped):
    tables = ("seats", "parents", "children")


def sale(seat, *more, owner="ann"):
    return statements(f"INSERT INTO seats (seat, owner) VALUES ('{seat}', '{owner}')", *more)


class GroupCase(SqlCase):
    def setUp(self):
        super().setUp()
        self.patch(group_database, "GROUP_S", 10**6)
        self.no_checks = self.patch(supervisor.Supervisor, "check", lambda self: None)  # they end a kept vote
        self.begins = self.stores = 0
        verify, store = Database.verify, Database.store

        def count_begin(*arguments):
            self.begins += 1
            verify(*arguments)

        def count_store(*arguments):
            self.stores += 1
            store(*arguments)

        self.patch(Database, "verify", count_begin)
        self.patch(Database, "store", count_store)

    def sales(self, count):
        return [self.tx(sale(number)) for number in range(count)]

    async def vote(self, manager, txs):
        self.begins = 0
        with manager.gate:  # so all of them wait
            votes = [Deferred.fromCoroutine(manager.prepare(tx)) for tx in txs]
        return [vote for _, vote in await DeferredList(votes, consumeErrors=True)]

    async def commit(self, manager, txs, size=lambda: 1000):
        results = []
        for end, tx in enumerate(txs, 1):
            manager.txvbcast_groups.following = txs[end : end + size()]
            results.append(await manager.commit(tx))
        return results

    def is_locked(self, database):
        lock = "BEGIN IMMEDIATE" if self.dialect == "sqlite" else "SELECT 1 FROM txvbcast_position FOR UPDATE NOWAIT"
        try:
            database.query(lock)
        except self.server.error:
            return True
        return False


@for_dialects(globals())
class Groups(GroupCase):
    async def test_waiting_commits_share_transactions_up_to_the_limit(self):
        manager, count = await self.start(self.seats(), Grouped), group_database.GROUP_MAX + 2
        self.assertEqual(await self.commit(manager, self.sales(count)), [b"ok:%d" % (k + 1) for k in range(count)])
        self.assertEqual((self.stores, manager.runs), (2, count))

    async def test_group_takes_no_further_work_after_its_time(self):
        self.patch(group_database, "GROUP_S", 0)
        manager, txs = await self.start(self.seats(), Grouped), self.sales(3)
        self.assertEqual((await self.vote(manager, txs), self.begins), ([True] * 3, 3))
        self.assertEqual((await self.commit(manager, txs), self.stores), ([b"ok:1", b"ok:2", b"ok:3"], 3))

    async def test_rows_and_results_equal_those_of_single_commits_wherever_groups_are_cut(self):
        random, endings = Random(1), [(), (), (), (), (), (), ("veto",), ("raise",)]
        txs = [self.tx(sale(random.randrange(80), *random.choice(endings))) for _ in range(60)]
        single = await self.start(reference := self.seats(), Single)
        expected = [await single.commit(tx) for tx in txs]
        self.assertEqual(len({each for each in expected if each.startswith(b"failed")}), 3)
        for size in (lambda: 1000, lambda: random.randrange(5)):
            manager, results = await self.start(database := self.seats(), Grouped), []
            for begin in range(0, len(txs), 10):
                await self.vote(manager, txs[begin + random.randrange(2) : begin + random.randrange(6)])
                results += await self.commit(manager, txs[begin : begin + 10], size)
            self.assertEqual((results, rows_of(database)), (expected, rows_of(reference)))
            self.assertEqual(manager.txvbcast_incidents, single.txvbcast_incidents)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 3 * expected.count(b"failed:internal error"))

    async def lose_connection(self, has_committed, has_voted):
        manager, txs = await self.start(database := self.seats(), Grouped), self.sales(3)
        kind = type(manager.txvbcast_groups._database.session)
        commit = kind.commit

        def lose(session, update):
            patch.restore()
            if has_committed:
                commit(session, update)
            raise Fault(Kind.SERVER, "the connection was lost")

        patch = self.patch(kind, "commit", lose)
        await self.vote(manager, txs if has_voted else [])
        self.assertEqual(await self.commit(manager, txs), [b"ok:1", b"ok:2", b"ok:3"])
        self.assertEqual((len(rows_of(database)), manager.context.outages), (3, ["the connection was lost"]))

    async def test_connection_lost_around_the_commit_changes_no_result(self):
        for has_committed in (False, True):
            for has_voted in (False, True):
                await self.lose_connection(has_committed, has_voted)

    async def test_sql_error_holds_up_only_its_own_commit_and_later_ones(self):
        manager = await self.start(database := self.seats(), Grouped)
        txs = [*self.sales(2), self.tx(sale("x", "SELECT price FROM seats"))]
        committing = Deferred.fromCoroutine(self.commit(manager, txs))
        await until(lambda: manager.context.outage)
        self.assertEqual(len(rows_of(database)), 2)
        database.query("ALTER TABLE seats ADD COLUMN price INT")
        self.assertEqual(await committing, [b"ok:1", b"ok:2", b"ok:3"])

    async def test_restart_after_a_group_applies_nothing_twice(self):
        manager = await self.start(database := self.seats(), Grouped)
        txs = [self.tx(sale(index), seq=10, index=index) for index in range(5)]
        await self.commit(manager, txs[:3])
        await manager.stop()
        results = await self.commit(await self.start(database, Grouped), txs)
        self.assertEqual(results, [b"", b"", b"ok:3", b"ok:4", b"ok:5"])

    async def test_no_view_is_opened_within_a_group(self):
        manager, txs = await self.start(self.seats(), Grouped), self.sales(2)
        manager.txvbcast_groups.following = txs[1:]
        await manager.commit(txs[0])
        await self.assert_fails(manager.open_snapshot(), "in advance")
        await self.assert_fails(manager.open_checksum(), "in advance")

    async def test_only_votes_with_keys_share_a_transaction(self):
        manager = await self.start(self.seats(), Grouped)
        txs = [self.tx(sale(seat)) for seat in ("a", "b", "keyless1", "keyless2", "c", "d")]
        self.assertEqual((await self.vote(manager, txs), self.begins), ([True] * 6, 4))

    async def test_vote_that_fails_in_a_group_is_repeated_alone(self):
        manager = await self.start(self.seats(), Grouped)
        payloads = sale("a"), sale("a", owner="bob"), sale("b"), sale("c", "veto"), sale("a")
        *passed, vetoed, rival = await self.vote(manager, [*map(self.tx, payloads)])
        self.assertEqual(passed, [True] * 3)
        self.assert_refused(vetoed, "no", retry=False, veto=True)
        self.assert_refused(rival, "reserved", retry=True)

    async def test_work_of_votes_is_kept_for_their_commit_except_on_sqlite(self):
        manager, txs = await self.start(database := self.seats(), Grouped), self.sales(3)
        await self.vote(manager, txs)
        self.assertEqual((self.is_locked(database), rows_of(database)), (self.dialect != "sqlite", []))
        self.assertEqual(await self.commit(manager, txs), [b"ok:1", b"ok:2", b"ok:3"])
        self.assertEqual((manager.runs, self.stores), (6 if self.dialect == "sqlite" else 3, 1))

    async def test_only_an_sql_error_of_the_coordinator_is_its_own_fault(self):
        manager, wrong = await self.start(self.seats(), Grouped), "SELECT price FROM seats"
        txs = [self.tx(sale("a", wrong)), self.tx(sale("b", wrong), origin=2), self.tx(sale("c", "veto"))]
        await self.vote(manager, txs)
        self.assertEqual([manager.txvbcast_groups.is_own_fault(tx.flight, 0) for tx in txs], [True, False, False])


@for_dialects(globals(), "postgresql", "mariadb")
class KeptVotes(GroupCase):
    async def keep(self):
        self.database, self.txs = self.seats(), self.sales(2)
        manager = await self.start(self.database, Grouped)
        await self.vote(manager, self.txs)
        self.assertTrue(self.is_locked(self.database))
        return manager

    async def test_work_is_repeated_if_the_log_has_another_order(self):
        manager = await self.keep()
        txs = [self.tx(statements(SOLD), seq=5), *self.txs]
        self.assertEqual(await self.commit(manager, txs), [b"ok:1", b"ok:2", b"ok:3"])

    async def test_undecided_vote_is_not_committed_with_a_decided_one(self):
        await self.commit(await self.keep(), self.txs[:1])
        self.assertEqual(rows_of(self.database), [("0", "ann")])

    async def test_abort_releases_the_locks(self):
        (await self.keep()).abort(self.txs[1])
        await until(lambda: not self.is_locked(self.database))

    async def test_locks_are_released_without_a_decision_but_keys_stay_reserved(self):
        manager = await self.keep()
        self.no_checks.restore()
        await until(lambda: not self.is_locked(self.database))
        self.assert_refused(await manager.prepare(self.tx(sale(0))), "reserved", retry=True)
        self.assertEqual(await self.commit(manager, self.txs), [b"ok:1", b"ok:2"])

    async def test_node_that_announces_a_pause_keeps_no_vote(self):
        manager = await self.keep()
        manager.txvbcast_groups.is_staying = lambda: False
        manager.txvbcast_groups.drop_votes()
        await until(lambda: not self.is_locked(self.database))
        self.assertEqual(await self.vote(manager, [self.tx(sale("x"))]), [True])
        self.assertFalse(self.is_locked(self.database))


@for_dialects(globals(), "sqlite", "postgresql")
class DeferredConstraints(GroupCase):
    async def test_later_transaction_does_not_rescue_an_orphan(self):
        manager = await self.start(self.seats(*PARENTS), Family)
        results = await self.commit(manager, [self.tx(ORPHAN), self.tx(PARENT), *self.sales(2)])
        self.assertEqual(results, [b"failed:constraint violated", b"ok:0", b"ok:1", b"ok:2"])
        self.assertEqual(sum("deferrable" in line for line in self.logged), self.pick(sqlite=0, postgresql=1))

    async def test_vote_on_an_orphan_is_refused(self):
        manager = await self.start(self.seats(*PARENTS), Family)
        votes = await self.vote(manager, [self.tx(sale("a")), self.tx(ORPHAN), self.tx(sale("b"))])
        self.assert_refused(votes[1], "constraint violated", retry=False)


@for_dialects(globals(), "postgresql")
class Obstacles(GroupCase):
    async def test_constraint_of_an_unrelated_table_prevents_no_group(self):
        await self.commit(await self.start(self.seats(*PARENTS), Grouped), self.sales(3))
        self.assertEqual((self.stores, self.logged), (1, []))

    async def test_constraint_that_is_added_later_is_noticed(self):
        manager = await self.start(database := self.seats(), Grouped)
        await self.commit(manager, [self.tx(sale("a")), self.tx(sale("b", owner="bob"))])
        run(self.connect(database), "ALTER TABLE seats ADD UNIQUE (owner) DEFERRABLE INITIALLY DEFERRED")
        txs = [self.tx(sale("c")), self.tx(statements("DELETE FROM seats WHERE seat = 'a'"))]
        self.assertEqual(await self.commit(manager, txs), [b"failed:constraint violated", b"ok:1"])

    async def test_temporary_table_causes_single_commits(self):
        function = (
            "CREATE FUNCTION note() RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN "
            "CREATE TEMP TABLE IF NOT EXISTS notes (n INT) ON COMMIT DELETE ROWS; INSERT INTO notes VALUES (1); "
            "RETURN (SELECT count(*) FROM notes); END $$"
        )
        manager = await self.start(database := self.seats(function), Grouped)
        await self.commit(manager, [self.tx(statements(f"INSERT INTO seats VALUES ({k}, note())")) for k in range(3)])
        self.assertEqual([owner for _, owner in rows_of(database)], ["1"] * 3)
        self.assertEqual(sum("temporary table" in line for line in self.logged), 1)

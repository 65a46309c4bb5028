"""Batches of statements save round trips, and change no vote, result or row."""

import json
import logging
import socket
from random import Random

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.polling import until
from tests.sql.endless import ENDLESS, running_endless
from tests.sql.random_programs import SCHEMAS, TABLES, Programs, draw_program
from tests.sql.relay import Relay
from tests.sql.support import SOLD, SqlCase, Statements, for_dialects, rows_of, statements
from tests.tiers import FIRST_SEED, THOROUGH
from txvbcast.interfaces import Tx, is_veto
from txvbcast.sql import Veto, batch, batch_attempts, call_timer, group_database, supervisor
from txvbcast.sql.batch import Batch
from txvbcast.sql.faults import Fault
from txvbcast.sql.mariadb import MariadbSession
from txvbcast.sql.rehearsal import Rehearsal
from txvbcast.wire.messages import Mode

INSERT = "INSERT INTO seats VALUES (%s, %s)"


class Sales(Statements):
    """A payload is a JSON list of a seat, its owner, and the name of what follows the sale."""

    group_commit = True

    def __init__(self, name, url):
        super().__init__(name, url)
        self.runs = 0

    def apply(self, cursor, payload):
        self.runs += 1
        seat, owner, ending = json.loads(payload)
        if ending == "invalid":
            raise Veto("invalid")
        cursor.execute(INSERT, (seat, owner))
        match ending:
            case "":
                return None
            case "veto":
                raise Veto(f"no {seat}")
            case "rowcount":
                return b"%d" % cursor.rowcount
        return repr(cursor.execute(ending).fetchall()).encode()


class Scripts(Statements):
    group_commit = True


def sale(seat, ending="", owner="ann"):
    return json.dumps([str(seat), owner, ending]).encode()


class BatchCase(SqlCase):
    def setUp(self):
        super().setUp()
        self.patch(group_database, "GROUP_S", 10**6)
        self.patch(supervisor.Supervisor, "check", lambda self: None)  # it ends a kept vote
        self.no_pauses = self.patch(batch_attempts, "PAUSE_FACTOR_MAX", 0)
        self.trips, send = [], Batch._send

        def count_trip(batch):
            self.trips.append(len(batch._queue))
            return send(batch)

        self.patch(Batch, "_send", count_trip)

    def flight(self, *payloads):
        name, seq = f"1.1.{next(self._flights)}", next(self._seqs)
        return [Tx("seats", payload, Mode.TWO_PHASE, name, index, seq) for index, payload in enumerate(payloads)]

    async def commit(self, manager, txs):
        """Commit one entry as a node does."""
        groups, results = manager.txvbcast_groups, []
        for end, tx in enumerate(txs, 1):
            groups.following = txs[end:]
            results.append((results and groups.take_committed(tx)) or await manager.commit(tx))
        return results

    async def submit_all(self, manager, *payloads):
        """Return each payload's result, or its refusal."""
        txs = self.flight(*payloads)
        votes = await manager.txvbcast_groups.prepare_all(txs)
        results = iter(await self.commit(manager, [tx for tx, vote in zip(txs, votes, strict=True) if vote is True]))
        return [next(results) if vote is True else vote for vote in votes]


@for_dialects(globals())
class Flights(BatchCase):
    async def test_flight_is_one_call_whose_work_is_kept_except_on_sqlite(self):
        manager = await self.start(database := self.seats(), Sales)
        self.assertEqual(await self.submit_all(manager, *map(sale, range(10))), [b"ok:"] * 10)
        self.assertEqual((len(rows_of(database)), manager.runs), (10, self.pick(sqlite=20, postgresql=10, mariadb=10)))
        self.assertEqual(self.trips, self.pick(sqlite=[], postgresql=[10], mariadb=[10]))

    async def test_veto_after_a_recent_one_repeats_no_payload(self):
        manager = await self.start(database := self.seats(), Sales)
        await self.submit_all(manager, sale("a"), sale("b", "veto"))
        txs, manager.runs = self.flight(sale("c"), sale("d", "veto"), sale("e"), sale("f", "veto")), 0
        votes = await manager.txvbcast_groups.prepare_all(txs)
        self.assertEqual((votes[::2], manager.runs), ([True, True], 4))
        self.assert_refused(votes[1], "no d", retry=False, veto=True)
        await self.commit(manager, txs[::2])
        self.assertEqual(manager.runs, self.pick(sqlite=6, postgresql=4, mariadb=4))
        self.assertEqual([seat for seat, _ in rows_of(database)], ["a", "c", "e"])

    async def test_veto_before_any_statement_needs_no_savepoint(self):
        manager = await self.start(self.seats(), Sales)
        await manager.txvbcast_groups.prepare_all(self.flight(sale("a"), sale("b", "invalid"), sale("c")))
        self.assertEqual(manager.runs, 3)

    async def test_error_of_an_unread_statement_precedes_a_later_veto(self):
        manager = await self.start(self.seats(SOLD), Sales)
        for _ in range(2):  # without and with savepoints
            failed, vetoed = await self.submit_all(manager, sale("a1", "veto"), sale("b", "veto"))
            self.assert_refused(failed, "constraint violated", retry=False)
            self.assert_refused(vetoed, "no b", retry=False, veto=True)
            await self.submit_all(manager, sale("c", "veto"), sale("d", "veto"))

    async def test_keys_stay_reserved_after_a_yes_only(self):
        manager = await self.start(self.seats(), Sales)
        txs = self.flight(sale("a"), sale("b", "veto"), sale("a"), sale("c"))
        votes = await manager.txvbcast_groups.prepare_all(txs)
        self.assert_refused(votes[2], "reserved", retry=True)
        self.assert_refused(await manager.prepare(self.tx(sale("c"))), "reserved", retry=True)
        self.assert_refused(await manager.prepare(self.tx(sale("b", "veto"))), "no b", retry=False, veto=True)
        await self.commit(manager, [txs[0], txs[3]])
        self.assert_refused(await manager.prepare(self.tx(sale("c"))), "constraint violated", retry=False)

    async def test_flight_that_exceeds_its_time_continues_in_further_calls(self):
        self.patch(group_database, "GROUP_S", 0)
        manager = await self.start(self.seats(), Sales)
        self.assertEqual(await manager.txvbcast_groups.prepare_all(self.flight(*map(sale, range(4)))), [True] * 4)
        self.assertEqual((self.trips, manager.runs), ([] if self.dialect == "sqlite" else [1, 1, 1], 4))

    async def test_value_that_the_driver_cannot_convert_fails_only_its_own_payload(self):
        manager = await self.start(self.seats(), Sales)
        first, broken = await self.submit_all(manager, sale("a"), sale("b", owner="\ud800"))
        self.assertEqual((first, broken.type), (b"ok:", UnicodeEncodeError))
        results = await self.commit(manager, self.flight(sale("c"), sale("d", owner="\ud800")))
        self.assertEqual(results, [b"ok:", b"failed:internal error"])
        self.assertEqual(len(self.flushLoggedErrors(UnicodeEncodeError)), 1)

    async def test_each_consecutive_failure_pauses_batches_for_longer(self):
        self.no_pauses.restore()
        manager, pauses_s = await self.start(self.seats(), Sales), []
        batches = manager.txvbcast_groups._voter.batches
        times_s = iter(range(0, 100, 2))
        batches._clock = type("Clock", (), {"seconds": lambda self: next(times_s)})()
        for outcomes in ([], [], [], [], [], [], [b"ok:"], []):
            await batches.attempt(lambda rehearsal, outcomes=outcomes: outcomes)
            pauses_s.append(batches._paused_until_s - next(times_s) + 2)
        self.assertEqual(pauses_s, [2, 6, 14, 30, 62, 62, 0, 2])
        batches._clock, batches._paused_until_s, manager.runs = reactor, float("inf"), 0
        self.assertEqual((await self.submit_all(manager, sale("a"), sale("b")), self.trips), ([b"ok:"] * 2, []))

    async def test_only_original_methods_can_be_skipped(self):
        class Watching(Sales):
            async def prepare(self, tx):
                return await super().prepare(tx)

        manager = await self.start(self.seats(), Watching)
        self.assertEqual([*map(manager.txvbcast_groups.stands_for, (manager.prepare, manager.commit))], [False, True])


@for_dialects(globals())
class SlowPayloads(BatchCase):
    """A limit is lowered only while an endless payload runs, so that a busy machine changes nothing."""

    async def start_voter(self):
        self.patch(supervisor, "TICK_S", 0.05)
        for module in (call_timer, supervisor):
            self.patch(module, "PROMPT_TICKS", 10**6)
        self.database = self.seats()
        manager = await self.start(self.database, Sales)
        manager.context.other_voters = lambda: {2, 3}
        return manager

    async def exceed_limit(self, manager, runs):
        """Make a run of ``apply`` overdue, and no later one."""
        await until(lambda: manager.runs == runs)
        limit, cancel = self.patch(supervisor, "SLOW_TICKS", 3), Rehearsal.cancel
        self.patch(Rehearsal, "cancel", lambda rehearsal: limit.restore() or cancel(rehearsal))

    async def test_slow_payload_is_cancelled_and_refused_by_itself(self):
        manager = await self.start_voter()
        submitting = Deferred.fromCoroutine(self.submit_all(manager, sale("a"), sale("b", ENDLESS), sale("c")))
        await until(lambda: manager.runs == 2)
        self.patch(call_timer, "BATCH_TICKS", 2)
        await self.exceed_limit(manager, 4)
        first, slow, last = await submitting
        self.assert_refused(slow, "the vote was cancelled after 10 s", retry=False)
        self.assertEqual((first, last, running_endless(self.database)), (b"ok:", b"ok:", 0))
        self.assertEqual(([seat for seat, _ in rows_of(self.database)], manager.context.outages), (["a", "c"], []))

    async def test_batch_that_has_waited_for_an_overdue_vote_is_not_repeated(self):
        self.patch(call_timer, "BATCH_TICKS", 2)
        manager = await self.start_voter()
        slow = Deferred.fromCoroutine(manager.prepare(self.tx(sale("a", ENDLESS))))
        queued = Deferred.fromCoroutine(self.submit_all(manager, sale("b", ENDLESS), sale("c")))
        await self.exceed_limit(manager, 1)
        self.assert_refused(await slow, "the vote was cancelled", retry=False)
        for vote in await queued:
            self.assert_refused(vote, "busy with slow votes", retry=True)
        self.assertIs(await manager.prepare(self.tx(sale("c"))), True)


@for_dialects(globals(), "postgresql", "mariadb")
class Replays(BatchCase):
    async def test_stop_during_a_batch_fails_its_commit(self):
        manager = await self.start(self.seats(), Sales)
        committing = Deferred.fromCoroutine(self.commit(manager, self.flight(sale("a"), sale("b"))))
        await manager.stop()
        await self.assert_fails(committing, "stopping", error=Fault)

    async def test_slow_batch_of_commits_is_repeated_without_an_outage(self):
        class SlowAtFirst(Sales):
            def apply(self, cursor, payload):
                super().apply(cursor, payload)
                if self.runs == 1:
                    cursor.execute(ENDLESS)

        manager = await self.start(database := self.seats(), SlowAtFirst)
        committing = Deferred.fromCoroutine(self.commit(manager, self.flight(sale("a"), sale("b"))))
        await until(lambda: manager.runs)
        self.patch(call_timer, "BATCH_TICKS", 1)
        self.assertEqual(await committing, [b"ok:"] * 2)
        self.assertEqual((len(rows_of(database)), manager.context.outages, manager.runs), (2, [], 3))


@for_dialects(globals(), "postgresql", "mariadb")
class RoundTrips(BatchCase):
    async def test_replay_needs_one_trip_for_a_group(self):
        manager = await self.start(self.seats(), Sales)
        self.assertEqual(await self.commit(manager, self.flight(*map(sale, range(10)))), [b"ok:"] * 10)
        self.assertEqual((self.trips, manager.runs), ([10], 10))

    async def test_rowcount_sends_the_waiting_statements(self):
        manager = await self.start(self.seats(), Sales)
        results = await self.submit_all(manager, sale("a"), sale("b"), sale("c", "rowcount"), sale("d"))
        self.assertEqual((results, self.trips), ([b"ok:", b"ok:", b"ok:1", b"ok:"], [3, 1]))

    async def test_trip_has_a_limited_number_of_statements(self):
        self.patch(batch, "STATEMENTS_MAX", 4)
        await self.submit_all(await self.start(self.seats(), Sales), *map(sale, range(10)))
        self.assertEqual(self.trips, [4, 4, 2])

    async def test_error_in_a_long_trip_refuses_only_its_payload_and_is_not_logged(self):
        manager = await self.start(self.seats(SOLD), Sales)
        records, logger = [], logging.getLogger("psycopg")
        logger.addFilter(collect := records.append)
        self.addCleanup(logger.removeFilter, collect)
        refusal, *results = await self.submit_all(manager, sale("a1"), *map(sale, range(150)))
        self.assert_refused(refusal, "constraint violated", retry=False)
        self.assertEqual((results, [each for each in records if each.levelno > logging.DEBUG]), ([b"ok:"] * 150, []))


@for_dialects(globals(), "mariadb")
class Pipelines(BatchCase):
    async def test_batch_respects_the_limit_on_packets(self):
        ((before,),) = (database := self.seats("ALTER TABLE seats MODIFY owner TEXT")).query(
            "SELECT @@max_allowed_packet"
        )
        database.query("SET GLOBAL max_allowed_packet = 16384")
        self.addCleanup(database.query, f"SET GLOBAL max_allowed_packet = {before}")
        manager = await self.start(database, Sales)
        sizes = [2700] * 7 + [8160]
        results = await self.submit_all(manager, *(sale(k, owner="é" * size) for k, size in enumerate(sizes)))
        self.assertEqual((results, self.trips, manager.context.outages), ([b"ok:"] * 8, [3, 3, 1, 1], []))

    async def test_broken_statement_cannot_turn_the_next_value_into_code(self):
        class Broken(Sales):
            def apply(self, cursor, payload):
                cursor.execute(*json.loads(payload))

        manager = await self.start(database := self.seats(SOLD), Broken)
        for opening, closing in (("/*", "*/"), ("AND seat <> `", "`"), ("AND seat <> '", "")):
            first = json.dumps([f"UPDATE seats SET owner = 'x' WHERE 0 {opening}"])
            second = json.dumps(["DELETE FROM seats WHERE owner = %s", [f"{closing}; DELETE FROM seats; END # "]])
            refusal, result = await self.submit_all(manager, first.encode(), second.encode())
            self.assert_refused(refusal, "SQL error", retry=False)
            self.assertEqual((result, rows_of(database)), (b"ok:", [("a1", "old")]))

    async def test_statement_cannot_bring_a_second_one(self):
        manager = await self.start(database := self.seats(), Scripts)
        double = statements("INSERT INTO seats VALUES ('b', 'bob'); COMMIT")
        result, refusal = await self.submit_all(manager, statements("INSERT INTO seats VALUES ('a', 'ann')"), double)
        self.assert_refused(refusal, "SQL error", retry=False)
        self.assertEqual((result, rows_of(database), self.trips), (b"ok:", [("a", "ann")], [2]))

    async def test_statements_in_a_batch_have_their_ordinary_meaning(self):
        manager = await self.start(self.seats("CREATE VIEW masks AS SELECT (SELECT 0x31) + 0 AS mask"), Sales)
        reads = {
            "SELECT seat FROM seats LIMIT 1 ROWS EXAMINED 5": b"ok:[('0',)]",
            "SELECT ROW_COUNT() -- of the sale": b"ok:[(1,)]",
            "SELECT (SELECT 0x41) + 0": b"ok:[(65,)]",
            "SELECT mask FROM masks": b"ok:[(49,)]",
            "SELECT 1 INTO @unused": b"ok:[]",
        }
        results = await self.submit_all(manager, *map(sale, range(9)), *map(sale, "abcde", reads, strict=True))
        self.assertEqual((results[9:], self.trips), ([*reads.values()], [11, 2, 2, 2, 2]))

    async def test_statement_that_is_only_valid_in_a_stored_program_is_refused(self):
        manager = await self.start(self.seats(), Scripts)
        delayed = (statements(f"REPLACE DELAYED INTO seats VALUES ('{seat}', 'ann')") for seat in "ab")
        for vote in await self.submit_all(manager, *delayed):
            self.assert_refused(vote, "DELAYED option not supported", retry=False)

    async def test_error_in_the_middle_leaves_no_row_and_keeps_the_connection(self):
        manager = await self.start(database := self.seats(SOLD), Sales)
        ask = sale("x", "SELECT CONNECTION_ID()"), sale("y", "SELECT CONNECTION_ID()")
        (before,) = await self.submit_all(manager, ask[0])
        txs = self.flight(sale("a"), sale("a1"), sale("b", owner="nobody"), sale("c"))
        votes = await manager.txvbcast_groups.prepare_all(txs)
        self.assertEqual(([each is True for each in votes], self.trips[-1]), ([True, False, False, True], 4))
        self.assertEqual(await self.submit_all(manager, ask[1]), [before])
        self.assertEqual([seat for seat, _ in rows_of(database)], ["a1", "x", "y"])

    async def test_interrupt_ends_all_slow_statements_of_a_trip(self):
        class SlowAtFirst(Sales):
            def apply(self, cursor, payload):
                super().apply(cursor, payload)
                for _ in range(150 if self.runs == 1 else 0):
                    cursor.execute(f"UPDATE seats SET owner = ({ENDLESS})")

        interrupts, interrupt = [], MariadbSession.interrupt
        self.patch(MariadbSession, "interrupt", lambda *sessions: interrupts.append(interrupt(*sessions)))
        manager = await self.start(database := self.seats(), SlowAtFirst)
        committing = Deferred.fromCoroutine(self.commit(manager, self.flight(sale("a"), sale("b"))))
        running = "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'UPDATE seats%'"
        await until(lambda: database.query(running))
        self.patch(call_timer, "BATCH_TICKS", 1)
        self.assertEqual(await committing, [b"ok:"] * 2)
        self.assertEqual((len(rows_of(database)), database.query(running), manager.context.outages), (2, [], []))
        self.assertLess(len(interrupts), 20)

    async def test_long_errors_of_long_statements_do_not_block_both_sides(self):
        signal = "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = @text"
        body = f"IF @txvbcast_restoring IS NULL THEN SET @text = REPEAT('x', 500); {signal}; END IF"
        database = self.seats(f"CREATE TRIGGER refusing BEFORE INSERT ON seats FOR EACH ROW {body}")
        manager = await self.start(database, Scripts)
        short, long = "INSERT INTO seats VALUES ('a', 'ann')", f"DELETE FROM seats WHERE owner = '{'x' * 245_000}'"
        refusal, result = await self.submit_all(manager, statements(*[short] * 199, long), statements(long))
        self.assert_refused(refusal, "xxx", retry=False)
        self.assertEqual((result, self.trips), (b"ok:", [199]))

    async def test_trip_over_tcp_fits_into_a_small_send_buffer(self):
        def open_small(session, open_socket=MariadbSession._open_socket):
            opened = open_socket(session)
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)
            return opened

        self.patch(MariadbSession, "_open_socket", open_small)
        relay = Relay(database := self.seats("ALTER TABLE seats MODIFY owner TEXT"), over_tcp=True)
        self.addCleanup(relay.close)
        manager = await self.start(relay, Sales)
        results = await self.submit_all(manager, *(sale(k, owner="x" * 2000) for k in range(10)))
        self.assertEqual((results, self.trips, len(rows_of(database))), ([b"ok:"] * 10, [4, 4, 2], 10))


@for_dialects(globals(), "postgresql")
class Plans(BatchCase):
    async def test_error_in_a_parameter_is_found_however_often_its_statement_has_run(self):
        """A prepared statement would get a generic plan, which evaluates nothing if no row matches."""

        class Dividing(Sales):
            def apply(self, cursor, payload):
                cursor.execute("UPDATE seats SET owner = 10 / %s WHERE seat = 'none'", [int(payload)])

        manager = await self.start(self.seats(), Dividing)
        *_, result, refusal = await self.submit_all(manager, *(b"%d" % k for k in range(30, -1, -1)))
        self.assertEqual(result, b"ok:")
        self.assert_refused(refusal, "division by zero", retry=False)


def _comparable(vote):
    if isinstance(vote, Failure):
        return vote.type, str(vote.value)
    return vote is True or (vote.reason, vote.retry, is_veto(vote))


@for_dialects(globals())
class RandomPrograms(BatchCase):
    async def test_votes_results_and_rows_equal_those_of_single_statements(self):
        random, schema = Random(FIRST_SEED), SCHEMAS[self.dialect]
        databases = [self.server.create_database(*schema) for _ in range(2)]
        single = await self.start(databases[0], Programs)
        batched = await self.start(databases[1], type("Batched", (Programs,), {"group_commit": True}))
        seen = set()
        for _ in range(600 if THOROUGH else 40):
            error_share, is_voted = random.choice([0, 0, 0.1]), random.random() < 0.7
            txs = self.flight(*(draw_program(random, self.dialect, k, error_share, is_voted) for k in range(6)))
            if is_voted:
                votes = [await Deferred.fromCoroutine(single.prepare(tx)).addErrback(lambda it: [it]) for tx in txs]
                votes = [each[0] if isinstance(each, list) else each for each in votes]
                expected = [*map(_comparable, votes)]
                found = [*map(_comparable, await batched.txvbcast_groups.prepare_all(txs))]
                self.assertEqual(repr(found).replace(databases[1].name, databases[0].name), repr(expected), txs)
                txs = [tx for tx, vote in zip(txs, votes, strict=True) if vote is True]
                seen.update("yes" if each is True else "veto" if each[-1] is True else "error" for each in expected)
            results = [await single.commit(tx) for tx in txs]
            self.assertEqual(await self.commit(batched, txs), results, txs)
        for table in TABLES:
            first, second = (sorted(map(repr, each.query(f"SELECT * FROM {table}"))) for each in databases)
            self.assertEqual(second, first)
            self.assertTrue(first)
        self.assertEqual(seen, {"yes", "veto", "error"})
        self.assertEqual(max(self.trips, default=0) > 5, self.dialect != "sqlite")
        self.flushLoggedErrors(ZeroDivisionError)

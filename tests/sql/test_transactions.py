"""Votes and commits on a healthy database."""

import contextlib
from decimal import Decimal

from twisted.internet.defer import Deferred

from tests.sql.support import SOLD, Seats, SqlCase, Statements, applying, for_dialects, replicating, rows_of, statements
from txvbcast.sql import Veto, read_result

INSERT = "INSERT INTO seats VALUES ('b1', 'ann')"


def throw(error):
    raise error


@for_dialects(globals())
class Transaction(SqlCase):
    async def test_vote_changes_nothing_and_commit_applies(self):
        manager = await self.start(database := self.seats())
        tx = self.tx(b"a1 ann")
        self.assertIs(await manager.prepare(tx), True)
        self.assertEqual(rows_of(database), [])
        self.assertEqual(await manager.commit(tx), b"ok:sold a1")
        self.assertEqual(rows_of(database), [("a1", "ann")])
        self.assertEqual(manager.context.outages, [])

    async def test_veto_is_final_and_reserves_nothing(self):
        manager = await self.start(self.seats(SOLD))
        for _ in range(2):
            self.assert_refused(await manager.prepare(self.tx(b"a1 ann")), "a1 belongs to old", retry=False, veto=True)

    async def test_key_without_a_row_is_reserved_until_abort_or_commit(self):
        manager = await self.start(self.seats())
        first, second, third = self.tx(b"a1 ann"), self.tx(b"a1 bob"), self.tx(b"a1 cy")
        pending = Deferred.fromCoroutine(manager.prepare(first))
        self.assert_refused(await manager.prepare(second), "reserved", retry=True)
        self.assertIs(await pending, True)
        self.assertIs(await manager.prepare(self.tx(b"a2 bob")), True)
        manager.abort(first)
        self.assertIs(await manager.prepare(second), True)
        committing = Deferred.fromCoroutine(manager.commit(second))
        self.assert_refused(await manager.prepare(third), "reserved", retry=True)
        await committing
        self.assert_refused(await manager.prepare(third), "belongs to bob", retry=False, veto=True)

    async def test_commit_without_a_vote_keeps_the_keys_of_a_rival_which_then_fails(self):
        manager = await self.start(database := self.seats())
        unvoted, voted = self.tx(b"a1 ann"), self.tx(b"a1 bob")
        self.assertIs(await manager.prepare(voted), True)
        await manager.commit(unvoted)
        self.assert_refused(await manager.prepare(self.tx(b"a1 cy")), "reserved", retry=True)
        self.assertEqual(await manager.commit(voted), b"failed:a1 belongs to ann")
        self.assert_logged("11.0 failed after its vote: 'a1 belongs to ann'")
        self.assertEqual(rows_of(database), [("a1", "ann")])

    async def test_failed_commit_undoes_its_writes_but_stores_its_position(self):
        def apply(cursor, payload):
            cursor.execute(INSERT)
            raise Veto("no \udc80")

        manager = await self.start(database := self.seats(), applying(apply))
        self.assertEqual(await manager.commit(self.tx(b"", seq=7)), b"failed:no \\udc80")
        self.assertEqual(rows_of(database), [])
        self.assertEqual(database.query("SELECT seq FROM txvbcast_position"), [(7,)])

    async def assert_rejected(self, manager, payload, reason):
        self.assert_refused(await manager.prepare(self.tx(payload)), f"{reason}: ", retry=False)
        self.assertEqual(await manager.commit(self.tx(payload)), f"failed:{reason}".encode())
        self.assertEqual(manager.context.outages, [])

    async def test_violated_constraint_fails_without_the_servers_wording(self):
        manager = await self.start(database := self.seats(SOLD), Statements)
        for values in ("'a1', 'ann'", "'a2', NULL", "'a2', 'nobody'"):
            payload = statements(INSERT, f"INSERT INTO seats VALUES ({values})")
            await self.assert_rejected(manager, payload, "constraint violated")
        self.assertEqual(rows_of(database), [("a1", "old")])

    async def test_data_error_fails(self):
        manager = await self.start(self.seats(SOLD), Statements)
        servers = ["UPDATE seats SET owner = 'far too long a name'", "SELECT (SELECT 1 UNION SELECT 2)"]
        servers += ["SELECT 9223372036854775807 + 1", "UPDATE seats SET owner = 1 / 0"]
        sqlite = ["SELECT json('{')", "SELECT abs(-9223372036854775807 - 1);", "SELECT 1 LIMIT 'x'"]
        for statement in sqlite if self.dialect == "sqlite" else servers:
            await self.assert_rejected(manager, statements(statement), "invalid data")

    async def test_error_that_a_trigger_raises_fails(self):
        trigger = "CREATE TRIGGER closed BEFORE UPDATE ON seats FOR EACH ROW "
        schema = self.pick(
            sqlite=[trigger + "BEGIN SELECT RAISE(ROLLBACK, 'closed'); END"],
            postgresql=[
                "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'closed'; END$$",
                trigger + "EXECUTE FUNCTION f()",
            ],
            mariadb=[trigger + "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'closed'"],
        )
        manager = await self.start(database := self.seats(SOLD, *schema), Statements)
        reason = "constraint violated" if self.dialect == "sqlite" else "invalid data"
        await self.assert_rejected(manager, statements(INSERT, "UPDATE seats SET owner = 'x'"), reason)
        self.assertEqual(rows_of(database), [("a1", "old")])

    async def test_foreign_key_is_checked_even_if_it_is_deferred(self):
        deferred = "" if self.dialect == "mariadb" else "DEFERRABLE INITIALLY DEFERRED"
        database = self.seats(f"CREATE TABLE meals (seat VARCHAR(10) REFERENCES seats (seat) {deferred})")
        manager = await self.start(database, replicating("seats", "meals"))
        meal = "INSERT INTO meals VALUES ('b1')"
        await self.assert_rejected(manager, statements(meal), "constraint violated")
        self.assertEqual(await self.submit(manager, statements(*[INSERT, meal][:: -1 if deferred else 1])), b"ok:")

    async def test_vote_rejects_a_write_to_a_table_that_is_not_listed(self):
        manager = await self.start(self.seats("CREATE TABLE audit (n INT)"), Statements)
        for write in ("INSERT INTO audit VALUES (1)", "insert into audit(n) SELECT 1", "UPDATE audit SET n = 2"):
            for statement in (write, " DELETE FROM audit", "DELETE FROM audit WHERE n = 1"):
                await self.assert_fails(manager.prepare(self.tx(statements(statement))), "'audit'", error=ValueError)
        self.assertEqual(await self.submit(manager, statements("DELETE FROM seats")), b"ok:")

    async def test_swallowed_error_still_decides_the_outcome(self):
        def apply(cursor, payload):
            for statement in (INSERT, SOLD, "DELETE FROM seats"):
                with contextlib.suppress(Exception):
                    cursor.execute(statement)
            if payload:
                raise Veto("taken")
            return b"fine"

        manager = await self.start(database := self.seats(SOLD), applying(apply))
        await self.assert_rejected(manager, b"", "constraint violated")
        self.assertEqual(await manager.commit(self.tx(b"veto")), b"failed:taken")
        self.assertEqual(rows_of(database), [("a1", "old")])

    async def test_exception_is_raised_in_a_vote_and_fails_only_its_transaction_in_a_commit(self):
        def apply(cursor, payload):
            cursor.execute(INSERT)
            return actions[payload](cursor)

        actions = {
            b"no row": lambda cursor: cursor.execute("SELECT 1 FROM seats WHERE seat = 'z9'").fetchone()[0],
            b"wrong result": lambda _: "text",
            b"wrong statement": lambda cursor: cursor.execute("COMMIT"),
            b"overflow": lambda _: throw(OverflowError("too much")),
            b"other connection": lambda _: throw(self.server.error("duplicate")),
            b"exit": lambda _: throw(SystemExit(2)),
        }
        manager = await self.start(database := self.seats(), applying(apply))
        for payload in actions:
            await self.assert_fails(manager.prepare(tx := self.tx(payload)), error=BaseException)
            self.assertEqual(await manager.commit(tx), b"failed:internal error")
            self.assertEqual(database.query("SELECT seq FROM txvbcast_position") + rows_of(database), [(tx.seq,)])
            (logged,) = self.flushLoggedErrors()
            self.assertIn("apply", logged.getTraceback())
        actions[b"fine"] = lambda _: None
        self.assertEqual(await self.submit(manager, b"fine"), b"ok:")
        self.assertEqual(manager.context.outages, [])

    async def test_exception_that_is_specific_to_a_node_is_raised_in_a_commit_and_changes_nothing(self):
        def apply(cursor, payload):
            cursor.execute(INSERT)
            raise error("only here")

        manager = await self.start(database := self.seats(), applying(apply))
        for error in (MemoryError, FileNotFoundError, ModuleNotFoundError):
            await self.assert_fails(manager.commit(self.tx(b"")), "only here", error=error)
        self.assertEqual(database.query("SELECT seq FROM txvbcast_position") + rows_of(database), [(0,)])
        self.assertEqual(manager.context.outages, [])

    async def test_rival_without_keys_passes_its_vote_and_fails_without_a_warning(self):
        manager = await self.start(self.seats(), type("Keyless", (Seats,), {"keys": lambda *_: ()}))
        rivals = self.tx(b"a1 ann"), self.tx(b"a1 bob")
        self.assertEqual([await manager.prepare(tx) for tx in rivals], [True, True])
        self.assertEqual([await manager.commit(tx) for tx in rivals], [b"ok:sold a1", b"failed:a1 belongs to ann"])
        self.assertEqual((self.logged, manager.txvbcast_incidents["failed_commit"]), ([], 0))

    async def test_apply_cannot_end_its_transaction(self):
        manager = await self.start(database := self.seats(), Statements)
        for statement in (
            "COMMIT", " /* x */ commit", "END", "ROLLBACK", "TRUNCATE seats", "CREATE TABLE t (a INT)", "CALL p()",
            "SET autocommit = 1", "/*! COMMIT */ SELECT 1", "/* /* */ SELECT */ COMMIT", "-- SELECT\nCOMMIT",
        ):  # fmt: skip
            await self.assert_fails(manager.prepare(self.tx(statements(INSERT, statement))), "cannot", error=ValueError)
        vote = await manager.prepare(self.tx(statements(f"{INSERT}; COMMIT")))
        self.assert_refused(vote, "SQL error", retry=False)
        self.assertEqual(rows_of(database), [])
        await self.submit(manager, statements("-- a comment\n/* another */ SELECT ';';", "SELECT 1; -- the end"))

    async def test_cursor_behaves_alike_on_all_databases(self):
        seen, cursors = [], []

        def apply(cursor, payload):
            cursors.append(cursor)
            insert = "INSERT INTO seats VALUES (%s, %s)"
            seen.append(cursor.executemany(insert, [("a", "?'%s\\"), ["b", "é😀"], ("c", Decimal("1.50"))]).rowcount)
            seen.append((cursor.execute("UPDATE seats SET owner = owner").rowcount, cursor.description))
            cursor.execute("SELECT owner, '%%' AS sign FROM seats WHERE seat <> %s ORDER BY seat", ("z",))
            seen.append([cursor.rowcount, *(column[0] for column in cursor.description)])
            seen.extend([cursor.fetchone(), cursor.fetchmany(1), list(cursor), cursor.fetchone(), cursor.fetchall()])
            seen.append(cursor.execute("SELECT seat FROM seats WHERE seat LIKE 'z%'").description[0][0])

        manager = await self.start(self.seats(), applying(apply))
        await manager.commit(self.tx(b""))
        fetched = [("?'%s\\", "%"), [("é😀", "%")], [("1.50", "%")], None, []]
        self.assertEqual(seen, [3, (3, None), [3, "owner", "sign"], *fetched, "seat"])
        self.assertRaises(ValueError, cursors[0].execute, "DELETE FROM seats")

    async def test_success_is_told_from_failure_whatever_apply_returns(self):
        manager = await self.start(self.seats(), applying(lambda _, payload: payload))
        for payload in (b"", b"failed:no", b"ok:", b"\0\xff'", bytes(100_000)):
            self.assertEqual(read_result(await self.submit(manager, payload)), payload)

    async def test_restart_replays_the_last_entry_without_repeating_its_transactions(self):
        manager = await self.start(database := self.seats())
        entry = [self.tx(f"a{index} ann".encode(), seq=5, index=index) for index in range(3)]
        for tx in entry[:2]:
            await manager.commit(tx)
        await manager.stop()
        manager = await self.start(database)
        self.assertEqual(manager.applied_seq, 4)
        self.assertEqual([await manager.commit(tx) for tx in entry], [b"", b"ok:sold a1", b"ok:sold a2"])
        self.assertEqual(len(rows_of(database)), 3)

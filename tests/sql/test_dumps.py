"""Dumps, restores and checksums."""

import json

from twisted.internet.defer import CancelledError, Deferred, fail, succeed

from tests.polling import until
from tests.sql.support import SOLD, SqlCase, checksum, for_dialects, replicating, rows_of, statements
from txvbcast.errors import StoreError

#: For each dialect: column types, each with values as SQL.
TYPES = {
    "sqlite": {
        "INTEGER": ["-9223372036854775808", "9223372036854775807", "'text'"],
        "REAL": ["0.1 + 0.2", "9e999", "5e-324"],
        "TEXT": ["''", "'a' || char(0, 9, 10) || 'é😀'", "'NULL'"],
        "BLOB": ["x''", "x'00ff'", "1.0"],
        "NUMERIC": ["1.50", "'2020-01-01 00:00:00+02:00'", "'{\"a\": 1}'"],
    },
    "postgresql": {
        "bigint": ["-9223372036854775808", "9223372036854775807"],
        "real": ["'NaN'", "1.2345678", "'-0'"],
        "double precision": ["0.1::float8 + 0.2::float8", "'-Infinity'", "5e-324"],
        "numeric": ["'NaN'", "1.500", "1e-40"],
        "money": ["-1234.56"],
        "text": ["''", r"E'a\t\n\r\\N é😀'", r"'\.'"],
        "char(3)": ["'a'"],
        "bytea": ["''", r"'\x00ff5c'"],
        "boolean": ["true", "false"],
        "date": ["'0044-03-15 BC'", "'infinity'", "'2020-02-03'"],
        "timestamptz": ["'2020-10-25 02:30:00.000001+02'", "'-infinity'"],
        "timetz": ["'24:00+05:45'"],
        "interval": ["'-1 year 2 days -00:00:03.5'"],
        "json": ['\'{"b":  1, "b": 2}\'', "'null'"],
        "jsonb": ['\'{"a": [1.0, "\\n"]}\''],
        "text[]": ["ARRAY['NULL', NULL, 'a,\"b']", "'{}'", "'[0:0][2:2]={{a}}'"],
        "uuid": ["'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'"],
        "inet": ["'::1/64'"],
        "bit varying": ["B'001'"],
        "int4range": ["'empty'", "'[1,5)'"],
        "point": ["'(0.1,2)'"],
    },
    "mariadb": {
        "BIGINT UNSIGNED": ["18446744073709551615", "0"],
        "INT(5) ZEROFILL": ["42"],
        "FLOAT": ["1.2345678", "16777215", "3.4028234e38"],
        "DOUBLE": ["0.1e0 + 0.2e0", "5e-324", "1.7976931348623157e308"],
        "DECIMAL(65, 30)": ["12345678901234567890123456789012345.123456789012345678901234567891"],
        "TEXT": ["''", r"'a\0\t\n\\ é😀'' '", "'NULL'"],
        "VARCHAR(5) CHARACTER SET latin1": ["'é€'", "_latin1 x'81'"],
        "BLOB": ["''", "x'00ff5c27'"],
        "BINARY(3)": ["x'01'"],
        "BIT(64)": ["b'1'", "18446744073709551615", "0"],
        "DATE": ["'0000-00-00'", "'2020-02-00'", "'9999-12-31'"],
        "DATETIME(6)": ["'2020-10-25 02:30:00.000001'"],
        "TIMESTAMP(6) NULL": ["'2020-10-25 02:30:00.000001'"],
        "TIME(6)": ["'-838:59:58.5'"],
        "YEAR": ["0", "2155"],
        "JSON": ["'{\"b\":  1}'"],
        "ENUM('1', '0', 'é')": ["'0'", "'1'", "'é'"],
        "SET('a', 'b')": ["''", "'a,b'"],
        "UUID": ["'a0eebc99-9c0b-1ef8-bb6d-6bb9bd380a11'"],
        "INET6": ["'::1'"],
        "POINT": ["POINT(0.1, 2)"],
    },
}


def many_seats(dialect: str, count: int) -> str:
    numbers = {
        "sqlite": f"(WITH s(seq) AS (SELECT 1 UNION ALL SELECT seq + 1 FROM s LIMIT {count}) SELECT * FROM s)",
        "postgresql": f"generate_series(1, {count}) AS s(seq)",
        "mariadb": f"seq_1_to_{count}",
    }
    return f"INSERT INTO seats SELECT seq, 'ten digits' FROM {numbers[dialect]}"


class Reader:
    """Delivers a dump in chunks that ignore its frames, and calls ``on_read`` with the offset of each."""

    def __init__(self, dump, size=50_001, on_read=lambda offset: None):
        self.dump, self.size, self.on_read, self.offset = dump, size, on_read, 0

    def read(self):
        start, self.offset = self.offset, self.offset + self.size
        return self.on_read(start) or succeed(self.dump[start : self.offset])

    def rewind(self):
        self.offset = 0


class DumpCase(SqlCase):
    async def copy(self, source, target, kind=None):
        """Restore a dump of one database to another, and return both managers."""
        kind = kind or replicating("seats")
        first, second = await self.start(source, kind), await self.start(target, kind, node_id=2)
        await second.restore(await first.snapshot(), 5)
        return first, second


@for_dialects(globals())
class Dump(DumpCase):
    async def test_view_is_fixed_while_commits_and_checksums_continue(self):
        manager = await self.start(self.seats(many_seats(self.dialect, 50_000)))
        await self.submit(manager, b"a1 ann")
        before, view = await checksum(manager), await manager.open_snapshot()
        await self.submit(manager, b"a2 bob")
        chunks = [await view.read(), await view.read()]
        await self.submit(manager, b"a3 cy")
        self.assertNotEqual(await checksum(manager), before)
        while chunks[-1]:
            chunks.append(await view.read())
        view.close()
        self.assertLess(max(map(len, chunks)), 300_000)
        other = await self.start(target := self.seats(), node_id=2)
        await other.restore_stream(Reader(b"".join(chunks)), 10)
        self.assertEqual(await checksum(other), before)
        self.assertEqual(target.query("SELECT count(*) FROM seats"), [(50_001,)])
        self.assertEqual(manager.context.outages + other.context.outages, [])
        await other.stop()
        self.assertEqual((await self.start(target, node_id=2)).applied_seq, 10)

    async def test_column_types_are_carried_exactly(self):
        types = TYPES[self.dialect]
        schema = f"CREATE TABLE t (id INT, {', '.join(f'c{n} {kind}' for n, kind in enumerate(types))})"
        rows = [", ".join([str(n), *((each + ["NULL"] * 4)[n] for each in types.values())]) for n in range(4)]
        source = self.server.create_database(schema, *(f"INSERT INTO t VALUES ({row})" for row in rows))
        target = self.server.create_database(schema)
        if self.dialect == "postgresql":
            for setting in ("DateStyle = 'SQL, DMY'", "extra_float_digits = -5", "TimeZone = 'Asia/Tokyo'"):
                source.query(f"ALTER DATABASE {source.name} SET {setting}")
        if self.dialect == "mariadb":
            self.server.admin("SET GLOBAL time_zone = '+09:00', sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES,TRADITIONAL'")
            self.addCleanup(self.server.admin, "SET GLOBAL time_zone = DEFAULT, sql_mode = DEFAULT")
        first, second = await self.copy(source, target, replicating("t"))
        if self.dialect == "postgresql":
            source.query(f"ALTER DATABASE {source.name} RESET ALL")
        select = self.pick(sqlite="*", postgresql="t::text", mariadb="*, c2 + 0e0")
        found = [repr(each.query(f"SELECT {select} FROM t ORDER BY id")) for each in (source, target)]
        self.assertEqual(found[0], found[1])
        self.assertEqual(await checksum(first), await checksum(second))

    async def test_generated_columns_are_computed_and_counters_keep_their_values(self):
        counter = self.pick(
            sqlite="INTEGER PRIMARY KEY AUTOINCREMENT",
            postgresql="INT GENERATED ALWAYS AS IDENTITY",
            mariadb="INT AUTO_INCREMENT PRIMARY KEY",
        )
        schema = f"CREATE TABLE t (id {counter}, a INT, b INT GENERATED ALWAYS AS (a * 2) STORED)"
        source = self.server.create_database(schema, *(f"INSERT INTO t (a) VALUES ({a})" for a in (1, 2, 3)))
        source.query("DELETE FROM t WHERE a = 2", *["UPDATE t SET id = 0 WHERE a = 1"] * (self.dialect == "mariadb"))
        await self.copy(source, target := self.server.create_database(schema), replicating("t"))
        self.assertEqual(target.query("SELECT * FROM t ORDER BY a"), source.query("SELECT * FROM t ORDER BY a"))

    async def test_cyclic_foreign_keys_are_restored_and_enforced_afterwards(self):
        schema = [
            "CREATE TABLE a (id INT PRIMARY KEY, boss INT REFERENCES a (id) ON DELETE RESTRICT)",
            "CREATE TABLE b (id INT PRIMARY KEY, a INT NOT NULL REFERENCES a (id) ON DELETE CASCADE)",
            "ALTER TABLE a ADD COLUMN b INT REFERENCES b (id)",
        ]
        rows = [
            "INSERT INTO a (id) VALUES (1), (2)",
            "INSERT INTO b VALUES (7, 1)",
            "UPDATE a SET boss = 3 - id, b = 7",
        ]
        source, target = self.server.create_database(*schema, *rows), self.server.create_database(*schema, *rows)
        kind = replicating("b", "a")
        first, second = await self.start(source, kind), await self.start(target, kind, node_id=2)
        await self.submit(first, statements("INSERT INTO b VALUES (8, 2)"))
        await second.restore(await first.snapshot(), 10)
        self.assertEqual(await checksum(first), await checksum(second))
        result = await second.commit(self.tx(statements("INSERT INTO b VALUES (9, 9)")))
        self.assertEqual(result, b"failed:constraint violated")

    async def test_triggers_fire_in_commits_but_not_in_a_restore(self):
        trigger, note = "CREATE TRIGGER noted AFTER INSERT ON seats FOR EACH ROW", "INSERT INTO notes VALUES (NEW.seat)"
        schema = ["CREATE TABLE notes (seat TEXT)"] + self.pick(
            sqlite=[f"{trigger} BEGIN {note}; END"],
            postgresql=[
                f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {note}; RETURN NEW; END$$",
                f"{trigger} EXECUTE FUNCTION f()",
            ],
            mariadb=[f"{trigger} IF @txvbcast_restoring IS NULL THEN {note}; END IF"],
        )
        target = self.seats(*schema)
        _, second = await self.copy(self.seats(*schema, SOLD), target, replicating("seats", "notes"))
        await self.submit(second, statements("INSERT INTO seats VALUES ('a2', 'ann')"))
        self.assertEqual(target.query("SELECT * FROM notes ORDER BY 1"), [("a1",), ("a2",)])

    async def test_hostile_identifiers_are_quoted(self):
        table, column = "A \"b`;'c'%s\\ é.d--", "select ?%(x)s \"`\\', t"
        mark = "`" if self.dialect == "mariadb" else '"'
        quoted = [mark + name.replace(mark, 2 * mark) + mark for name in (table, column)]
        schema = f"CREATE TABLE {quoted[0]} ({quoted[1]} TEXT, t INT)"
        source = self.server.create_database(schema, f"INSERT INTO {quoted[0]} VALUES ('%s', 1)")
        kind, target = replicating(table), self.server.create_database(schema)
        first, second = await self.copy(source, target, kind)
        self.assertEqual(target.query(f"SELECT * FROM {quoted[0]}"), [("%s", 1)])
        self.assertEqual(await checksum(first), await checksum(second))
        await second.stop()
        self.assertEqual((await self.start(target, kind, node_id=2)).initial_rows, first.initial_rows)

    async def test_current_database_is_not_reloaded(self):
        manager = await self.start(database := self.seats(many_seats(self.dialect, 1000)))
        await self.submit(manager, b"a1 ann")
        reader = Reader(await manager.snapshot(), size=100)
        await manager.stop()
        database.query("ALTER TABLE seats ADD COLUMN price INT", "UPDATE seats SET price = 3")
        manager = await self.start(database)
        await manager.restore_stream(reader, 99)
        self.assertLess(reader.offset, 1000)
        self.assertEqual(database.query("SELECT DISTINCT price FROM seats"), [(3,)])
        self.assertEqual(database.query("SELECT applied_seq, seq FROM txvbcast_position"), [(99, 10)])

    async def test_last_seq_is_that_of_the_last_transaction_even_after_a_later_dump(self):
        manager = await self.start(self.seats(many_seats(self.dialect, 3)))
        await self.submit(manager, b"a1 ann")
        self.assertEqual(manager.txvbcast_last_seq, 10)
        await manager.restore(await manager.snapshot(), 99)
        self.assertEqual((manager.txvbcast_last_seq, manager.applied_seq), (10, 99))

    async def test_tables_that_were_emptied_without_their_position_are_reloaded(self):
        manager = await self.start(database := self.seats(SOLD))
        dump = await manager.snapshot()
        await manager.stop()
        database.query("DELETE FROM seats")
        await (await self.start(database)).restore(dump, 1)
        self.assertEqual(rows_of(database), [("a1", "old")])

    async def test_column_that_the_dump_lacks_gets_its_default(self):
        target = self.seats("ALTER TABLE seats ADD COLUMN price INT NOT NULL DEFAULT 9")
        await self.copy(self.seats(SOLD), target)
        self.assertEqual(rows_of(target), [("a1", "old", 9)])
        self.assert_logged("using the defaults for the columns ['price']")

    async def test_header_gives_the_order_of_the_values(self):
        self.dump_without_row_ids()
        dump = await (await self.start(self.seats(SOLD))).snapshot()
        swapped = dump.replace(b'"tables":{"seats":["owner","seat"]}', b'"tables":{"seats":["seat","owner"]}')
        await (await self.start(target := self.seats(), node_id=2)).restore(swapped, 5)
        self.assertEqual(rows_of(target), [("old", "a1")])

    async def test_added_column_without_a_default_fails_the_restore(self):
        strict = self.server.create_database("CREATE TABLE seats (seat TEXT, owner TEXT, price INT NOT NULL)")
        await self.assert_fails(self.copy(self.seats(SOLD), strict), "price", "give each added column a default")

    async def test_table_that_the_dump_lacks_keeps_its_rows(self):
        first = await self.start(self.seats(SOLD))
        second = await self.start(target := self.seats("CREATE TABLE b AS SELECT 2 AS m"), replicating("seats", "b"))
        await second.restore(await first.snapshot(), 5)
        self.assertEqual(rows_of(target) + target.query("SELECT * FROM b"), [("a1", "old"), (2,)])
        self.assert_logged("keeping the rows of table 'b'")

    async def test_tables_on_both_sides_of_one_that_the_dump_lacks_are_restored(self):
        schema = [f"CREATE TABLE {name} (n INT)" for name in "abc"]
        source, target = self.seats(*schema, *(f"INSERT INTO {name} VALUES (1)" for name in "abc")), self.seats(*schema)
        first, second = await self.start(source, replicating("a", "c")), await self.start(target, replicating(*"abc"))
        await second.restore(await first.snapshot(), 5)
        self.assertEqual([target.query(f"SELECT n FROM {name}") for name in "abc"], [[(1,)], [], [(1,)]])

    async def test_failed_or_cancelled_restore_changes_nothing(self):
        first = await self.start(self.seats(many_seats(self.dialect, 30_000)))
        await first.commit(self.tx(b"a1 ann", seq=8))
        dump = await first.snapshot()
        second = await self.start(target := self.seats(), node_id=2)
        await second.commit(self.tx(b"z1 zoe", seq=2))
        await self.assert_fails(second.restore(dump[:-8], 9), "truncated")
        corrupt = Reader(dump, on_read=lambda offset: offset > 400_000 and fail(StoreError("bad frame")))
        await self.assert_fails(second.restore_stream(corrupt, 9), "bad frame")
        stuck = Reader(dump, on_read=lambda offset: offset > 400_000 and Deferred())
        restoring = Deferred.fromCoroutine(second.restore_stream(stuck, 9))
        await until(lambda: stuck.offset > 400_000 + stuck.size)
        restoring.cancel()
        await self.assert_fails(restoring, error=CancelledError)
        await self.submit(second, b"z2 zoe")
        self.assertEqual(rows_of(target), [("z1", "zoe"), ("z2", "zoe")])

    async def test_foreign_dump_is_rejected(self):
        manager = await self.start(self.seats())
        dump = await manager.snapshot()
        await self.assert_fails(manager.restore(b"the state of another manager", 1), "not written by an SqlManager")
        await self.assert_fails(manager.restore(dump[:15] + b"\3" + dump[16:], 1), "format 3", "upgrade")
        other = dump.replace(self.dialect.encode(), self.dialect.upper().encode())
        await self.assert_fails(manager.restore(other, 1), "the same kind of database")

    async def test_format_without_row_ids_is_stable(self):
        self.dump_without_row_ids()
        manager = await self.start(self.seats(SOLD))
        await manager.commit(self.tx(b"a1 ann", seq=7, index=2))
        dump, columns = await manager.snapshot(), {"seats": ["owner", "seat"]}
        self.assertEqual(dump[:20], b"txvbcast-sql\0\0\0\1\0\0\0\0")
        end = 24 + int.from_bytes(dump[20:24], "big")
        digest = self.pick(sqlite="3e9ada766050c1a7", postgresql="f3140adf3eeeaf87", mariadb="23178801d4449a4f")
        initial = {"digest": digest, "columns": columns}
        position = {"seq": 7, "index": 2, "result": "ZmFpbGVkOmExIGJlbG9uZ3MgdG8gb2xk", "initial": initial}
        text = self.pick(sqlite="VARCHAR(10)", postgresql="character varying(10)", mariadb="varchar(10)")
        schema = {"tables": columns, "types": {"seats": {"owner": text, "seat": text}}}
        self.assertEqual(json.loads(dump[24:end]), {"dialect": self.dialect, "position": position, **schema})
        rows = b"old\ta1\n" if self.dialect == "postgresql" else b"\xdd\0\0\0\1\x92\xa3old\xa2a1"
        self.assertEqual(dump[end:], b"\0\0\0\1" + len(rows).to_bytes(4, "big") + rows + bytes(8))

    async def test_view_can_be_closed_in_the_middle_of_a_dump(self):
        manager = await self.start(self.seats(many_seats(self.dialect, 60_000)))
        for is_reading in (False, True):
            view = await manager.open_snapshot()
            await view.read()
            await view.read()
            if is_reading:
                reading = view.read()
                reading.cancel()
                await self.assert_fails(reading, error=CancelledError)
            view.close()
        view = await manager.open_checksum()
        computing = view.compute()
        computing.cancel()
        await self.assert_fails(computing, error=CancelledError)
        view.close()
        await self.submit(manager, b"a1 ann")
        self.assertGreater(len(await manager.snapshot()), 900_000)

    async def test_checksum_ignores_only_the_order_of_rows_and_columns(self):
        async def of(rows, columns="a TEXT, b TEXT"):
            database = self.server.create_database(f"CREATE TABLE t ({columns})", f"INSERT INTO t (a, b) VALUES {rows}")
            return await checksum(await self.start(database, replicating("t")))

        columns, value = await of("('x', ''), ('y', 'z')")
        self.assertTrue(0 <= value < 2**63)
        self.assertEqual(await of("('y', 'z'), ('x', '')", "b TEXT, a TEXT"), (columns, value))
        for rows in (
            "('x', NULL), ('y', 'z')",
            "('', 'x'), ('y', 'z')",
            "('X', ''), ('y', 'z')",
            "('x', 'z'), ('y', '')",
        ):
            other = await of(rows)
            self.assertEqual((other[0], other[1] == value), (columns, False), rows)
        self.assertNotEqual(await of("('x', ''), ('x', '')"), await of("('y', ''), ('y', '')"))
        self.assertNotEqual((await of("('x', 1)", "a TEXT, b INT"))[0], columns)
        self.assertNotEqual((await of("('x', '')", "a TEXT, b TEXT, c TEXT"))[0], columns)


@for_dialects(globals(), "postgresql")
class Partition(DumpCase):
    async def test_partitioned_table_is_replicated_through_its_root(self):
        schema = [
            "CREATE TABLE t (n INT PRIMARY KEY, seat VARCHAR(10) REFERENCES seats) PARTITION BY RANGE (n)",
            "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10)",
            "CREATE TABLE high PARTITION OF t DEFAULT",
        ]
        source, target = self.seats(SOLD, *schema, "INSERT INTO t VALUES (1, 'a1'), (20, 'a1')"), self.seats(*schema)
        await self.copy(source, target, replicating("t", "seats"))
        self.assertEqual(target.query("SELECT n FROM high"), [(20,)])
        await self.assert_fails(self.start(self.seats(*schema), replicating("low")), "is a partition")

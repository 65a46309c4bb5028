"""Restores of a dump that has a column or a table which the database lacks, or a column of another type."""

from tests.sql.support import SOLD, SqlCase, for_dialects, replicating, rows_of, statements

OLD, NEW, ROW = "CREATE TABLE a (n INT)", "CREATE TABLE b (n INT)", "INSERT INTO a VALUES (1)"
PRICE, DROP_PRICE = "ALTER TABLE seats ADD COLUMN price INT DEFAULT 7", "ALTER TABLE seats DROP COLUMN price"
COLUMN, TABLE = "column 'price' of table 'seats'", "table 'a'"
POSITION = "SELECT * FROM txvbcast_position"


class SchemaCase(SqlCase):
    async def dump(self, database, *tables, after=()):
        """Return a database's dump, after a transaction with the statements ``after``, if there are any."""
        manager = await self.start(database, replicating(*tables))
        if after:
            await self.submit(manager, statements(*after))
        dump = await manager.snapshot()
        await manager.stop()
        return dump

    async def restore(self, dump, database, *tables):
        manager = await self.start(database, replicating(*tables))
        await manager.restore(dump, 50)
        await manager.stop()
        self.assertEqual(database.query("SELECT applied_seq FROM txvbcast_position"), [(50,)])

    async def assert_refuses(self, dump, database, tables, *parts):
        """Assert that a restore fails with a remedy and changes nothing, and return its message."""
        manager = await self.start(database, replicating(*tables))
        queries = [POSITION, *(f"SELECT * FROM {name} ORDER BY 1" for name in tables)]
        before = [database.query(each) for each in queries], manager.applied_seq
        message = await self.assert_fails(manager.restore(dump, 50), *parts, "add what is missing")
        await manager.stop()
        self.assertEqual(([database.query(each) for each in queries], manager.applied_seq), before)
        return message


@for_dialects(globals())
class Refusal(SchemaCase):
    async def test_missing_column_is_refused_until_it_is_added(self):
        dump = await self.dump(self.seats(PRICE, "INSERT INTO seats VALUES ('a1', 'x', 3)"), "seats")
        await self.assert_refuses(dump, target := self.seats(), ["seats"], COLUMN)
        target.query(PRICE)
        await self.restore(dump, target, "seats")
        self.assertEqual(rows_of(target), [("a1", "x", 3)])

    async def test_missing_table_is_refused_until_it_is_created_and_listed(self):
        for order in (("seats", "a"), ("a", "seats")):
            dump = await self.dump(self.seats(SOLD, OLD, ROW), *order)
            await self.assert_refuses(dump, target := self.seats(), ["seats"], TABLE, "'tables'")
            target.query(OLD)
            await self.assert_refuses(dump, target, ["seats"], TABLE, "'tables'")
            await self.restore(dump, target, "seats", "a")
            self.assertEqual(rows_of(target) + target.query("SELECT n FROM a"), [("a1", "old"), (1,)])

    async def test_renamed_table_is_refused_until_it_has_the_dumps_name(self):
        dump = await self.dump(self.seats(SOLD, OLD, ROW), "seats", "a")
        await self.assert_refuses(dump, target := self.seats(NEW), ["seats", "b"], TABLE)
        target.query("ALTER TABLE b RENAME TO a")
        await self.restore(dump, target, "seats", "a")
        self.assertEqual(target.query("SELECT n FROM a"), [(1,)])

    async def test_renamed_column_is_refused(self):
        dump = await self.dump(self.seats(SOLD), "seats")
        target = self.seats("ALTER TABLE seats ADD COLUMN price INT NOT NULL DEFAULT 1")
        target.query("ALTER TABLE seats RENAME COLUMN seat TO place")
        await self.assert_refuses(dump, target, ["seats"], "column 'seat' of table 'seats'")

    async def test_refusal_names_all_that_has_rows_and_nothing_else(self):
        source = self.seats(SOLD, PRICE, "ALTER TABLE seats ADD COLUMN note INT", OLD, ROW, NEW)
        dump = await self.dump(source, "a", "b", "seats")
        message = await self.assert_refuses(dump, self.seats(), ["seats"], TABLE, COLUMN, "column 'note'")
        self.assertNotIn("'b'", message)

    async def test_database_that_is_behind_keeps_its_rows_and_position(self):
        schema, tables = (SOLD, PRICE, OLD, ROW), ("a", "seats")
        await self.dump(target := self.seats(*schema), *tables, after=["UPDATE a SET n = 2"])
        dump = await self.dump(self.seats(*schema), *tables, after=["UPDATE a SET n = 3"])
        target.query(DROP_PRICE)
        await self.assert_refuses(dump, target, tables, COLUMN)

    async def test_database_that_is_behind_and_shares_no_table_is_refused(self):
        dump = await self.dump(self.seats(OLD, ROW), "a", after=["INSERT INTO a VALUES (2)"])
        await self.dump(target := self.seats(OLD, ROW), "a")
        target.query("ALTER TABLE a RENAME TO b")
        await self.assert_refuses(dump, target, ["b"], TABLE)

    async def test_database_that_was_emptied_without_its_position_is_refused(self):
        for order in (("seats", "a"), ("a", "seats")):
            dump = await self.dump(database := self.seats(SOLD, PRICE, OLD, ROW, NEW), *order)
            database.query("DELETE FROM seats")
            await self.assert_refuses(dump, database, ["seats", "b"], TABLE)
            database.query("DELETE FROM a", DROP_PRICE)
            await self.assert_refuses(dump, database, order, COLUMN)

    async def test_table_without_rows_may_be_missing(self):
        dump = await self.dump(self.seats(SOLD, OLD), "a", "seats")
        await self.restore(dump, target := self.seats(NEW), "b", "seats")
        self.assertEqual(rows_of(target), [("a1", "old")])

    async def test_column_of_a_table_without_rows_may_be_missing_or_renamed(self):
        dump = await self.dump(self.seats(PRICE, OLD, ROW), "seats", "a")
        for changes in ((), ("ALTER TABLE seats ADD COLUMN cost INT",)):
            await self.restore(dump, target := self.seats(OLD, *changes), "seats", "a")
            self.assertEqual(target.query("SELECT n FROM a"), [(1,)])


@for_dialects(globals())
class Restart(SchemaCase):
    """The database is at the position of its own dump, which predates a schema change."""

    async def test_dropped_or_renamed_column_is_accepted(self):
        for after in ((), ("UPDATE seats SET price = 7",)):
            for change, rest in ((DROP_PRICE, ()), ("ALTER TABLE seats RENAME COLUMN price TO cost", (7,))):
                dump = await self.dump(database := self.seats(SOLD, PRICE), "seats", after=after)
                database.query(change)
                await self.restore(dump, database, "seats")
                self.assertEqual(rows_of(database), [("a1", "old", *rest)])

    async def test_dropped_table_is_accepted_even_if_the_others_have_no_rows(self):
        for rows, expected in (((), []), ((SOLD,), [("a1", "old")])):
            dump = await self.dump(database := self.seats(OLD, *rows), "a", "seats", after=[ROW])
            database.query("DROP TABLE a")
            await self.restore(dump, database, "seats")
            self.assertEqual(rows_of(database), expected)

    async def test_renamed_table_keeps_its_rows(self):
        for others, rows in (((), ()), (("seats",), ()), (("seats",), (SOLD,))):
            dump = await self.dump(database := self.seats(OLD, ROW, *rows), "a", *others)
            database.query("ALTER TABLE a RENAME TO b", "CREATE TABLE c (n INT)")
            await self.restore(dump, database, "c", "b", *others)
            self.assertEqual(database.query("SELECT n FROM b"), [(1,)])

    async def test_manager_that_moves_to_an_empty_table_starts_with_a_warning(self):
        dump = await self.dump(database := self.seats(OLD, ROW, NEW), "a")
        await self.restore(dump, database, "b")
        self.assertEqual(database.query("SELECT n FROM a"), [(1,)])
        self.assert_logged("not loading table 'a'")


@for_dialects(globals())
class OtherType(SchemaCase):
    def table(self, kind, *values):
        rows = [f"INSERT INTO t VALUES ({number}, {value})" for number, value in enumerate(values)]
        return self.server.create_database(f"CREATE TABLE t (id INT, v {kind})", *rows)

    def lossy(self):
        """Return pairs of types, with a value that the second one accepts and changes."""
        rounded = [(f"{self.time_type}(3)", f"{self.time_type}(0)", "'2020-01-02 03:04:05.1'")]
        rounded += [("DECIMAL(9, 3)", "DECIMAL(9, 1)", "1.255")]
        large = ("BIGINT", "DOUBLE PRECISION", 2**53 + 1)
        return [large, ("VARCHAR(9)", "INT", "'007'"), *([] if self.dialect == "sqlite" else rounded)]

    @property
    def time_type(self):
        return "DATETIME" if self.dialect == "mariadb" else "TIMESTAMP"

    async def assert_changes_are_refused(self, rewrite):
        for old, new, value in self.lossy():
            dump = rewrite(await self.dump(self.table(old, "NULL", value), "t"))
            manager = await self.start(target := self.table(new), replicating("t"))
            message = await self.assert_fails(manager.restore(dump, 50), "column 'v' of table 't'", "nothing was")
            await manager.stop()
            self.assertNotIn("'id'", message)
            self.assertEqual(
                target.query("SELECT * FROM t") + target.query("SELECT applied_seq FROM txvbcast_position"), [(0,)]
            )
            await self.restore(dump, self.table(old), "t")
        return message

    async def test_type_that_changes_a_value_is_refused(self):
        message = await self.assert_changes_are_refused(lambda dump: dump)
        self.assertIn(self.pick(sqlite="VARCHAR(9)", postgresql="numeric(9,3)", mariadb="decimal(9,3)"), message)

    async def test_dump_without_types_is_checked_too(self):
        await self.assert_changes_are_refused(lambda dump: dump.replace(b'"types"', b'"other"'))

    async def test_type_that_keeps_all_values_is_accepted(self):
        for old, new, value in (("VARCHAR(3)", "VARCHAR(9)", "007"), ("SMALLINT", "BIGINT", 7)):
            dump = await self.dump(self.table(old, repr(value), "NULL"), "t")
            await self.restore(dump, target := self.table(new), "t")
            self.assertEqual(target.query("SELECT v FROM t ORDER BY id"), [(value,), (None,)])

    async def test_type_that_only_spells_the_values_differently_is_accepted(self):
        time = self.time_type
        changes = [
            ("DECIMAL(9, 2)", "DECIMAL(12, 4)", "1.50"),
            ("INT", "DECIMAL(12, 2)", "100"),
            ("INT", "DOUBLE PRECISION", "100"),
            ("INT", "TEXT", "100"),
            ("DOUBLE PRECISION", "DECIMAL(40, 20)", "1.5e-16"),
            (f"{time}(0)", f"{time}(6)", "'2020-01-02 03:04:00'"),
            ("DATE", f"{time}(3)", "'2020-01-20'"),
            ("CHAR(3)", "CHAR(5)", "'a'"),
            ("VARCHAR(9)", "TEXT", "'1.50\n '"),
            *self.pick(
                sqlite=[],
                postgresql=[
                    ("timestamp", "timestamptz", "'2020-01-02 03:04:05.5'"),
                    ("int[]", "numeric(5, 2)[]", "'{10,2}'"),
                    ("json", "jsonb", """'{"b":1,"a":2}'"""),
                ],
                mariadb=[("TEXT", "BLOB", "'é'")],
            ),
        ]
        *kinds, values = zip(*changes, strict=True)
        old, new = (f"CREATE TABLE t ({', '.join(f'c{n} {kind}' for n, kind in enumerate(each))})" for each in kinds)
        rows = f"INSERT INTO t VALUES ({', '.join(values)})", "INSERT INTO t (c0) VALUES (0)"
        dump = await self.dump(self.server.create_database(old, *rows), "t")
        for each in (dump, dump.replace(b'"types"', b'"other"')):
            await self.restore(each, target := self.server.create_database(new), "t")
            self.assertEqual(target.query("SELECT c0, c1 FROM t ORDER BY c0"), [(0, None), (1.5, 100)])

    async def test_restart_after_a_change_of_type_is_accepted(self):
        dump = await self.dump(database := self.table("VARCHAR(9)", "'007'"), "t")
        database.query("DROP TABLE t", "CREATE TABLE t (id INT, v INT)", "INSERT INTO t VALUES (0, 7)")
        await self.restore(dump, database, "t")
        self.assertEqual(database.query("SELECT v FROM t"), [(7,)])

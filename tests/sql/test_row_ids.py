"""Dumps keep SQLite's undeclared ``rowid``."""

from tests.sql.support import SOLD, SqlCase, checksum, for_dialects, replicating

ROWS = "INSERT INTO t (v) VALUES (1), (2), (3)", "DELETE FROM t WHERE v < 3"


@for_dialects(globals(), "sqlite")
class RowId(SqlCase):
    async def copy(self, source, target=None, *rows):
        """Copy a table whose only row is the third, between these definitions. Return the dump's version."""
        self.target = self.server.create_database(f"CREATE TABLE t {target or source}", *rows)
        first = await self.start(self.server.create_database(f"CREATE TABLE t {source}", *ROWS), replicating("t"))
        second = await self.start(self.target, replicating("t"), node_id=2)
        self.before = await checksum(second)
        await second.restore(dump := await first.snapshot(), 5)
        self.checksums = await checksum(first), await checksum(second)
        return dump[15]

    def assert_row(self, columns, *values):
        self.assertEqual(self.target.query(f"SELECT {columns} FROM t"), [values])

    async def test_undeclared_row_id_is_kept(self):
        for columns in "(v)", "(v INT PRIMARY KEY)", "(v, id INTEGER PRIMARY KEY DESC)", "(v, w, PRIMARY KEY (v, w))":
            self.assertEqual(await self.copy(columns), 2)
            self.assert_row("rowid, v", 3, 3)
        self.assertEqual(self.logged, [])

    async def test_format_is_stable(self):
        dump = await (await self.start(self.seats(SOLD))).snapshot()
        self.assertEqual(dump[:16], b"txvbcast-sql\0\0\0\2")
        self.assertIn(b'"tables":{"seats":["owner","rowid","seat"]}', dump)
        self.assertIn(b'"row_ids":{"seats":"rowid"}', dump)
        self.assertEndsWith(dump, b"\xdd\0\0\0\1\x93\xa3old\x01\xa2a1" + bytes(8))

    async def test_dump_of_an_earlier_release_loads_with_an_equal_checksum(self):
        self.dump_without_row_ids()
        self.assertEqual(await self.copy("(v)"), 1)
        self.assert_row("rowid, v", 1, 3)
        self.assertEqual(*self.checksums)

    async def test_table_without_a_hidden_row_id_keeps_the_earlier_format(self):
        for columns in "(v, id INTEGER PRIMARY KEY)", "(v PRIMARY KEY) WITHOUT ROWID", "(v, rowid, oid, _rowid_)":
            self.assertEqual(await self.copy(columns), 1)
            self.assert_row("v", 3)

    async def test_columns_with_names_of_the_row_id_keep_their_values(self):
        await self.copy("(v, RowId DEFAULT 'r', _rowid_ AS (v * 2))")
        self.assert_row("oid, rowid, _rowid_", 3, "r", 6)

    async def test_target_with_another_definition_takes_the_row_id_if_it_has_one(self):
        for target, columns, values in [
            ("(v, rowid DEFAULT 'r')", "oid, rowid", (3, "r")),
            ("(v, rowid, oid, _rowid_)", "v, rowid, oid, _rowid_", (3, None, None, None)),
            ("(v PRIMARY KEY) WITHOUT ROWID", "v", (3,)),
            ("(v INTEGER PRIMARY KEY)", "v", (3,)),
            ("(v TEXT)", "rowid, v", (3, "3")),
        ]:
            await self.copy("(v)", target)
            self.assert_row(columns, *values)

    async def test_column_named_rowid_is_not_loaded_into_the_row_id(self):
        await self.assert_fails(self.copy("(v, rowid)", "(v)"), "column 'rowid' of table 't', which this node lacks")

    async def test_equal_initial_rows_get_the_row_ids_of_the_dump(self):
        await self.copy("(v)", None, "INSERT INTO t VALUES (3)")
        self.assert_row("rowid", 3)
        self.assertEqual(self.before, self.checksums[0])

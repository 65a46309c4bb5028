"""MariaDB's invalid ENUM value, which INSERT IGNORE stores even in strict mode."""

from tests.sql.support import SqlCase, checksum, for_dialects, replicating, statements

TABLE = replicating("t")


@for_dialects(globals(), "mariadb")
class InvalidEnum(SqlCase):
    async def test_initial_and_committed_values_are_restored_exactly(self):
        enums = "a ENUM('0', 'x'','''',''y') NOT NULL, b ENUM('x') CHARACTER SET binary, c ENUM('x', '') DEFAULT ''"
        schema = (
            f"CREATE TABLE t (n INT PRIMARY KEY, {enums})",
            "CREATE TRIGGER g AFTER INSERT ON t FOR EACH ROW IF @txvbcast_restoring IS NULL THEN DO 1; END IF",
        )
        insert = "INSERT IGNORE INTO t (n, a, b) VALUES"
        source, target = self.seats(*schema, f"{insert} (1, 'bad', NULL)"), self.seats(*schema)
        first, second = await self.start(source, TABLE), await self.start(target, TABLE, node_id=2)
        await self.submit(first, statements(f"{insert} (2, '0', 'x'), (3, 'bad', 'bad')"))
        await second.restore(await first.snapshot(), 10)
        indices = target.query("SELECT a + 0, b + 0, c + 0 FROM t ORDER BY n")
        self.assertEqual(indices, [(0, None, 2), (1, 1, 2), (0, 0, 2)])
        self.assertEqual(await checksum(first), await checksum(second))

    async def test_block_with_more_values_than_the_protocol_counts_is_restored(self):
        schema = "CREATE TABLE t (a ENUM('x'), b ENUM('x'))"
        first = await self.start(self.seats(schema, "INSERT IGNORE INTO t SELECT '', '' FROM seq_1_to_33000"), TABLE)
        await (await self.start(target := self.seats(schema), TABLE)).restore(await first.snapshot(), 10)
        self.assertEqual(target.query("SELECT count(*) FROM t WHERE a + b = 0"), [(33000,)])

    async def test_other_mismatches_beside_an_invalid_value_still_fail(self):
        rows = "INSERT IGNORE INTO t VALUES ('bad', 'long'), ('bad', NULL), ('y', 'long')"
        first = await self.start(self.seats("CREATE TABLE t (a ENUM('x', 'y'), b TEXT)", rows), TABLE)
        dump = await first.snapshot()
        for columns, problem in (
            ("a ENUM('x'), b TEXT", "column 'a'"),
            ("a ENUM('x', 'y'), b CHAR(2)", "column 'b'"),
            ("a ENUM('x', 'y'), b INT", "'long'"),
            ("a ENUM('x', 'y'), b TEXT NOT NULL", "'b' cannot be null"),
            ("a ENUM('x', 'y'), b CHAR(9) UNIQUE", "Duplicate"),
            ("a ENUM('x', 'y'), b TEXT, c INT NOT NULL", "'c' doesn't have a default"),
        ):
            second = await self.start(target := self.seats(f"CREATE TABLE t ({columns})"), TABLE)
            await self.assert_fails(second.restore(dump, 10), "the dump cannot be loaded", problem)
            self.assertEqual(target.query("SELECT * FROM t"), [])

"""Dumps of text that a server accepts, although it is not valid Unicode."""

from tests.sql.servers import Database
from tests.sql.support import SqlCase, checksum, for_dialects, replicating, statements

TABLE = replicating("t")


class TextCase(SqlCase):
    async def copy(self, source, target, insert):
        first, second = await self.start(source, TABLE), await self.start(target, TABLE, node_id=2)
        self.assertEqual(await self.submit(first, statements(insert)), b"ok:")
        await second.restore(await first.snapshot(), 10)
        self.assertEqual(await checksum(first), await checksum(second))


@for_dialects(globals(), "mariadb")
class Surrogate(TextCase):
    async def test_surrogates_are_restored_exactly_in_each_character_set_that_accepts_them(self):
        for charset, values in {
            "utf8mb4": ["61EDA0BD", "C3A9", "EDA0BDEDB880"],
            "utf8mb3": ["61EDA0BD"],
            "ucs2": ["0061D83D", "00E9", "D83DDE00"],
            "utf32": ["0001F6000000D83D"],
        }.items():
            schema = f"CREATE TABLE t (a TEXT, b VARCHAR(9), c CHAR(9), d TEXT) CHARACTER SET {charset}"
            rows = ", ".join(f"(x'{each}', x'{each}', x'{each}', NULL)" for each in values)
            await self.copy(self.seats(schema), target := self.seats(schema), f"INSERT INTO t VALUES {rows}")
            found = target.query("SELECT HEX(a), HEX(b), HEX(c), d FROM t ORDER BY 1")
            self.assertEqual(found, [(each, each, each, None) for each in values])

    async def test_text_that_exceeds_a_packet_in_utf8_is_not_dumped_as_null(self):
        self.server.admin("SET GLOBAL max_allowed_packet = 1048576")
        self.addCleanup(self.server.admin, "SET GLOBAL max_allowed_packet = DEFAULT")
        manager = await self.start(self.seats("CREATE TABLE t (a LONGTEXT CHARACTER SET latin1)"), TABLE)
        await self.submit(manager, statements("INSERT INTO t VALUES (REPEAT(_latin1 x'80', 500000))"))
        self.assertEqual((await manager.snapshot()).count("€".encode()), 500_000)


@for_dialects(globals(), "postgresql")
class SqlAscii(TextCase):
    async def test_half_a_character_is_restored_exactly(self):
        source, target = (Database(self.server, name) for name in ("ascii_source", "ascii_target"))
        for each in (source, target):
            owner = self.seats().query("SELECT current_user")[0][0]
            self.server.admin(f"CREATE DATABASE {each.name} OWNER {owner} ENCODING SQL_ASCII TEMPLATE template0")
            each.query("CREATE TABLE t (a TEXT)")
        await self.copy(source, target, r"INSERT INTO t VALUES ('é\' || left('é', 1) || 'a')")
        self.assertEqual(target.query("SELECT convert_to(a, 'SQL_ASCII') FROM t"), [(b"\xc3\xa9\\\xc3a",)])

"""A restore saves the rows that it deletes, unless the dump has them."""

import stat
from contextlib import closing
from pathlib import Path

import apsw
from twisted.internet.defer import Deferred

from tests.polling import until
from tests.sql.support import SOLD, SqlCase, for_dialects, replicating, rows_of, statements
from tests.sql.test_dumps import Reader, many_seats
from txvbcast.sql import replaced_rows, restore_attempts, supervisor
from txvbcast.sql.database import Database
from txvbcast.sql.faults import Fault, Kind
from txvbcast.store.replaced_rows import DIRECTORY_NAME, ReplacedRowsFolder, list_replaced_rows
from txvbcast.store.space import Space

BY_HAND = "INSERT INTO seats VALUES ('z9', 'eve')"


def contents(path):
    """Return the rows of each table in a file."""
    with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as file:
        names = [name for (name,) in file.execute("SELECT name FROM sqlite_schema")]
        return {name: sorted(file.execute(f'SELECT * FROM "{name}"'), key=repr) for name in names}


class ReplacedCase(SqlCase):
    async def prepare(self, source, target=None, tables=("seats",)):
        """Start a manager whose database has loaded a first dump of ``source``."""
        kind, self.data_dir = replicating(*tables), Path(self.mktemp())
        self.data_dir.mkdir()
        self.source, self.database = await self.start(source, kind), target or self.seats()
        self.manager, self.is_dispensable = await self.start(self.database, kind, node_id=2), True
        self.manager.context.replaced_rows = ReplacedRowsFolder(self.data_dir, "seats")
        self.manager.context.is_dispensable = lambda: self.is_dispensable
        await self.reload()

    async def dump(self, *sql):
        await self.submit(self.source, statements(*sql))
        return await self.source.snapshot()

    async def reload(self, *sql):
        await self.manager.restore(await self.dump(*sql), 99)

    async def saved(self):
        """Return the contents of the files, once no draft is left."""
        await until(lambda: not list(self.data_dir.glob("*/*.part")))
        return [contents(each["path"]) for each in list_replaced_rows(self.data_dir)]

    def set_free(self, free):
        self.patch(Space, "at", lambda path: Space(free, 1 << 30))


@for_dialects(globals())
class Saving(ReplacedCase):
    async def test_added_and_changed_rows_are_saved_in_a_private_file_that_the_log_names(self):
        await self.prepare(self.seats(SOLD, "INSERT INTO seats VALUES ('a2', 'bob')"))
        self.database.query(BY_HAND, "UPDATE seats SET owner = 'amy' WHERE seat = 'a1'")
        await self.reload("INSERT INTO seats VALUES ('a3', 'cy')")
        self.assertEqual(rows_of(self.database), [("a1", "old"), ("a2", "bob"), ("a3", "cy")])
        self.assertEqual(await self.saved(), [{"seats": [("amy", "a1"), ("eve", "z9")]}])
        (path,) = (self.data_dir / DIRECTORY_NAME).iterdir()
        self.assertEqual([stat.S_IMODE(each.stat().st_mode) for each in (path, path.parent)], [0o600, 0o700])
        self.assert_logged(f"lacks (2) in {path}")

    async def test_empty_database_reads_the_dump_once_and_writes_nothing(self):
        await self.prepare(self.seats())
        offsets = []
        await self.manager.restore_stream(Reader(await self.dump(SOLD), on_read=offsets.append), 99)
        self.assertEqual((offsets, list(self.data_dir.iterdir())), ([0], []))

    async def test_database_that_loses_nothing_gets_no_file_even_on_a_full_disk(self):
        await self.prepare(self.seats(SOLD))
        self.set_free(0)
        await self.reload("INSERT INTO seats VALUES ('a3', 'cy')")
        self.assertEqual((await self.saved(), self.manager.context.outages), ([], []))

    async def test_surplus_duplicates_and_rows_of_another_table_are_saved_across_batches(self):
        self.patch(replaced_rows, "BATCH_ROWS", 1)
        schema = "CREATE TABLE a (v TEXT)", "CREATE TABLE b (v TEXT)"
        source = self.seats(
            *schema, many_seats(self.dialect, 20_000), "INSERT INTO a VALUES ('x'), ('x')", "INSERT INTO b VALUES ('y')"
        )
        await self.prepare(source, self.seats(*schema), ("a", "seats", "b"))
        self.database.query("INSERT INTO a VALUES ('x'), ('y'), ('y')", BY_HAND)
        await self.reload()
        self.assertEqual(await self.saved(), [{"a": [("x",), ("y",), ("y",)], "seats": [("eve", "z9")]}])

    async def test_values_are_saved_without_the_escapes_of_a_dump(self):
        schema = f"CREATE TABLE t (a TEXT, b TEXT, c {self.pick(sqlite='', postgresql='bytea', mariadb='BLOB')})"
        await self.prepare(self.seats(schema), self.seats(schema), ("t",))
        text, mark = "\\N é\t\n\\x41", "?" if self.dialect == "sqlite" else "%s"
        self.connect(self.database).cursor().execute(f"INSERT INTO t VALUES ({mark}, NULL, {mark})", (text, b"\0\xff"))
        await self.reload()
        binary = r"\x00ff" if self.dialect == "postgresql" else b"\0\xff"
        self.assertEqual(await self.saved(), [{"t": [(text, None, binary)]}])

    async def test_rows_are_saved_if_a_column_that_the_dump_lacks_may_lose_its_value(self):
        for default, lost in ("", [("bob", "x", "a2")]), ("DEFAULT 'x'", [("bob", "x", "a2"), ("old", None, "a1")]):
            target = self.seats(f"ALTER TABLE seats ADD COLUMN price VARCHAR(5) {default}")
            await self.prepare(self.seats(SOLD, "INSERT INTO seats VALUES ('a2', 'bob')"), target)
            target.query("UPDATE seats SET price = CASE seat WHEN 'a2' THEN 'x' END")
            await self.reload()
            self.assertEqual(await self.saved(), [{"seats": lost}])

    async def test_refused_restore_leaves_no_file(self):
        await self.prepare(self.seats(SOLD))
        self.database.query(BY_HAND, "ALTER TABLE seats RENAME COLUMN owner TO holder")
        await self.assert_fails(self.reload(), "nothing was restored")
        self.assertEqual((await self.saved(), len(rows_of(self.database))), ([], 2))

    async def test_rows_are_saved_before_the_commit_and_its_repetition_adds_no_file(self):
        await self.prepare(self.seats(SOLD))
        self.database.query(BY_HAND)
        dump, store, found = await self.dump(), Database.store, []

        def fail_twice(*arguments):
            found.append([contents(each["path"]) for each in list_replaced_rows(self.data_dir)])
            if len(found) < 3:
                raise Fault(Kind.LOCK, "interrupted")
            store(*arguments)

        self.patch(Database, "store", fail_twice)
        await self.manager.restore(dump, 99)
        self.assertEqual(found, [[{"seats": [("eve", "z9")]}]] * 3)

    async def wait_for_space(self):
        """Begin a restore that cannot save a row, and return it once it has reported that."""
        self.patch(supervisor, "TICK_S", 0.01)
        self.patch(restore_attempts, "PAUSE_FACTOR", 1)
        await self.prepare(self.seats(SOLD))
        self.database.query(BY_HAND)
        self.set_free(0)
        restoring = Deferred.fromCoroutine(self.reload())
        await until(lambda: "short of space" in self.manager.context.outage)
        self.assertEqual(len(rows_of(self.database)), 2)
        return (restoring,)

    async def test_full_disk_is_an_outage_until_the_rows_can_be_saved(self):
        self.patch(restore_attempts, "NEEDED_TICKS", 1)
        (restoring,) = await self.wait_for_space()
        self.set_free(1 << 30)
        await restoring
        self.assertEqual((await self.saved(), self.manager.context.outage), ([{"seats": [("eve", "z9")]}], ""))

    async def test_needed_member_with_a_full_disk_loads_the_dump_and_reports_the_loss(self):
        (restoring,) = await self.wait_for_space()
        self.is_dispensable = False
        await restoring
        self.assertEqual((await self.saved(), rows_of(self.database)), ([], [("a1", "old")]))
        self.assertEqual(self.manager.txvbcast_incidents["rows_not_saved"], 1)
        self.assert_logged("without saving the rows that it lacks")

    async def test_failure_in_the_middle_of_a_table_keeps_its_rows(self):
        self.patch(replaced_rows, "BATCH_BYTES", 1)
        await self.prepare(self.seats())
        self.database.query(many_seats(self.dialect, 40_000))
        (self.data_dir / DIRECTORY_NAME).touch()
        restoring = Deferred.fromCoroutine(self.reload())
        await until(lambda: "cannot be saved" in self.manager.context.outage)
        restoring.addErrback(lambda _: None).cancel()
        self.assertEqual(self.database.query("SELECT count(*) FROM seats"), [(40_000,)])


@for_dialects(globals(), "postgresql", "mariadb")
class OtherWriter(ReplacedCase):
    async def test_row_that_is_committed_during_the_restore_is_saved(self):
        await self.prepare(self.seats(SOLD))
        pending = [BY_HAND]

        def write(offset):
            if offset > len(dump) - 10 and pending:
                self.database.query(pending.pop())

        dump = await self.dump()
        await self.manager.restore_stream(Reader(dump, size=1, on_read=write), 99)
        self.assertEqual(await self.saved(), [{"seats": [("eve", "z9")]}])


@for_dialects(globals(), "postgresql")
class Names(ReplacedCase):
    async def test_names_that_sqlite_rejects_get_a_prefix(self):
        schema = 'CREATE TABLE sqlite_t (a INT, "A" INT)', "CREATE TABLE t (n INT)", 'CREATE TABLE "T" (n INT)'
        await self.prepare(self.seats(*schema), self.seats(*schema), ("sqlite_t", "t", "T"))
        self.database.query(
            "INSERT INTO sqlite_t VALUES (1, 2)", "INSERT INTO t VALUES (3)", 'INSERT INTO "T" VALUES (4)'
        )
        await self.reload()
        self.assertEqual(await self.saved(), [{"_sqlite_t": [("2", "1")], "t": [("3",)], "_T": [("4",)]}])


@for_dialects(globals(), "sqlite")
class InvalidText(ReplacedCase):
    async def test_invalid_text_is_saved_as_bytes_and_does_not_stop_the_restore(self):
        await self.prepare(self.seats(SOLD, "INSERT INTO seats VALUES ('a2', x'00ff'), ('a3', 'é')"))
        self.database.query("UPDATE seats SET owner = CAST(x'ff' AS TEXT) WHERE seat = 'a1'", BY_HAND)
        await self.reload()
        self.assertEqual(await self.saved(), [{"seats": [("eve", "z9"), (b"\xff", "a1")]}])

"""The checks at a manager's start: its tables, its database's owner, and the rows that were there first."""

import re

from tests.polling import until
from tests.sql.support import SOLD, SqlCase, for_dialects, replicating, rows_of, statements


@for_dialects(globals(), "mariadb")
class InitialValue(SqlCase):
    async def test_rows_that_no_restore_could_insert_are_rejected(self):
        for column, value, problem in (
            ("ENUM('a', '')", "'b'", "invalid value in the ENUM"),
            ("LONGBLOB", "REPEAT('x', @@max_allowed_packet DIV 2)", "too large to restore"),
        ):
            database = self.seats(f"CREATE TABLE t (c {column})", f"INSERT IGNORE INTO t VALUES ({value})")
            await self.assert_fails(self.start(database, replicating("t")), problem)


@for_dialects(globals())
class Table(SqlCase):
    async def assert_rejected(self, schema, *parts, tables=("t",)):
        database = self.seats(*schema)
        await self.assert_fails(self.start(database, replicating(*tables)), *parts)
        self.assertRaises(self.server.error, database.query, "SELECT 1 FROM txvbcast_position")

    async def test_dump_layout_changes_exactly_if_the_columns_do(self):
        database, layouts = self.seats(), []
        for change in ("SELECT 1", "SELECT 1", "ALTER TABLE seats ADD COLUMN price INT"):
            database.query(change)
            manager = await self.start(database)
            layouts.append(manager.dump_layout)
            await manager.stop()
        self.assertEqual(layouts[0], layouts[1])
        self.assertNotEqual(layouts[1], layouts[2])

    async def test_missing_table_and_view_are_rejected(self):
        await self.assert_rejected([], "'t' does not exist")
        await self.assert_rejected([], "'SEATS' does not exist", tables=["SEATS"])
        await self.assert_rejected(["CREATE VIEW t AS SELECT * FROM seats"], "table 't' is", "list")

    async def test_foreign_key_from_or_to_an_unlisted_table_is_rejected(self):
        schema = ["CREATE TABLE t (seat VARCHAR(10) REFERENCES seats (seat))"]
        await self.assert_rejected(schema, "'t' has a foreign key to 'seats'", "add 'seats' to")
        await self.assert_rejected(schema, "'t' has a foreign key to 'seats'", "add 't' to", tables=["seats"])

    async def test_tables_that_cannot_be_dumped_or_restored_are_rejected(self):
        plain = "CREATE TABLE t (n INT)"
        for *schema, problem in self.pick(
            sqlite=[("CREATE VIRTUAL TABLE t USING fts5(a)", "is of type virtual")],
            postgresql=[
                ("CREATE UNLOGGED TABLE t (n INT)", "unlogged"),
                ("CREATE MATERIALIZED VIEW t AS SELECT 1", "not an ordinary table"),
                (plain, "CREATE TABLE u () INHERITS (t)", "inheritance"),
                (plain, "ALTER TABLE t ADD CHECK (n > 0) NOT VALID", "NOT VALID"),
                (plain, "CREATE RULE r AS ON DELETE TO t DO INSTEAD NOTHING", "has a rule"),
                (
                    plain,
                    "CREATE TRIGGER g BEFORE UPDATE ON t EXECUTE FUNCTION suppress_redundant_updates_trigger()",
                    "ALTER TABLE t ENABLE ALWAYS TRIGGER g",
                    "ALWAYS",
                ),
            ],
            mariadb=[
                (f"{plain} ENGINE=MyISAM", "engine MyISAM"),
                (f"{plain} WITH SYSTEM VERSIONING", "SYSTEM VERSIONED"),
                ("CREATE SEQUENCE t", "SEQUENCE"),
                (plain, "CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW SET NEW.n = 1", "@txvbcast_restoring"),
            ],
        ):
            await self.assert_rejected(schema, problem)


@for_dialects(globals())
class Owner(SqlCase):
    async def test_another_node_is_told_how_to_take_over_and_the_former_notices(self):
        first = await self.start(database := self.seats())
        await self.submit(first, b"a1 ann")
        message = await self.assert_fails(self.start(database, node_id=2), "belongs to node 1, not to node 2")
        await self.submit(first, b"a2 ann")
        self.assertEqual(first.context.outages, [])
        database.query(message[message.index("UPDATE") :])
        self.assertEqual((await self.start(database, node_id=2)).applied_seq, 10)
        self.assert_refused(await first.prepare(self.tx(b"a3 ann")), "belongs to node 2", retry=True)

    async def test_survivor_of_a_forced_quorum_is_told_how_to_keep_its_rows(self):
        first = await self.start(database := self.seats())
        await self.submit(first, b"a1 ann")
        await first.stop()
        message = await self.assert_fails(self.start(database, cluster_id="c1/2"), "force-quorum")
        database.query(re.search("UPDATE [^;]*", message)[0])
        self.assertEqual((await self.start(database, cluster_id="c1/2")).applied_seq, 9)

    async def test_only_the_same_node_of_the_same_cluster_is_taken_for_a_survivor(self):
        await (await self.start(database := self.seats(), node_id=2, cluster_id="c1")).stop()
        for node_id, cluster_id in ((2, "c0/2"), (2, "c2/2"), (1, "c1/2"), (3, "c1/2")):
            start = self.start(database, node_id=node_id, cluster_id=cluster_id)
            self.assertNotIn("force-quorum", await self.assert_fails(start, "belongs to node 2 of cluster c1"))

    async def test_position_in_a_later_format_is_rejected(self):
        await (await self.start(database := self.seats())).stop()
        database.query("UPDATE txvbcast_position SET format = 2")
        await self.assert_fails(self.start(database), "format 2", "upgrade")

    async def test_two_managers_share_a_database(self):
        class Renamed(replicating("t")):
            def __init__(self, name, url):
                super().__init__("o'ther\\", url)

        first = await self.start(database := self.seats("CREATE TABLE t (n INT)"))
        second = await self.start(database, Renamed)
        await self.submit(second, statements("INSERT INTO t VALUES (1)"))
        await self.submit(first, b"a1 ann")
        self.assertEqual(database.query("SELECT seq FROM txvbcast_position ORDER BY seq"), [(10,), (11,)])


@for_dialects(globals())
class InitialRow(SqlCase):
    async def found(self):
        """Return a founder, its first dump, and a dump after one commit."""
        founder = await self.start(self.seats(SOLD))
        first = await founder.snapshot()
        await self.submit(founder, b"a2 ann")
        return founder, first, await founder.snapshot()

    async def test_digest_tells_founders_with_different_rows_apart(self):
        databases = [self.seats(SOLD), self.seats(SOLD), self.seats(SOLD.replace("old", "new")), self.seats()]
        digests = [(await self.start(each)).initial_rows for each in databases]
        self.assertEqual((digests[0], len(set(digests)), digests[3]), (digests[1], 3, "empty"))

    async def test_founder_restarts_before_any_commit_even_after_a_schema_change(self):
        founder = await self.start(database := self.seats(SOLD, "ALTER TABLE seats ADD COLUMN gone INT"))
        dump, digest = await founder.snapshot(), founder.initial_rows
        changes = ["ALTER TABLE seats ADD COLUMN price INT", "UPDATE seats SET price = 3"]
        for change in (["SELECT 1"], changes, ["ALTER TABLE seats DROP COLUMN gone"]):
            await founder.stop()
            database.query(*change)
            founder = await self.start(database)
            await founder.restore(dump, 1)
            self.assertEqual(founder.initial_rows, digest)
        self.assertEqual(rows_of(database), [("a1", "old", 3)])

    async def test_rows_loaded_between_starts_count_until_the_cluster_has_begun(self):
        await (await self.start(database := self.seats())).stop()
        database.query(SOLD)
        self.assertEqual((await self.start(database)).initial_rows, (await self.start(self.seats(SOLD))).initial_rows)

    async def test_new_member_with_no_rows_or_the_initial_ones_adopts_the_dump(self):
        founder, *dumps = await self.found()
        for count, dump in enumerate(dumps, 1):
            for preload in ([], [SOLD], [SOLD, "ALTER TABLE seats ADD COLUMN price INT"]):
                member = await self.start(database := self.seats(*preload), node_id=2)
                await member.restore(dump, 10)
                self.assertEqual((member.initial_rows, len(rows_of(database))), (founder.initial_rows, count))
                await member.stop()

    async def test_new_member_with_other_rows_refuses_until_it_is_emptied(self):
        founder, *dumps = await self.found()
        for dump, has_dumped in zip(dumps, (False, True), strict=True):
            member = await self.start(database := self.seats("INSERT INTO seats VALUES ('b1', 'mine')"), node_id=2)
            if has_dumped:
                await member.snapshot()
            await self.assert_fails(member.restore(dump, 10), "not those with which the cluster began", "empty the")
            await member.stop()
            self.assertEqual(rows_of(database), [("b1", "mine")])
            database.query("DELETE FROM seats")
            member = await self.start(database, node_id=2)
            await member.restore(dump, 10)
            self.assertEqual((member.initial_rows, rows_of(database)[0]), (founder.initial_rows, ("a1", "old")))

    async def test_founder_that_began_differently_adopts_a_dump_at_its_own_position(self):
        founder, _, dump = await self.found()
        other = await self.start(database := self.seats(SOLD.replace("old", "new")), node_id=2)
        await other.commit(self.tx(b"a2 ann", seq=10))
        await other.restore(dump, 10)
        self.assertEqual((other.initial_rows, rows_of(database)[0]), (founder.initial_rows, ("a1", "old")))

    async def test_backup_is_restored_over_an_old_database_only_after_a_take_over(self):
        founder = await self.start(database := self.seats(SOLD))
        backup = await founder.snapshot()
        await self.submit(founder, b"a2 ann")
        await founder.stop()
        message = await self.assert_fails(self.start(database, cluster_id="c1/1"), "of cluster c1, not to cluster c1/1")
        database.query(re.search("DELETE [^;]*", message)[0])
        manager = await self.start(database, cluster_id="c1/1")
        await self.assert_fails(manager.restore(backup, 1), "not those with which the cluster began")
        await manager.stop()
        database.query("DELETE FROM seats")
        await (await self.start(database, cluster_id="c1/1")).restore(backup, 1)
        self.assertEqual(rows_of(database), [("a1", "old")])


@for_dialects(globals(), "postgresql", "mariadb")
class Account(SqlCase):
    def create_user(self, database):
        user = f"user_{database.name}"
        grants = self.pick(
            postgresql=[
                f"CREATE ROLE {user} LOGIN",
                f"GRANT CREATE ON SCHEMA public TO {user}",
                f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {user}",
            ],
            mariadb=[
                f"CREATE USER {user}@localhost IDENTIFIED BY 's@cr/t é'",
                f"GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, TRIGGER ON {database.name}.* TO {user}@localhost",
            ],
        )
        database.query(*grants)
        return self.server.url_of(database.name, f"{user}:s%40cr%2Ft%20%C3%A9")

    async def test_documented_privileges_suffice(self):
        schema, kind = "CREATE TABLE t (seat VARCHAR(10) REFERENCES seats (seat))", replicating("t", "seats")
        source = await self.start(self.seats(schema, SOLD, "INSERT INTO t VALUES ('a1')"), kind)
        url = self.create_user(database := self.seats(schema))
        if self.dialect == "postgresql":
            message = await self.assert_fails(self.launch(url, kind)[1], "GRANT SET ON PARAMETER")
            database.query(message[message.index("GRANT") :])
        manager, starting = self.launch(url, kind)
        await starting
        await manager.restore(dump := await source.snapshot(), 5)
        self.assertEqual(await manager.snapshot(), dump)

    async def test_ordinary_user_notices_unsupported_tables(self):
        url = self.create_user(self.seats("CREATE TABLE t (seat VARCHAR(10) REFERENCES seats (seat))"))
        await self.assert_fails(self.launch(url)[1], "has a foreign key")
        statement, problem = self.pick(
            postgresql=("ALTER TABLE seats ENABLE ROW LEVEL SECURITY", "row-level security"),
            mariadb=("CREATE TRIGGER g BEFORE INSERT ON seats FOR EACH ROW SET NEW.owner = 'x'", "the trigger 'g'"),
        )
        await self.assert_fails(self.launch(self.create_user(self.seats(statement)))[1], problem)

    async def test_failed_login_is_an_outage_that_does_not_show_the_password(self):
        manager, starting = self.launch(self.server.url_of(self.seats().name, "stranger:secret"))
        await until(lambda: manager.context.outage)
        self.assertIn("stranger", manager.context.outage)
        self.assertNotIn("secret", manager.context.outage)
        starting.addErrback(lambda _: None).cancel()

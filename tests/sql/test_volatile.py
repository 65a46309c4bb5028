"""Votes refuse a transaction that depends on a clock, a sequence or random numbers, and no other."""

import json

from twisted.internet.defer import Deferred, gatherResults

from tests.sql.support import SOLD, SqlCase, Statements, for_dialects, rows_of
from txvbcast.sql import screen
from txvbcast.sql.results import is_failure

NOW = "CURRENT_TIMESTAMP"
DAY = "'2020-01-02 03:04:05'"
TABLES = (
    "CREATE TABLE t (id INT PRIMARY KEY, n INT, at TIMESTAMP NULL)",
    "CREATE TABLE u (id INT, at TIMESTAMP NULL)",
    "CREATE TABLE audit (id INT, at TIMESTAMP NULL)",
    "INSERT INTO t (id, n) VALUES (1, 1)",
)
INSERT, UPDATE, DELETE = "INSERT INTO t (id) VALUES (2)", "UPDATE t SET n = 5", "DELETE FROM t WHERE id = 2"
STAMPED = f"CREATE TABLE t (id INT, at TIMESTAMP NULL DEFAULT {NOW})"


class Parameters(Statements):
    """Each statement is a list of its text and its parameters. It ignores errors, which must not save a vote."""

    def apply(self, cursor, payload):
        for sql, *parameters in json.loads(payload):
            try:
                cursor.execute(sql, parameters or None)
            except Exception:  # noqa: BLE001
                return


def payload(*statements):
    return json.dumps([[each] if isinstance(each, str) else each for each in statements]).encode()


class ScreenCase(SqlCase):
    group_commit = False

    async def launch_with(self, *schema, tables=("t",)):
        self.database = self.server.create_database(*schema)
        kind = type("Screened", (Parameters,), {"tables": tables, "group_commit": self.group_commit})
        self.manager = await self.start(self.database, kind)

    def only(self, **by_dialect):
        return by_dialect.get(self.dialect, [])

    async def refuses(self, statement, *causes):
        """Assert a final refusal by a node that is not the coordinator, which votes yes after an SQL error."""
        vote = await self.manager.prepare(self.tx(payload(statement), origin=2))
        self.assertIsNot(vote, True, statement)
        for cause in ("would differ between nodes", *causes):
            self.assert_refused(vote, cause, retry=False)

    async def commits(self, *statements):
        for statement in statements:
            tx = self.tx(payload(statement))
            self.assertIs(await self.manager.prepare(tx), True, statement)
            self.assertFalse(is_failure(await self.manager.commit(tx)), statement)

    def trigger(self, event, body, table="t", when="", name="g"):
        """Return the SQL for a trigger. ``body`` is a list of statements, which end with semicolons."""
        head = f"CREATE TRIGGER {name} {event} ON {table} FOR EACH ROW"
        if self.dialect == "postgresql":
            code = body if body.startswith("DECLARE") else f"BEGIN {body}"
            return (
                f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $${code} "
                f"RETURN coalesce(NEW, OLD); END$$; {head} {when and f'WHEN ({when})'} EXECUTE FUNCTION {name}()"
            )
        if self.dialect == "sqlite":
            return f"{head} {when and f'WHEN {when}'} BEGIN {body} END"
        return f"{head} IF @txvbcast_restoring IS NULL {when and f'AND {when}'} THEN BEGIN {body} END; END IF"

    def stamp(self, operation, value=NOW, **options):
        """Return a trigger that sets ``t.at``."""
        if self.dialect == "sqlite":
            return self.trigger(f"AFTER {operation}", f"UPDATE t SET at = {value} WHERE id = NEW.id;", **options)
        return self.trigger(f"BEFORE {operation}", self.assign("NEW.at", value), **options)

    def assign(self, name, value):
        return f"SET {name} = {value};" if self.dialect == "mariadb" else f"{name} := {value};"


@for_dialects(globals())
class Statement(ScreenCase):
    async def test_volatile_function_is_refused_with_its_name(self):
        await self.launch_with(*TABLES)
        chance = "rand()" if self.dialect == "mariadb" else "random()"
        for statement, cause in [
            (f"UPDATE t SET at = {NOW}", NOW),
            ("SELECT id FROM t WHERE at < current_date", "CURRENT_DATE"),
            (f"SELECT id FROM t ORDER BY {chance} LIMIT 1", chance),
            (f"UPDATE t SET n = CASE WHEN n = 1 THEN 9 * {chance} END -- it's chance", chance),
            (["UPDATE t SET at = coalesce(%s, current_timestamp)", None], NOW),
            (f"INSERT INTO t (id, n) VALUES (2, 1), (3, 1), (4, abs({chance})), (5, 1)", chance),
            *self.only(
                sqlite=[
                    ("SELECT date('NOW', '+1 day')", "date('now')"),
                    (["SELECT strftime('%%Y', %s)", "now"], "strftime('now')"),
                    (["SELECT date(coalesce(%s, 'now'))", None], "date('now')"),
                    ("SELECT unixepoch()", "unixepoch()"),
                    ("SELECT '\\', hex(randomblob(4)), ''", "randomblob()"),
                ],
                postgresql=[
                    ("SELECT pg_catalog.now ()", "now()"),
                    ("SELECT 1 # nextval('s')", "nextval()"),
                    ("SELECT age(at) FROM t", "age()"),
                    (["SELECT pgp_sym_encrypt(%s, %s)", "text", "key"], "pgp_sym_encrypt()"),
                    ("SELECT 'now'::timestamp", "'now'"),
                    ("SELECT timestamp with time zone 'today'", "'today'"),
                    (["SELECT CAST(%s AS date)", "Tomorrow"], "'tomorrow'"),
                    (["UPDATE t SET at = %s", "now"], "column 'at'"),
                    ("INSERT INTO t VALUES (2, (ARRAY[1, 2])[1], 'now')", "column 'at'"),
                    (["SELECT id FROM t WHERE t.at < %s", "now"], "column 'at'"),
                    ("SELECT id FROM t TABLESAMPLE BERNOULLI (50)", "TABLESAMPLE"),
                ],
                mariadb=[
                    ("SELECT 'it\\'s', NEXT VALUE FOR s, ''", "NEXT VALUE FOR"),
                    ("SELECT UNIX_TIMESTAMP()", "unix_timestamp()"),
                    ("SELECT 1--UUID()", "uuid()"),
                    ("UPDATE t SET at = UTC_TIMESTAMP", "UTC_TIMESTAMP"),
                ],
            ),
        ]:
            await self.refuses(statement, cause, "payload")
        self.assertEqual(self.database.query("SELECT * FROM t"), [(1, 1, None)])
        self.assertEqual(self.manager.context.outages, [])

    async def test_literals_comments_and_names_that_look_like_functions_commit(self):
        quoted = "`current_date`" if self.dialect == "mariadb" else '"current_date"'
        table = f"CREATE TABLE random (now TEXT, uuid TEXT, rand INT, {quoted} TEXT)"
        await self.launch_with(*TABLES, table, tables=("t", "random"))
        await self.commits(
            "INSERT INTO random(now, uuid) VALUES ('now', 'it''s now() or CURRENT_TIMESTAMP') /* now()\nrandom() */",
            ["INSERT INTO random (now, uuid) VALUES (%s, %s) -- rand() random()", "now", "random()"],
            f"UPDATE random SET {quoted} = 'now', rand = rand WHERE now = 'now' AND random.{quoted} IS NULL",
            f"SELECT now, uuid AS random, rand now, {quoted} FROM random",
            "WITH rand(a) AS (SELECT 1), random(b) AS (SELECT 2) SELECT a, b FROM rand, random",
            ["UPDATE t SET at = coalesce(%s, CURRENT_TIMESTAMP)", DAY.strip("'")],
            *self.only(
                sqlite=[
                    ["SELECT date(at), date(%s, 'localtime'), strftime('%%Y', at), %s FROM t", "2020-01-01", "now"],
                    "INSERT INTO random (current_date) VALUES ('x')",
                    "UPDATE random SET now = 1, current_date = 2",
                    'SELECT 1 AS current_time, 2 current_date, [now], date("now") FROM random',
                ],
                postgresql=[
                    "SELECT $$now()$$, $a$ $$ random() $a$, E'\\' now()', 'now'::text, 1 AS current_date",
                    "SELECT /* a /* b */ now() */ age(at, at), at::time(0) FROM t, (SELECT 1) now(a)",
                    "SELECT id FROM t TABLESAMPLE BERNOULLI (50) REPEATABLE (1)",
                    ["UPDATE t SET at = coalesce(%s::timestamp, now())", DAY.strip("'")],
                ],
                mariadb=["SELECT \"now()\", '\\' now()', RAND(7), UNIX_TIMESTAMP(at) FROM t # NOW()"],
            ),
        )

    async def test_statement_that_cannot_be_analysed_commits(self):
        await self.launch_with(*TABLES)
        await self.commits(f"UPDATE t SET n = 77, at = {'(' * 1200}{NOW}{')' * 1200}")
        self.assertEqual(self.database.query("SELECT n FROM t"), [(77,)])

    async def test_commit_without_a_vote_is_not_screened(self):
        await self.launch_with(STAMPED, TABLES[2])
        statements = INSERT, f"INSERT INTO t VALUES (3, {NOW})", "INSERT INTO audit (id) VALUES (1)"
        self.assertEqual(await self.manager.commit(self.tx(payload(*statements))), b"ok:")
        self.assertEqual(self.database.query("SELECT count(at) FROM t"), [(2,)])


@for_dialects(globals())
class Default(ScreenCase):
    async def test_volatile_default_is_refused_unless_the_insert_sets_the_column(self):
        for kind, value, cause in [
            (f"TIMESTAMP NULL DEFAULT {NOW}", DAY, NOW),
            *self.pick(
                sqlite=[
                    ("INTEGER PRIMARY KEY AUTOINCREMENT", "NULLIF(1, 1) IS NULL", "AUTOINCREMENT"),
                    ("INT DEFAULT (abs(random()))", "NULL", "random()"),
                    ("TEXT DEFAULT (datetime('now'))", DAY, "datetime('now')"),
                ],
                postgresql=[
                    ("serial", "0", "nextval()"),
                    ("INT GENERATED BY DEFAULT AS IDENTITY", "0", "identity"),
                    ("uuid DEFAULT gen_random_uuid()", "NULL", "gen_random_uuid()"),
                    ("date DEFAULT 'now'::text::date", DAY, "'now'"),
                ],
                mariadb=[
                    ("INT AUTO_INCREMENT PRIMARY KEY", "7", "AUTO_INCREMENT"),
                    ("UUID DEFAULT UUID()", "NULL", "uuid()"),
                    ("DATE DEFAULT CURDATE()", "NULL", "curdate()"),
                ],
            ),
        ]:
            await self.launch_with(f"CREATE TABLE t (id INT, c {kind})")
            self.assertEqual(self.logged, [])
            for statement in [
                INSERT,
                "/* x */ insert into t (ID) select 1",
                *self.pick(
                    sqlite=["INSERT INTO main.t DEFAULT VALUES", "INSERT OR REPLACE INTO t (id) VALUES (1)"],
                    postgresql=[
                        "INSERT INTO public.t DEFAULT VALUES",
                        "INSERT INTO t VALUES (1)",
                        f"INSERT INTO t VALUES (1, {value}), (2, DEFAULT)",
                        "UPDATE t SET c = DEFAULT",
                        f"WITH x AS ({INSERT} RETURNING id) SELECT id FROM x",
                        "MERGE INTO t USING (SELECT 1) s ON false WHEN NOT MATCHED THEN INSERT (id) VALUES (1)",
                    ],
                    mariadb=["INSERT t SET id = 1", "REPLACE INTO t VALUES (1, DEFAULT)", "INSERT INTO t () VALUES ()"],
                ),
            ]:
                await self.refuses(statement, "column 'c' of table 't'", cause)
            for statement in (f"(C, id) VALUES ({value}, 1)", f"VALUES (1, {value})", f"SELECT 1, {value}"):
                await self.commits(f"INSERT INTO t {statement}", "UPDATE t SET id = 2", "DELETE FROM t")
            await self.manager.stop()

    async def test_insert_whose_columns_are_not_recognized_commits(self):
        await self.launch_with(STAMPED)
        union = f"INSERT INTO t ((SELECT id, at FROM t) UNION (SELECT 1, {DAY}))"
        await self.commits(f"INSERT INTO t ('id', 'at') VALUES (1, {DAY})" if self.dialect == "sqlite" else union)

    async def test_constant_default_commits(self):
        await self.launch_with(
            "CREATE TABLE t (id INT, a VARCHAR(30) DEFAULT 'now() or identity', b TEXT DEFAULT 'now')"
        )
        await self.commits(INSERT)

    async def test_dropped_default_is_noticed_at_once(self):
        self.patch(screen, "SCHEMA_LIFETIME_FACTOR", 10**9)
        await self.launch_with(STAMPED)
        await self.refuses(INSERT, NOW)
        self.database.query("ALTER TABLE t DROP COLUMN at", "ALTER TABLE t ADD COLUMN at TIMESTAMP NULL")
        await self.commits(INSERT)

    async def test_added_default_is_noticed_when_the_cache_expires(self):
        self.patch(screen, "SCHEMA_LIFETIME_MAX_S", 0)
        await self.launch_with("CREATE TABLE t (id INT)")
        await self.commits(INSERT)
        self.database.query("DROP TABLE t", STAMPED)
        await self.refuses(INSERT, NOW)

    async def test_catalog_is_read_once_for_many_votes(self):
        self.patch(screen, "SCHEMA_LIFETIME_FACTOR", 10**9)
        self.patch(screen, "SCHEMA_LIFETIME_MAX_S", 10**9)
        await self.launch_with(STAMPED, self.trigger("AFTER DELETE", "DELETE FROM audit;"))
        reads, read_trigger = [], screen.read_trigger
        self.patch(screen, "read_trigger", lambda *row: reads.append(row) or read_trigger(*row))
        await self.commits(*(f"INSERT INTO t VALUES ({n}, NULL)" for n in range(3)), UPDATE.replace("n =", "id ="))
        self.assertEqual(len(reads), 1)


@for_dialects(globals(), "sqlite")
class RowId(ScreenCase):
    async def test_integer_primary_key_commits(self):
        await self.launch_with("CREATE TABLE t (n INTEGER PRIMARY KEY, id INT /* no AUTOINCREMENT */)")
        await self.commits(INSERT, ["INSERT INTO t VALUES (%s, last_insert_rowid())", None])
        self.assertEqual(self.database.query("SELECT n FROM t"), [(1,), (2,)])

    async def test_autoincrement_is_refused_for_null(self):
        await self.launch_with("CREATE TABLE t (n INTEGER PRIMARY KEY AUTOINCREMENT, id INT)")
        await self.refuses(["INSERT INTO t VALUES (%s, 1)", None], "AUTOINCREMENT")
        await self.commits("INSERT INTO t VALUES (0, NULL)", "INSERT INTO t (rowid) VALUES (5)")

    async def test_column_that_has_a_name_of_the_row_id_does_not_set_it(self):
        await self.launch_with("CREATE TABLE t (n INTEGER PRIMARY KEY AUTOINCREMENT, oid INT)")
        await self.refuses("INSERT INTO t (oid) VALUES (5)", "AUTOINCREMENT")


@for_dialects(globals(), "postgresql")
class Identity(ScreenCase):
    async def test_overridden_identity_commits_and_default_of_a_domain_is_refused(self):
        await self.launch_with(
            "CREATE DOMAIN moment AS timestamp DEFAULT now()",
            "CREATE TABLE t (id INT GENERATED ALWAYS AS IDENTITY, tags INT[], at moment)",
        )
        await self.refuses("INSERT INTO t OVERRIDING SYSTEM VALUE VALUES (1, ARRAY[1, 2])", "column 'at'", "now()")
        await self.commits("INSERT INTO t OVERRIDING SYSTEM VALUE VALUES (1, ARRAY[1, 2], NULL)")


@for_dialects(globals(), "mariadb")
class AutomaticValues(ScreenCase):
    async def test_auto_increment_is_refused_for_null_and_zero(self):
        await self.launch_with("CREATE TABLE t (n INT, id INT AUTO_INCREMENT PRIMARY KEY)")
        for value in ("NULL", "0", "'0'"):
            await self.refuses(f"INSERT INTO t VALUES (1, 8), (1, 9), (1, {value}), (1, 99)", "AUTO_INCREMENT")
        for value in (None, 0, "0"):
            await self.refuses(["INSERT INTO t (id, n) VALUES (%s, %s)", value, 1], "AUTO_INCREMENT")
        await self.commits(["INSERT INTO t VALUES (%s, %s), (0, 10)", None, 1], "UPDATE t SET id = 0 WHERE id = 1")

    async def test_on_update_is_refused_unless_the_update_sets_the_column(self):
        await self.launch_with(
            f"CREATE TABLE t (id INT PRIMARY KEY, n INT, at TIMESTAMP NULL ON UPDATE {NOW})", TABLES[2]
        )
        upsert, join = f"{INSERT} ON DUPLICATE KEY UPDATE n = 1", "UPDATE audit a JOIN t AS b USING (id) SET b.n = 1"
        await self.commits(INSERT)
        for statement in (UPDATE, upsert, join):
            await self.refuses(statement, f"ON UPDATE {NOW}")
        await self.commits(f"{UPDATE}, at = at", f"{upsert}, at = {DAY}", f"{join}, b.at = {DAY}", DELETE)

    async def test_null_for_a_timestamp_that_must_not_be_null_is_refused(self):
        await self.launch_with(f"CREATE TABLE t (at TIMESTAMP NOT NULL DEFAULT {DAY})", "INSERT INTO t VALUES (NULL)")
        self.assertGreater(self.database.query("SELECT year(at) FROM t"), [(2020,)])
        await self.refuses(["INSERT INTO t VALUES (%s)", None], "the clock")


@for_dialects(globals())
class Trigger(ScreenCase):
    async def test_trigger_is_refused_only_for_the_operation_that_fires_it(self):
        for operation, statement in (("INSERT", INSERT), ("UPDATE", UPDATE), ("DELETE", DELETE)):
            trigger = self.trigger(f"AFTER {operation}", f"INSERT INTO u VALUES (1, {NOW});")
            await self.launch_with(*TABLES, trigger, tables=("t", "u"))
            await self.refuses(statement, "trigger 'g' of table 't'", NOW)
            await self.commits(*(each for each in (INSERT, UPDATE, DELETE) if each != statement))
            self.database.query("DROP TRIGGER g" + " ON t" * (self.dialect == "postgresql"))
            await self.commits(statement)

    async def test_trigger_that_overwrites_a_column_is_refused_also_in_an_upsert(self):
        await self.launch_with(*TABLES, self.stamp("UPDATE"))
        await self.refuses(f"UPDATE t SET at = {DAY}", "trigger 'g'")
        clause = "ON DUPLICATE KEY UPDATE" if self.dialect == "mariadb" else "ON CONFLICT (id) DO UPDATE SET"
        await self.refuses(f"{INSERT} {clause} n = 1", "trigger 'g'")
        await self.commits(INSERT)

    async def test_deterministic_trigger_commits(self):
        await self.launch_with(*TABLES, self.stamp("UPDATE", "CASE WHEN 'now()' <> '' THEN NEW.at END"))
        await self.commits(UPDATE)

    async def test_audit_trigger_commits(self):
        body = f"INSERT INTO audit VALUES (NEW.id, {NOW}); INSERT INTO u (id) VALUES (NEW.id);"
        body += f"DELETE FROM audit WHERE at > {NOW} AND id = 9;"
        await self.launch_with(*TABLES, self.trigger("AFTER INSERT", body), tables=("t", "u"))
        await self.commits(INSERT)
        self.assertEqual(self.database.query("SELECT count(at) FROM audit"), [(1,)])

    async def test_trigger_that_reads_back_what_it_stores_in_an_unlisted_table_is_refused(self):
        body = "UPDATE audit SET id = id + 1; INSERT INTO u (id) SELECT id FROM audit;"
        await self.launch_with(*TABLES, self.trigger("AFTER INSERT", body), tables=("t", "u"))
        await self.refuses(INSERT, "trigger 'g'", "table 'audit'", "'tables' lacks")
        await self.launch_with(*TABLES, self.trigger("AFTER INSERT", body), tables=("t", "u", "audit"))
        await self.commits(INSERT)

    async def test_trigger_that_only_fills_in_a_missing_value_commits_if_that_is_set(self):
        for trigger in (self.stamp("INSERT", when="NEW.at IS NULL"), self.stamp("INSERT", f"coalesce(NEW.at, {NOW})")):
            await self.launch_with(*TABLES, trigger)
            await self.refuses(INSERT, "trigger 'g'")
            await self.refuses(["INSERT INTO t VALUES (2, 2, %s)", None], "trigger 'g'")
            await self.commits(f"INSERT INTO t VALUES (2, 2, {DAY})")

    async def test_trigger_for_a_change_of_one_column_commits_if_that_is_not_set(self):
        triggers = [self.stamp("UPDATE", when="NEW.n <> OLD.n")]
        for trigger in triggers + [self.stamp("UPDATE OF n")] * (self.dialect != "mariadb"):
            await self.launch_with(*TABLES, trigger)
            await self.refuses(UPDATE, "trigger 'g'")
            await self.commits("UPDATE t SET id = 3")

    async def test_default_and_trigger_of_a_table_that_a_trigger_writes_are_refused(self):
        first = self.trigger("AFTER INSERT", "INSERT INTO t (id) VALUES (NEW.id);", table="u", name="first")
        for schema, cause in (((STAMPED, TABLES[1]), "column 'at'"), ((*TABLES, self.stamp("INSERT")), "trigger 'g'")):
            await self.launch_with(*schema, first, tables=("t", "u"))
            await self.refuses("INSERT INTO u (id) VALUES (2)", cause)

    async def test_trigger_that_fails_a_write_by_the_clock_is_refused(self):
        body = self.pick(
            sqlite=f"SELECT RAISE(ABORT, 'late') WHERE NEW.at < {NOW};",
            postgresql=f"IF NEW.at < {NOW} THEN RAISE 'late'; END IF;",
            mariadb=f"IF NEW.at < {NOW} THEN SIGNAL SQLSTATE '45000'; END IF;",
        )
        await self.launch_with(*TABLES, self.trigger("BEFORE INSERT", body))
        await self.refuses(INSERT, "trigger 'g'", NOW)


@for_dialects(globals(), "sqlite", "postgresql")
class Cascade(ScreenCase):
    async def test_trigger_that_a_foreign_key_fires_is_refused(self):
        child = "CREATE TABLE t (id INT, n INT REFERENCES p ON DELETE SET NULL ON UPDATE CASCADE, at TIMESTAMP)"
        await self.launch_with(
            "CREATE TABLE p (id INT PRIMARY KEY, n INT)", child, self.stamp("UPDATE"), tables=("t", "p")
        )
        await self.refuses("DELETE FROM p", "trigger 'g'")
        await self.refuses("UPDATE p SET id = 1", "trigger 'g'")
        await self.commits("UPDATE p SET n = 1")


@for_dialects(globals(), "postgresql", "mariadb")
class Procedure(ScreenCase):
    def declared(self, body):
        return f"DECLARE v TIMESTAMP DEFAULT now(); {'BEGIN' * (self.dialect == 'postgresql')} {body}"

    async def test_time_in_a_variable_is_refused_only_if_it_reaches_a_listed_table(self):
        for body in (self.declared(self.assign("NEW.at", "v")), self.declared("UPDATE u SET id = 1, at = v;")):
            await self.launch_with(*TABLES, self.trigger("BEFORE INSERT", body), tables=("t", "u"))
            await self.refuses(INSERT, "now()")
        audit = f"IF v > {DAY} THEN INSERT INTO audit VALUES (1, v); END IF; {self.assign('NEW.n', '1')}"
        await self.launch_with(*TABLES, self.trigger("BEFORE INSERT", self.declared(audit)))
        await self.commits(INSERT)

    async def test_table_of_the_same_name_in_another_schema_is_not_listed(self):
        other = ("CREATE SCHEMA history", "CREATE TABLE history.t (id INT, at TIMESTAMP NULL)")
        await self.launch_with(
            *TABLES, *other, self.trigger("AFTER INSERT", "INSERT INTO history.t VALUES (1, now());")
        )
        own = self.pick(postgresql="public", mariadb=self.database.name)
        await self.commits(f"INSERT INTO {own}.t (id) VALUES (2)")
        await self.refuses("DELETE FROM history.t", "table 'history.t'", "backups")

    async def test_trigger_that_replaces_a_volatile_default_commits(self):
        await self.launch_with(STAMPED, self.stamp("INSERT", DAY))
        await self.commits(INSERT)


@for_dialects(globals(), "postgresql")
class Catalog(ScreenCase):
    async def test_only_the_branch_for_the_operation_counts(self):
        for body in (
            "IF TG_OP = 'UPDATE' THEN NEW.at = now(); ELSE RAISE NOTICE '%', now(); END IF;",
            "IF (TG_OP = 'INSERT') THEN NULL; ELSIF TG_OP <> 'DELETE' THEN SELECT now() INTO NEW.at; END IF;",
            "IF TG_OP IN ('INSERT', 'DELETE') THEN RETURN coalesce(NEW, OLD); END IF; NEW.at := now();",
            "CASE TG_OP WHEN 'UPDATE' THEN NEW.at := 'now'; ELSE PERFORM pg_notify('c', now()::text); END CASE;",
        ):
            await self.launch_with(*TABLES, self.trigger("BEFORE INSERT OR UPDATE OR DELETE", body))
            await self.refuses(UPDATE, "now")
            await self.commits(INSERT, DELETE)

    async def test_trigger_of_a_partition_is_refused_unless_it_is_disabled(self):
        await self.launch_with(
            "CREATE TABLE t (id INT, at date) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF t DEFAULT",
            self.stamp("INSERT", table="part"),
        )
        await self.refuses(INSERT, "trigger 'g'")
        for change in ("ENABLE REPLICA", "DISABLE"):
            self.database.query(f"ALTER TABLE part {change} TRIGGER g")
            await self.commits(INSERT)

    async def test_role_that_may_not_read_functions_commits(self):
        database = self.seats(
            "CREATE ROLE blind LOGIN; GRANT CREATE ON SCHEMA public TO blind; GRANT ALL ON seats TO blind",
            "REVOKE SELECT ON pg_proc FROM PUBLIC",
        )
        self.manager, starting = self.launch(self.server.url_of(database.name, "blind"), Parameters)
        await starting
        await self.commits(SOLD)
        self.assertEqual(rows_of(database), [("a1", "old")])


@for_dialects(globals())
class Group(ScreenCase):
    group_commit = True

    async def test_refused_votes_leave_nothing_in_the_transaction_of_the_others(self):
        await self.launch_with(STAMPED)
        values = ("VALUES (1, NULL)", "(id) VALUES (2)", "VALUES (3, NULL)", f"VALUES (4, {NOW})", "VALUES (5, NULL)")
        txs = [self.tx(payload(f"INSERT INTO t {each}"), origin=2) for each in values]
        votes = await gatherResults([Deferred.fromCoroutine(self.manager.prepare(tx)) for tx in txs])
        self.assertEqual(votes[::2], [True] * 3)
        for vote in votes[1::2]:
            self.assert_refused(vote, NOW, retry=False)
        for tx in txs[::2]:
            await self.manager.commit(tx)
        self.assertEqual(self.database.query("SELECT id FROM t ORDER BY id"), [(1,), (3,), (5,)])

    async def test_group_of_commits_without_votes_is_not_screened(self):
        await self.launch_with(STAMPED)
        first, second = self.tx(payload(INSERT)), self.tx(payload(f"INSERT INTO t VALUES (3, {NOW})"))
        self.manager.txvbcast_groups.following = [second]
        self.assertEqual([await self.manager.commit(first), await self.manager.commit(second)], [b"ok:"] * 2)


@for_dialects(globals())
class UnlistedTable(ScreenCase):
    async def test_write_is_refused_in_any_form(self):
        await self.launch_with(*TABLES)
        for statement in [
            "/* a comment */ DELETE FROM audit",
            *self.pick(
                sqlite=[
                    "UPDATE OR IGNORE main.[audit] SET id = 1",
                    "WITH x AS (SELECT 1) INSERT INTO audit DEFAULT VALUES",
                ],
                postgresql=[
                    "UPDATE ONLY public.audit a SET id = 1 FROM t",
                    "WITH x AS (DELETE FROM audit USING t RETURNING t.id) SELECT * FROM x",
                    "MERGE INTO audit a USING t ON a.id = t.id WHEN MATCHED THEN DELETE",
                ],
                mariadb=[
                    "INSERT LOW_PRIORITY audit VALUE (1, NULL)",
                    "UPDATE t JOIN audit a ON a.id = t.id SET t.n = 1, a.id = 2",
                    "DELETE a FROM t, audit AS a",
                    "DELETE FROM t, audit USING t JOIN audit",
                ],
            ),
        ]:
            vote = self.manager.prepare(self.tx(payload(statement)))
            await self.assert_fails(vote, "audit', which backups", "add it to 'tables'", error=ValueError)

    async def test_read_commits(self):
        await self.launch_with(*TABLES)
        await self.commits(
            "INSERT INTO t (id) SELECT id FROM audit",
            "SELECT replace('update', 'a', 'b') FROM audit" + " FOR UPDATE" * (self.dialect != "sqlite"),
            *self.pick(
                sqlite=["UPDATE T SET n = a.id FROM audit a"],
                postgresql=["UPDATE t SET n = a.id FROM audit a", "DELETE FROM t USING audit"],
                mariadb=[
                    "UPDATE audit a JOIN t ON a.id = t.id SET t.n = a.id",
                    "UPDATE audit a, t SET n = a.id",
                    "DELETE audit FROM t audit",
                    "DELETE FROM x USING audit JOIN t x",
                ],
            ),
        )

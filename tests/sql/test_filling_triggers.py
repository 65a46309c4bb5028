"""A trigger that fills a missing value passes a vote exactly if it is certain to leave the given value alone."""

from decimal import Decimal

from twisted.trial import unittest

from tests.sql.support import for_dialects
from tests.sql.test_volatile import DAY, NOW, ScreenCase
from txvbcast.sql.literals import NUMBER, TEXT, token_of

INSERT = "INSERT INTO t (id, v) VALUES (1, %s)"
BLANK = "NEW.v IS NULL OR NEW.v = ''"


class FillCase(ScreenCase):
    @property
    def chance(self):
        return self.pick(sqlite="random()", postgresql="(random() * 999 + 100)::int", mariadb="rand() * 999 + 100")

    def setting(self, value, event="INSERT", **options):
        """Return a trigger that sets ``t.v``."""
        if self.dialect == "sqlite":
            return self.trigger(f"AFTER {event}", f"UPDATE t SET v = {value} WHERE id = NEW.id;", **options)
        return self.trigger(f"BEFORE {event}", self.assign("NEW.v", value), **options)

    async def launch_filling(self, *triggers, kind="VARCHAR(40)"):
        if hasattr(self, "manager"):
            await self.manager.stop()
        await self.launch_with(f"CREATE TABLE t (id INT, v {kind})", *triggers)

    async def keeps(self, *values):
        for value in values:
            await self.commits("DELETE FROM t", [INSERT, value])
            self.assertEqual(self.database.query("SELECT v FROM t"), [(value,)])

    async def refuses_all(self, *values):
        for value in values:
            await self.refuses([INSERT, value], "trigger 'g'")


@for_dialects(globals())
class Fill(FillCase):
    async def test_each_form_passes_only_with_a_value(self):
        chance = self.chance + "::text" * (self.dialect == "postgresql")
        conditions = [
            BLANK,
            "'' = NEW.v OR NEW.v IS NULL",
            "coalesce(NEW.v, '') = ''",
            "nullif(trim(NEW.v), '') IS NULL",
            "NEW.v IS NULL OR length(NEW.v) = 0",
            "NEW.v IS NULL OR NEW.v IN ('')",
            "NOT (NEW.v IS NOT NULL AND NEW.v <> '')",
            "ISNULL(NEW.v) OR NEW.v = ''" if self.dialect == "mariadb" else "NEW.v ISNULL OR NEW.v = ''",
        ]
        values = [
            f"CASE WHEN {BLANK} THEN {chance} ELSE NEW.v END",
            f"CASE WHEN NEW.v <> '' THEN NEW.v ELSE {chance} END",
            f"CASE coalesce(NEW.v, '') WHEN '' THEN {chance} ELSE NEW.v END",
            f"coalesce(nullif(NEW.v, ''), {chance})",
            *self.only(sqlite=[f"iif({BLANK}, {chance}, NEW.v)"], mariadb=[f"IF({BLANK}, {chance}, NEW.v)"]),
        ]
        update = f"UPDATE t SET v = {chance} WHERE id = NEW.id AND ({BLANK});"
        for trigger in [
            *(self.setting(chance, when=f"({each})") for each in conditions),
            *map(self.setting, values),
            *self.only(sqlite=[self.trigger("AFTER INSERT", update)]),
        ]:
            await self.launch_filling(trigger)
            await self.keeps("abc", "0a-1", "東京")
            await self.refuses_all(None, "", " ")
            await self.refuses("INSERT INTO t (id) VALUES (1)", "trigger 'g'")

    async def test_statement_with_a_row_that_may_lack_the_value_is_refused(self):
        await self.launch_filling(self.setting(self.chance, when=f"({BLANK})"))
        await self.commits("INSERT INTO t VALUES (1, 'a'), (2, '7')", "INSERT INTO t SELECT 1, 'a' AS v")
        for rows in [
            "VALUES (1, 'a'), (2, '')",
            "VALUES (1, lower(''))",
            "VALUES (1, (SELECT v FROM t WHERE id = 9))",
            "SELECT id, v FROM t",
            "SELECT 1, 'a' FROM t UNION SELECT 2, ''",
            "VALUES (1, 'a') UNION SELECT 2, ''",
            *["VALUES (1, DEFAULT)"] * (self.dialect != "sqlite"),
            *self.only(mariadb=[r"VALUES (1, '\0')"], postgresql=["VALUES (1, $$$$)"]),
        ]:
            await self.refuses(f"INSERT INTO t {rows}", "trigger 'g'")

    async def test_computed_null_passes_no_test_in_an_expression(self):
        await self.launch_filling(
            self.setting(f"CASE WHEN NEW.v IS NULL THEN {self.chance} ELSE NEW.v END"), kind="INT"
        )
        await self.keeps(5)
        await self.refuses("INSERT INTO t VALUES (1, nullif(1, 1))", "trigger 'g'")

    async def test_zero_is_refused_in_any_spelling(self):
        await self.launch_filling(self.setting(self.chance, when="(NEW.v IS NULL OR NEW.v = 0)"), kind="INT")
        await self.keeps(5, -5)
        await self.commits("INSERT INTO t VALUES (1, -5), (2, '05'), (3, 1.5)")
        await self.refuses_all(None, 0, "0", "00", "-0", " 0", 0.0, *[0.4] * (self.dialect != "sqlite"))
        for value in "0", "00", "0.0", ".0", "-0", "1 - 1", "1e-999" if self.dialect == "sqlite" else "1e-9":
            await self.refuses(f"INSERT INTO t VALUES (1, {value})", "trigger 'g'")

    async def test_test_of_another_column_or_value_is_refused(self):
        for condition in "NEW.id = 0", "NEW.v = 'none'", "NEW.v <> ''", "(NEW.v = '' OR NEW.id > 0)":
            await self.launch_filling(self.setting(self.chance, when=condition))
            await self.refuses("INSERT INTO t VALUES (0, 'none')", "trigger 'g'")

    async def test_update_passes_only_if_it_sets_the_column(self):
        await self.launch_filling(self.setting(self.chance, "UPDATE", when=f"({BLANK})"))
        await self.commits("UPDATE t SET v = 'a'")
        for assignments in "id = 1", "v = v", "v = ''":
            await self.refuses(f"UPDATE t SET {assignments}", "trigger 'g'")


@for_dialects(globals(), "postgresql", "mariadb")
class EarlierAssignment(FillCase):
    async def test_value_that_a_trigger_may_blank_is_refused(self):
        blanking = self.assign("NEW.v", "replace(NEW.v, 'x', '')")
        fill = f"IF {BLANK} THEN {self.assign('NEW.v', self.chance)} END IF;"
        for triggers in [
            [self.trigger("BEFORE INSERT", blanking + fill)],
            [self.trigger("BEFORE INSERT", blanking, name="z"), self.trigger("AFTER INSERT", self.noting())],
        ]:
            await self.launch_filling(*triggers)
            await self.refuses_all("x")

    def noting(self):
        failure = "RAISE 'late'" if self.dialect == "postgresql" else "SIGNAL SQLSTATE '45000'"
        return f"IF NEW.v = '' AND {NOW} < {DAY} THEN {failure}; END IF;"

    async def test_fill_of_another_column_does_not_matter(self):
        other = self.trigger("BEFORE INSERT", self.assign("NEW.id", "7"), name="a")
        await self.launch_filling(other, self.setting(self.chance, when=f"({BLANK})"))
        await self.keeps("x")


@for_dialects(globals(), "sqlite", "postgresql")
class Cascade(FillCase):
    async def test_value_from_a_foreign_key_is_refused(self):
        child = "CREATE TABLE t (id INT, v INT REFERENCES p ON UPDATE CASCADE)"
        trigger = self.setting(self.chance, "UPDATE", when="NEW.v = 0")
        await self.launch_with("CREATE TABLE p (id INT PRIMARY KEY)", child, trigger, tables=("t", "p"))
        await self.refuses("UPDATE p SET id = 0", "trigger 'g'")


@for_dialects(globals(), "mariadb")
class Conversion(FillCase):
    async def test_value_that_the_server_may_take_for_a_blank_is_refused(self):
        for kind, blank, statement in [
            ("VARCHAR(9)", "0", "INSERT IGNORE INTO t VALUES (1, 'abc')"),
            ("INT", "''", "INSERT INTO t VALUES (1, '0.4')"),
            ("INT UNSIGNED", "0", "INSERT IGNORE INTO t VALUES (1, -5)"),
            ("ENUM('', 'a')", "''", "INSERT INTO t VALUES (1, 1)"),
            ("DATETIME", "0", "INSERT INTO t VALUES (1, '0000-00-00')"),
        ]:
            value = NOW if kind == "DATETIME" else "1 + (rand() < 2)"
            await self.launch_filling(self.setting(value, when=f"NEW.v = {blank}"), kind=kind)
            await self.refuses(statement, "trigger 'g'")
        await self.commits(f"INSERT INTO t VALUES (1, {DAY})")


@for_dialects(globals(), "mariadb")
class OwnValue(ScreenCase):
    TABLE = f"CREATE TABLE t (id INT PRIMARY KEY, n INT, at TIMESTAMP NULL ON UPDATE {NOW})"
    UPSERT = f"INSERT INTO t VALUES (1, NULL, {DAY}) ON DUPLICATE KEY UPDATE"

    async def test_assignments_that_change_nothing_do_not_cause_on_update(self):
        await self.launch_with(self.TABLE)
        upserts = (f"{self.UPSERT} {each}" for each in ("id = id", "`id` = t.id, n = N", "n = 1, at = at"))
        await self.commits(*upserts, "UPDATE t a JOIN t b SET a.n = a.n", "UPDATE t SET n = n")
        self.assertEqual(self.database.query(f"SELECT n, at = {DAY} FROM t"), [(1, 1)])
        for assignments in "id = id, n = 1", "n = 2, n = n", "n = id", "n = n + 1", "n = VALUES(n)":
            await self.refuses(f"{self.UPSERT} {assignments}", "ON UPDATE")
        await self.refuses("UPDATE t a JOIN t b SET a.n = b.n", "ON UPDATE")

    async def test_any_update_trigger_causes_on_update(self):
        await self.launch_with(self.TABLE, self.trigger("BEFORE UPDATE", "SET NEW.n = 0;", when="NEW.n IS NULL"))
        await self.refuses(f"{self.UPSERT} id = id", "ON UPDATE")
        self.database.query("DROP TRIGGER g", self.trigger("AFTER UPDATE", "SET @n = NEW.n;"))
        await self.refuses(f"{self.UPSERT} id = id", "ON UPDATE")
        await self.refuses("UPDATE t SET n = n", "ON UPDATE")
        self.database.query("DROP TRIGGER g", self.trigger("AFTER INSERT", "SET @n = NEW.n;"))
        await self.commits(f"{self.UPSERT} id = id")

    async def test_own_value_of_the_time_keeps_the_clock_from_a_trigger_and_from_returning(self):
        audit = self.trigger("AFTER UPDATE", "INSERT INTO u VALUES (NEW.at);")
        await self.launch_with(self.TABLE, "CREATE TABLE u (at TIMESTAMP NULL)", audit, tables=("t", "u"))
        await self.commits(*[f"{self.UPSERT} at = at RETURNING at"] * 2)
        self.assertEqual(self.database.query(f"SELECT at = {DAY} FROM u"), [(1,)])

    async def test_statement_that_can_read_the_new_time_causes_on_update(self):
        await self.launch_with(self.TABLE, "CREATE TABLE u (at TIMESTAMP NULL)", tables=("t", "u"))
        await self.refuses(f"{self.UPSERT} id = id RETURNING at", "ON UPDATE")
        await self.refuses("UPDATE t STRAIGHT_JOIN u SET t.n = t.n, u.at = t.at", "ON UPDATE")

    async def test_constraint_or_generated_column_that_reads_the_new_time_causes_on_update(self):
        for addition in "CHECK (AT > 0)", "CHECK (at IS NULL OR n > 0)", "later INT AS (at IS NULL)":
            await self.launch_with(self.TABLE, f"ALTER TABLE t ADD {addition}")
            await self.refuses("UPDATE t SET n = n", "ON UPDATE")
        await self.launch_with(self.TABLE, "ALTER TABLE t ADD CHECK (n > 0), ADD twice INT AS (2 * n)")
        await self.commits("UPDATE t SET n = n")

    async def test_variable_that_is_named_like_a_column_causes_on_update(self):
        stamped = "CREATE TABLE u (total INT, at TIMESTAMP(6) NULL ON UPDATE CURRENT_TIMESTAMP(6))"
        body = "DECLARE total INT DEFAULT 5; UPDATE u SET total = total;"
        await self.launch_with(
            "CREATE TABLE t (id INT)", stamped, self.trigger("AFTER INSERT", body), tables=("t", "u")
        )
        await self.refuses("INSERT INTO t VALUES (1)", "ON UPDATE")


class ParameterTests(unittest.SynchronousTestCase):
    def test_parameter_that_may_be_stored_as_a_blank_is_no_value(self):
        zeros = False, -0.0, 1e-320, Decimal(0), Decimal("0.00"), Decimal("0E+3"), "0e0", "+.0 ", "0." + "0" * 400 + "1"
        for value in *zeros, float("nan"), b"", b" \0", "\u200b", "\u0640", "\u3164", [], object():
            self.assertNotIn(token_of(value), (NUMBER, TEXT), value)

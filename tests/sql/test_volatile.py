"""The start's warning about defaults and triggers whose values differ between nodes."""

from __future__ import annotations

import re

from twisted.trial import unittest

from tests.sql.support import SqlCase, for_dialects, replicating
from txvbcast.sql.volatile import volatile_source


class SourceTests(unittest.SynchronousTestCase):
    def test_clocks_sequences_and_random_numbers_are_found(self):
        for dialect, sql, source in (
            ("sqlite", "SET at = DATETIME('NOW', 'localtime')", "'NOW'"),
            ("sqlite", 'SET at = date("now")', "'now'"),
            ("sqlite", "unixepoch('subsec')", "unixepoch"),
            ("sqlite", "strftime('%s')", "strftime"),
            ("sqlite", "SET a = '\\', b = hex(randomblob(4)), c = ''", "randomblob"),
            ("postgresql", "-- it's late\nNEW.at = pg_catalog.now (); RAISE 'x'", "now"),
            ("postgresql", "NEW.at := 'now';", "'now'"),
            ("postgresql", "NEW.n = NEW.a # nextval('s')", "nextval"),
            ("postgresql", "uuid_generate_v4()", "uuid_generate_v4"),
            ("postgresql", "moddatetime", "moddatetime"),
            ("mariadb", "SET NEW.a = 'it\\'s', NEW.n = NEXT VALUE FOR s, NEW.b = ''", "NEXT VALUE FOR"),
            ("mariadb", "SET NEW.at = UTC_TIMESTAMP", "UTC_TIMESTAMP"),
            ("mariadb", "SET NEW.at = UNIX_TIMESTAMP()", "UNIX_TIMESTAMP"),
        ):
            self.assertEqual(volatile_source(dialect, sql), source, sql)

    def test_names_strings_comments_and_conversions_are_not_mistaken(self):
        for dialect, sql in (
            ("sqlite", "SET day = date(NEW.at), year = strftime('%Y', NEW.at), zero = date('2020-01-01')"),
            ("sqlite", "INSERT INTO random_picks(identity) VALUES (NEW.identity) /* not\nrandom() */"),
            ("postgresql", "RAISE 'not now()'; -- now()"),
            ("postgresql", "'now'::character varying"),
            ("postgresql", 'NEW."current_date" = NEW.at::time(0)'),
            ("mariadb", "SET NEW.n = UNIX_TIMESTAMP(NEW.at) # NOW()"),
        ):
            self.assertEqual(volatile_source(dialect, sql), "", sql)


class TriggerCase(SqlCase):
    def trigger(self, name, table, value):
        table = table.upper() if self.dialect == "sqlite" else table  # its catalog keeps this spelling
        head = f"CREATE TRIGGER {name} BEFORE UPDATE ON {table} FOR EACH ROW"
        function = f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS"
        return self.pick(
            sqlite=f"{head} BEGIN UPDATE {table} SET owner = {value}; END",
            postgresql=f"{function} $$BEGIN NEW.owner = {value}; RETURN NEW; END$$; {head} EXECUTE FUNCTION {name}()",
            mariadb=f"{head} SET NEW.owner = {value}",
        )

    def named(self):
        (warning,) = self.logged
        return re.findall(r"(\w+) '(\w+)' of table '(\w+)'", warning)


@for_dialects(globals())
class StartWarning(TriggerCase):
    async def test_one_warning_names_the_defaults_and_triggers_of_the_listed_tables(self):
        database = self.seats(
            "CREATE TABLE t (owner TEXT, at TIMESTAMP DEFAULT CURRENT_TIMESTAMP)",
            "CREATE TABLE unlisted (owner TEXT)",
            self.trigger("clock", "seats", "CURRENT_TIMESTAMP"),
            self.trigger("dice", "t", "RAND()" if self.dialect == "mariadb" else "random()"),
            self.trigger("other", "unlisted", "CURRENT_TIMESTAMP"),
        )
        await self.start(database, replicating("seats", "t"))
        self.assertEqual(self.named(), [("trigger", "clock", "seats"), ("trigger", "dice", "t"), ("column", "at", "t")])

    async def test_deterministic_trigger_gets_no_warning(self):
        await self.start(self.seats(self.trigger("steady", "seats", "'it''s not now()'")))
        self.assertEqual(self.logged, [])


@for_dialects(globals(), "postgresql")
class Catalog(TriggerCase):
    async def test_triggers_of_partitions_are_named_once_and_disabled_ones_are_not(self):
        database = self.seats(
            "CREATE TABLE t (owner TEXT) PARTITION BY LIST (owner); CREATE TABLE part PARTITION OF t DEFAULT",
            *(self.trigger(name, table, "now()") for name, table in (("a", "t"), ("b", "part"), ("c", "part"))),
            "ALTER TABLE part DISABLE TRIGGER c",
        )
        await self.start(database, replicating("t"))
        self.assertEqual(self.named(), [("trigger", "a", "t"), ("trigger", "b", "t")])

    async def test_role_that_may_not_read_functions_starts(self):
        database = self.seats(
            "CREATE ROLE blind LOGIN; GRANT CREATE ON SCHEMA public TO blind; GRANT ALL ON seats TO blind",
            "REVOKE SELECT ON pg_proc FROM PUBLIC",
        )
        manager, starting = self.launch(self.server.url_of(database.name, "blind"))
        await starting
        self.assertEqual(manager.context.outages, [])

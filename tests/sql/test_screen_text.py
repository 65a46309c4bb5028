"""The analysis of SQL accepts any text, and its cache does not depend on a statement's values."""

from random import Random
from uuid import UUID

from twisted.trial import unittest

from tests.sql.servers import DIALECTS
from txvbcast.sql.given import Given
from txvbcast.sql.literals import EMPTY, ZERO
from txvbcast.sql.tokens import outline, tokenize
from txvbcast.sql.triggers import after_triggers, effects_of, read_trigger
from txvbcast.sql.volatile import compared_words, volatile_source
from txvbcast.sql.writes import NULL, writes_in

WORDS = """insert into t values update set delete from using merge when then else end if case with as select ( ) ( )
() , , ; ; = := :: new.a old.a tg_op 'now' 1 0 null default is not and or do key on begin return raise for loop date
coalesce join returning overriding * . ' " ` [ ] $$ /* -- < : %s distinct tablesample of execute
'' nullif isnull in call where"""


class OutlineTests(unittest.SynchronousTestCase):
    def test_values_and_the_number_of_rows_do_not_change_an_outline(self):
        def insert(*numbers):
            return "INSERT INTO t1 VALUES " + ", ".join(f"({n}, lower('it''s ({n}'), {n}.5)" for n in numbers)

        for dialect in DIALECTS:
            self.assertEqual(outline(dialect, insert(7, 8)), outline(dialect, insert(*range(1, 1000))))
            self.assertEqual(
                outline(dialect, "SELECT %s, %s", (5, "a")), outline(dialect, "SELECT %s, %s", (7.5, b"b"))
            )
            self.assertEqual(len({outline(dialect, "SELECT %s", [UUID(int=n * 7**40)]) for n in range(1, 999)}), 1)

    def test_unterminated_literal_or_comment_extends_to_the_end(self):
        """Otherwise the search would begin again at each later opening, and a long statement would take hours."""
        openings = {"sqlite": "' /* [", "postgresql": "' E'\\' /* /*/* $a$", "mariadb": "'\\' \"\\\" /*"}
        for dialect in DIALECTS:
            for opening in openings[dialect].split():
                for end in ("", "\\"):
                    tokens = tokenize(outline(dialect, f"SELECT {opening} , current_date , {end}"))
                    self.assertEqual(volatile_source(dialect, tokens), "", (dialect, opening))

    def test_any_text_is_analysed_without_an_error(self):
        random, words = Random(0), WORDS.split()
        for _ in range(3000):
            dialect, verb = random.choice(DIALECTS), random.choice(words[:11])
            sql = " ".join([verb, *random.choices(words, k=random.randrange(12))])
            tokens = tokenize(outline(dialect, sql, [None]))
            self.assertIsInstance(volatile_source(dialect, tokens), str)
            self.assertTrue(all(name for name, _ in compared_words(tokens)))
            self.assertTrue(all(write.values(["a"]) is not None for write in writes_in(dialect, tokens)))
            trigger = read_trigger(dialect, "g", f"BEFORE UPDATE ON t WHEN {sql}", sql.partition(" ")[2])
            given = after_triggers([trigger], "update", {}, Given({"a": frozenset({NULL, EMPTY, ZERO})}))
            self.assertIsInstance(
                effects_of(dialect, trigger, "update", {}, given, lambda write: write.table == "t").source, str
            )

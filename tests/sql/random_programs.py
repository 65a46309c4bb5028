"""Random payloads that write, read, fail and veto. Their results contain everything that ``apply`` has seen."""

import json
from contextlib import suppress

from txvbcast.sql import SqlManager, Veto

TABLES = ("items", "parts", "changes")
_TOP = "(SELECT MAX(id) FROM items WHERE area = o.area)"
_TABLES = (
    "CREATE TABLE items (area INT, id INT, amount INT NOT NULL CHECK (amount >= 0), note TEXT, PRIMARY KEY (area, id))",
    "CREATE TABLE parts (area INT, item INT, FOREIGN KEY (area, item) REFERENCES items (area, id) ON DELETE CASCADE)",
    "CREATE TABLE changes (area INT, amount INT)",
    "INSERT INTO items VALUES " + ", ".join(f"({area}, {k}, 5, '')" for area in range(6) for k in range(3)),
    f"CREATE VIEW totals AS SELECT area, COUNT(*) AS n, {_TOP} AS top FROM items o GROUP BY area",
)
_TRIGGER = "CREATE TRIGGER noting AFTER UPDATE ON items FOR EACH ROW"
_NOTE = "INSERT INTO changes VALUES (NEW.area, NEW.amount)"
_STOCK = "(SELECT COALESCE(SUM(amount), 0) % 100 FROM items WHERE area = a)"
SCHEMAS = {
    "sqlite": (*_TABLES, f"{_TRIGGER} BEGIN {_NOTE}; END"),
    "mariadb": (
        *_TABLES,
        f"{_TRIGGER} {_NOTE}",
        "CREATE VIEW masks AS SELECT (SELECT 0x31) + 0 AS mask",  # 49, but 1 under the rules of stored programs
        f"CREATE FUNCTION stock(a INT) RETURNS INT READS SQL DATA RETURN {_STOCK}",
        "CREATE FUNCTION noted(a INT) RETURNS INT BEGIN INSERT INTO changes VALUES (a, -1); RETURN ROW_COUNT(); END",
    ),
    "postgresql": (
        *_TABLES,
        f"CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {_NOTE}; RETURN NULL; END $$",
        f"{_TRIGGER} EXECUTE FUNCTION note()",
        f"CREATE FUNCTION stock(a INT) RETURNS INT LANGUAGE sql AS 'SELECT {_STOCK}'",
        "CREATE FUNCTION noted(a INT) RETURNS INT LANGUAGE sql AS 'INSERT INTO changes VALUES (a, -1) RETURNING 1'",
    ),
}
_NOTES = (None, "", "a;b", "it's", '"', "\\", "\\'; END", "-- x", "/*", "%s", "é😀", "a\nb", "`", "RETURNING", "#")
_UPSERT = "INSERT INTO items VALUES (%s, %s, 5, %s) ON "
_UPSERTS = {
    "sqlite": _UPSERT + "CONFLICT DO UPDATE SET amount = 5",
    "postgresql": _UPSERT + "CONFLICT (area, id) DO UPDATE SET amount = 5",
    "mariadb": _UPSERT + "DUPLICATE KEY UPDATE amount = 5",
}
_OTHER_WRITES = {
    "sqlite": "REPLACE INTO items VALUES (%s, %s, 2, %s)",
    "postgresql": _UPSERT + "CONFLICT DO NOTHING",
    "mariadb": "INSERT IGNORE INTO items VALUES (%s, %s, 2, %s)",
}
_FUNCTION_CALLS = (
    "INSERT INTO changes VALUES ({area}, stock(%s))",
    "UPDATE parts SET item = item WHERE area = {area} AND item < stock(%s)",
    "SELECT noted({area}), stock(%s)",
)
#: Statements with views, stored functions and modifiers. Their one parameter is the area.
_SPECIAL = {
    "sqlite": ("UPDATE OR IGNORE items SET amount = amount - 3 WHERE area = %s",),
    "postgresql": (*_FUNCTION_CALLS, "UPDATE ONLY items SET amount = amount + 1 WHERE area = %s"),
    "mariadb": (
        *_FUNCTION_CALLS,
        "INSERT INTO changes SELECT %s, mask FROM masks",
        "SELECT mask, %s FROM masks",
        "INSERT HIGH_PRIORITY INTO changes VALUES (%s, (SELECT 0x32) + 0)",
        "REPLACE LOW_PRIORITY INTO items VALUES (%s, 4, 3, 'low')",
        "UPDATE LOW_PRIORITY IGNORE items SET amount = amount - 3 WHERE area = %s ORDER BY id LIMIT 2",
        "DELETE QUICK IGNORE FROM parts WHERE area = %s ORDER BY item LIMIT 1",
        "SELECT DISTINCT SQL_BUFFER_RESULT amount FROM items WHERE area = %s ORDER BY 1 LOCK IN SHARE MODE",
        "SELECT id FROM items WHERE area = %s ORDER BY id LIMIT 1 ROWS EXAMINED 100",
    ),
}
_VIEW_READS = (
    "SELECT n, top FROM totals WHERE area = %s",
    "INSERT INTO changes SELECT area, n FROM totals WHERE area = %s",
)


def draw_program(random, dialect, area, error_share, is_voted):
    """Return a payload that uses only the rows of one area, which is its key.

    :param is_voted: whether it may have an invalid statement, which in a commit would cause an outage.
    """
    steps = []
    for _ in range(random.randrange(1, 6)):
        item, note = random.randrange(5), random.choice(_NOTES)
        sound = [
            (_UPSERTS[dialect], [area, item, note]),
            (_UPSERTS[dialect], [area, item, note]),
            ("UPDATE items SET amount = amount + %s WHERE area = %s AND id >= %s", [random.randrange(2), area, item]),
            ("update items SET note = %s WHERE area = %s AND id = %s;", [note, area, item]),
            ("UPDATE items SET note = %s WHERE area = %s -- a comment", [note, area]),
            (f"UPDATE items SET amount = amount - -1 WHERE area = {area} AND id = {item}", None),
            ("INSERT INTO parts SELECT area, id FROM items WHERE area = %s AND id <= %s", [area, item]),
            (_OTHER_WRITES[dialect], [area, item, note]),
            ("DELETE FROM items WHERE area = %s AND id = %s", [area, item]),
            ("DELETE FROM parts WHERE area = %s AND item = %s RETURNING item", [area, item]),
            ("SELECT id, amount + 1, note FROM items WHERE area = %s ORDER BY id", [area]),
            ("/* count */ SELECT COUNT(*) AS n FROM changes WHERE area = %s", [area]),
            (random.choice(_VIEW_READS), [area]),
            *((random.choice(_SPECIAL[dialect]).format(area=area), [area]) for _ in range(4)),
        ]
        doubtful = [
            ("INSERT INTO items VALUES (%s, %s, 1, %s)", [area, item, note]),
            ("INSERT INTO parts VALUES (%s, %s)", [area, item]),
            ("UPDATE items SET amount = amount - 6 WHERE area = %s", [area]),
            ("UPDATE items SET amount = %s WHERE area = %s", [None, area]),
            *[("REPLACE DELAYED INTO changes VALUES (%s, 1)", [area])] * (is_voted and dialect == "mariadb"),
        ]
        sql, parameters = random.choice(doubtful if random.random() < error_share else sound)
        use = random.choice(["", "", "", "", "read", "read", "catch", "many", "count many" if error_share else ""])
        steps.append((sql, parameters, use))
    ending = "raise" if random.random() < error_share else random.choice(["", "", "", "", "", "", "veto"])
    return json.dumps([area, steps, ending]).encode()


class Programs(SqlManager):
    """Runs the payloads of :func:`draw_program`."""

    plugin = "programs"
    tables = TABLES

    def keys(self, payload):
        return json.loads(payload)[:1]

    def apply(self, cursor, payload):
        _, steps, ending = json.loads(payload)
        seen = []
        for sql, parameters, use in steps:
            try:
                if use.endswith("many"):
                    cursor.executemany(sql, [parameters] * 2)
                else:
                    cursor.execute(sql, parameters)
            except Exception as error:
                if use == "catch":
                    raise Veto(f"{type(error).__name__} after {seen}") from error
                raise
            with suppress(AttributeError):
                parameters.clear()  # an application may use its list again
            if use in ("read", "count many"):
                seen.append((cursor.rowcount, [each[0] for each in cursor.description or ()], cursor.fetchall()))
        if ending:
            raise Veto(f"no after {seen}") if ending == "veto" else ZeroDivisionError("planted")
        return repr(seen).encode()

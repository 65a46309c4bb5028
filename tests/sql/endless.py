"""A query that does not end on any kind of database."""

from typing import Any

#: It joins a short recursion with itself, because MariaDB limits a long one, and PostgreSQL would fill its disk.
#: The outer joins fix the order, so that PostgreSQL stores no partial result, which would fill its disk.
ENDLESS = (
    "WITH RECURSIVE endless(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM endless WHERE n < 500) "
    "SELECT max(a.n + b.n + c.n + d.n) FROM endless a LEFT JOIN endless b ON a.n + b.n > 0 "
    "LEFT JOIN endless c ON a.n + b.n + c.n > 0 LEFT JOIN endless d ON a.n + b.n + c.n + d.n > 0"
)


def running_endless(database: Any) -> int:
    """Return how many sessions of a server run :data:`ENDLESS`. SQLite has no server that could continue one."""
    source = {
        "postgresql": "pg_stat_activity WHERE state = 'active' AND query",
        "mariadb": "information_schema.processlist WHERE info",
    }.get(database.server.dialect)
    return database.query(f"SELECT count(*) FROM {source} LIKE 'WITH RECURSIVE endless%'")[0][0] if source else 0

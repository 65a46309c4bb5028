"""The workload of the comparison with Galera. Nodes load a copy of this file as a plugin, so it imports no test."""

from typing import Any

from txvbcast.sql import Cursor, SqlManager

ACCOUNTS = 10_000
SCHEMA = (
    "CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL DEFAULT 0)",
    "CREATE TABLE transfers (id BIGINT PRIMARY KEY, source INT NOT NULL, target INT NOT NULL)",
    "INSERT INTO accounts (id) VALUES " + ", ".join(f"({account})" for account in range(ACCOUNTS)),
)


def transfer(cursor: Any, number: int, source: int, target: int) -> None:
    """Move one unit, and record that. The accounts are updated in the order of their IDs, which prevents deadlocks."""
    for account in sorted((source, target)):
        change = 1 if account == target else -1
        cursor.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", (change, account))
    cursor.execute("INSERT INTO transfers VALUES (%s, %s, %s)", (number, source, target))


class Transfers(SqlManager):
    """A payload is ``NUMBER SOURCE TARGET``. Its accounts are its keys, as they would be if overdrafts were vetoed."""

    plugin = "transfers"
    tables = ("accounts", "transfers")
    group_commit = True

    def keys(self, payload: bytes) -> list[bytes]:
        return payload.split()[1:]

    def apply(self, cursor: Cursor, payload: bytes) -> None:
        transfer(cursor, *map(int, payload.split()))

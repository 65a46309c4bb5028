"""The workload of the comparison with Galera. Nodes load a copy of this file as a plugin, so it imports no test."""

from typing import Any

from txvbcast.sql import Cursor, SqlManager, Veto

ACCOUNTS = 10_000
SCHEMA = (
    "CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL DEFAULT 0)",
    "CREATE TABLE transfers (id BIGINT PRIMARY KEY, source INT NOT NULL, target INT NOT NULL)",
    "INSERT INTO accounts (id) VALUES " + ", ".join(f"({account})" for account in range(ACCOUNTS)),
)
#: A transfer writes at once, reads a balance first, or does that and is then vetoed in one of 20 cases.
BLIND, READING, VETOING = range(3)


def transfer(cursor: Any, variant: int, number: int, source: int, target: int) -> None:
    """Move one unit, and record that. The accounts are updated in the order of their IDs, which prevents deadlocks."""
    if variant != BLIND:
        cursor.execute("SELECT balance FROM accounts WHERE id = %s FOR UPDATE", (min(source, target),))
        (balance,) = cursor.fetchone()
        if variant == VETOING and number % 20 == 0:
            raise Veto(f"the balance is {balance}")
    for account in sorted((source, target)):
        change = 1 if account == target else -1
        cursor.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", (change, account))
    cursor.execute("INSERT INTO transfers VALUES (%s, %s, %s)", (number, source, target))


class Transfers(SqlManager):
    """A payload is ``VARIANT NUMBER SOURCE TARGET``. Its accounts are its keys, as a check for overdrafts needs."""

    plugin = "transfers"
    tables = ("accounts", "transfers")
    group_commit = True

    def keys(self, payload: bytes) -> list[bytes]:
        return payload.split()[2:]

    def apply(self, cursor: Cursor, payload: bytes) -> None:
        transfer(cursor, *map(int, payload.split()))

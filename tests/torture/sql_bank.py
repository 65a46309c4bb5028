"""A bank on :class:`~txvbcast.sql.SqlManager` whose rule spans rows, so that write skew would break it."""

import os
from enum import StrEnum

from tests.sql.endless import ENDLESS
from txvbcast.sql import Cursor, SqlManager, Veto

#: The table ``transfers`` has no key, so that it shows a transfer that was applied twice.
SCHEMA = (
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance BIGINT NOT NULL)",
    "CREATE TABLE transfers (reference VARCHAR(32), source INTEGER, target INTEGER, amount INTEGER, funds BIGINT)",
    "CREATE TABLE ballast (filler TEXT)",
)
#: A payload that needs a megabyte of disk space, and changes nothing.
BALLAST = b"ballast"
#: A payload whose query does not end.
ENDLESS_VOTE = b"endless"
#: The environment variable that turns group commit on in the nodes that a torture starts.
GROUP_COMMIT = "TORTURE_GROUP_COMMIT"
#: With this value, it does so only in those with an odd ID. A node's group ID has the same parity.
MIXED = "mixed"


class Variant(StrEnum):
    """The ways in which an application might have written a transfer."""

    CORRECT = "correct"
    NO_KEYS = "keyless"  # as the manual advises for hot rows
    WRONG_KEYS = "miskeyed"  # it overlooks the source's partner
    RAISING = "raising"  # it does so too, and raises an exception instead of a veto


class PlantedError(Exception):
    """The exception of :attr:`Variant.RAISING`, which the audit expects in the logs."""


def partner(account: int) -> int:
    """Return the other account of a pair: 1 and 2, 3 and 4, and so on."""
    return account + 1 if account % 2 else account - 1


class SqlBank(SqlManager):
    """Accounts that may be overdrawn, as long as the sum of each pair is not negative.

    A payload is ``REFERENCE SOURCE TARGET AMOUNT VARIANT``. Its result is the sum of the source's pair before the
    transfer, which is also stored as ``funds``.
    """

    plugin = "sql-bank"
    tables = ("accounts", "transfers", "ballast")
    group_commit = GROUP_COMMIT in os.environ and (os.environ[GROUP_COMMIT] != MIXED or os.getgid() % 2 == 1)

    def keys(self, payload: bytes) -> list[int]:
        words = payload.decode().split()
        if len(words) == 1 or words[-1] == Variant.NO_KEYS:
            return []
        source, target = int(words[1]), int(words[2])
        return [source, partner(source), target] if words[-1] == Variant.CORRECT else [source, target]

    def apply(self, cursor: Cursor, payload: bytes) -> bytes | None:
        if payload == BALLAST:
            return _write_ballast(cursor)
        if payload == ENDLESS_VOTE:
            return b"%d" % cursor.execute(ENDLESS).fetchone()
        reference, *numbers, variant = payload.decode().split()
        source, target, amount = map(int, numbers)
        cursor.execute("SELECT balance FROM accounts WHERE id IN (%s, %s)", (source, partner(source)))
        funds = sum(balance for (balance,) in cursor)
        cursor.execute("UPDATE accounts SET balance = balance - %s WHERE id = %s", (amount, source))
        if funds < amount:  # after a write, which the veto must undo
            error = PlantedError if variant == Variant.RAISING else Veto
            raise error(f"account {source} and its partner have only {funds}")
        cursor.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", (amount, target))
        cursor.execute("INSERT INTO transfers VALUES (%s, %s, %s, %s, %s)", (reference, source, target, amount, funds))
        return b"%d" % funds


def _write_ballast(cursor: Cursor) -> None:
    cursor.execute("INSERT INTO ballast VALUES (%s)", ("x" * 1000,))
    for _ in range(10):
        cursor.execute("INSERT INTO ballast SELECT filler FROM ballast")
    cursor.execute("DELETE FROM ballast")

"""The bank's SQL. Every method blocks, and can be repeated on a new connection if the old one was lost during it."""

import re
import uuid
from typing import Any

import psycopg
from psycopg.errors import LockNotAvailable, OutOfMemory

from txvbcast.interfaces import Refused, Tx

OK = "ok"
MALFORMED = "the payload must be REFERENCE SOURCE TARGET AMOUNT, such as 'rent 1 2 30'"

# A vote never waits for a lock, whose holder may itself be waiting for this transaction on another node.
BEGIN_AND_LOCK = """
    BEGIN;
    LOCK accounts, transfers IN ROW EXCLUSIVE MODE NOWAIT;
    SELECT FROM accounts WHERE id IN (%s, %s) FOR UPDATE NOWAIT;
"""
RECORD = "UPDATE progress SET (applied_seq, seq, index) = (%s, %s, %s), result = %s, gid = %s"
TRANSFER_AND_RECORD = """
    UPDATE progress SET (applied_seq, seq, index) = (%s, %s, %s), result = transfer(%s, %s, %s, %s), gid = NULL
    RETURNING result
"""
# The server encodes and decodes snapshots. A Python thread would compete with the reactor for the interpreter.
DUMP = """
    SELECT json_build_object(
        'accounts', array(SELECT a FROM accounts a ORDER BY id),
        'transfers', array(SELECT t FROM transfers t ORDER BY reference, source, target, amount),
        'last', json_build_object('seq', seq, 'index', index, 'result', result)
    )::text FROM progress
"""
LOAD = """
    CREATE TEMPORARY TABLE dump ON COMMIT DROP AS SELECT %s::json AS state;
    TRUNCATE accounts, transfers, progress;
    INSERT INTO accounts SELECT a.* FROM dump, json_populate_recordset(NULL::accounts, state->'accounts') a;
    INSERT INTO transfers SELECT t.* FROM dump, json_populate_recordset(NULL::transfers, state->'transfers') t;
    INSERT INTO progress SELECT p.* FROM dump, json_populate_record(NULL::progress, state->'last') p;
"""


def parse(payload: bytes) -> tuple[str, int, int, int] | None:
    """Return a transfer's reference, source, target and amount, or None if the payload is malformed."""
    found = re.fullmatch(rb"([\w-]{1,64}) (\d{1,9}) (\d{1,9}) (\d{1,9})", payload)
    return (found[1].decode(), int(found[2]), int(found[3]), int(found[4])) if found else None


class Ledger:
    """One connection to the tables of ``schema.sql``. It suffices, as a prepared transaction leaves its session."""

    def __init__(self, dsn: str) -> None:
        self._dsn = dsn
        self._connection: psycopg.Connection[Any] | None = None
        self._gids: dict[tuple[str, int], str] = {}  # PostgreSQL's names for the transactions that have our yes vote
        self._last = 0, 0  # the seq and index of the last committed transaction

    def connect(self) -> None:
        """Connect unless connected, and settle the transactions that a crash or a lost connection left prepared."""
        if self._connection is not None:
            return
        self._connection = psycopg.connect(
            self._dsn, autocommit=True, cursor_factory=psycopg.ClientCursor, client_encoding="utf8"
        )
        if self._row("SHOW max_prepared_transactions") == ("0",):
            raise psycopg.OperationalError("max_prepared_transactions is 0; raise it and restart PostgreSQL")
        self._sql("SELECT pg_advisory_lock(1)")  # the previous session may still be running its last statement
        seq, index, decided = self._row("SELECT seq, index, gid FROM progress")
        if (seq, index) < self._last:
            raise psycopg.OperationalError("the database has lost commits; restart the node to replay them")
        self._last = seq, index
        prepared = {gid for (gid,) in self._sql("SELECT gid FROM pg_prepared_xacts WHERE database = current_catalog")}
        self._gids = {key: gid for key, gid in self._gids.items() if gid in prepared and gid != decided}
        for gid in prepared - set(self._gids.values()):
            self._sql("COMMIT PREPARED %s" if gid == decided else "ROLLBACK PREPARED %s", gid)

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def applied_seq(self) -> int:
        return int(self._row("SELECT applied_seq FROM progress")[0])

    def prepare(self, tx: Tx) -> bool | Refused:
        """Carry out a transfer without committing it, so that its accounts stay locked, or refuse it."""
        if (transfer := parse(tx.payload)) is None:
            return Refused(MALFORMED)
        try:
            self._sql(BEGIN_AND_LOCK, *transfer[1:3])
            (result,) = self._row("SELECT transfer(%s, %s, %s, %s)", *transfer)
            if result == OK:
                gid = uuid.uuid4().hex  # tx.flight can recur
                self._sql("PREPARE TRANSACTION %s", gid)
                self._gids[tx.flight, tx.index] = gid
                return True
            refusal = Refused(result)
        except LockNotAvailable:
            refusal = Refused("an account is locked", retry=True)
        except OutOfMemory:
            refusal = Refused("too many transactions are prepared", retry=True)
        self._sql("ROLLBACK")
        return refusal

    def commit(self, tx: Tx) -> str:
        """Apply a transfer exactly once, whether or not it is prepared, and return its result."""
        if (tx.seq, tx.index) <= self._last:
            self.abort(tx)
            return str(self._row("SELECT result FROM progress")[0]) if (tx.seq, tx.index) == self._last else ""
        position = tx.seq - 1, tx.seq, tx.index  # the entry may have further transactions
        if gid := self._gids.get((tx.flight, tx.index)):
            result = OK
            self._sql(RECORD, *position, result, gid)  # after a crash from here on, connect() completes the commit
            self._sql("COMMIT PREPARED %s", gid)
            del self._gids[tx.flight, tx.index]
        elif transfer := parse(tx.payload):
            (result,) = self._row(TRANSFER_AND_RECORD, *position, *transfer)
        else:
            result = MALFORMED
            self._sql(RECORD, *position, result, None)
        self._last = tx.seq, tx.index
        return result

    def abort(self, tx: Tx) -> None:
        if gid := self._gids.pop((tx.flight, tx.index), None):
            self._sql("ROLLBACK PREPARED %s", gid)

    def dump(self) -> bytes:
        return str(self._row(DUMP)[0]).encode()

    def load(self, state: bytes, seq: int) -> None:
        self._last = 0, 0  # the snapshot may be older than the database
        self._sql("BEGIN")
        self._sql(LOAD, state.decode())
        last = self._row("UPDATE progress SET applied_seq = %s RETURNING seq, index", seq)
        self._sql("COMMIT")
        self._last = last

    def _row(self, query: str, *values: object) -> Any:
        return self._sql(query, *values).fetchone()

    def _sql(self, query: str, *values: object) -> psycopg.Cursor[Any]:
        assert self._connection is not None
        return self._connection.execute(query, values)

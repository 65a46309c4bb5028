"""The bank's SQL. Every method blocks, and can be repeated on a new connection if the old one was lost during it."""

import re
import uuid

from psycopg import DataError, IntegrityError, OperationalError
from psycopg.errors import LockNotAvailable, OutOfMemory, RaiseException

from txvbcast.interfaces import Refused, Tx

from .session import Owner, Session

OK = "ok"
MALFORMED = "the payload must be REFERENCE SOURCE TARGET AMOUNT, such as 'rent 1 2 30'"
#: The errors that a transfer causes in every database. Any other error is an outage of this one.
VETOES = DataError, IntegrityError, RaiseException
READ_ONLY = "the database is read-only"
REPLACED = "another session has replaced the table progress; if it has loaded an older dump, restart the node"

# A vote never waits for a lock, whose holder may itself be waiting for this transaction on another node.
BEGIN_AND_LOCK = """
    BEGIN;
    LOCK accounts, transfers IN ROW EXCLUSIVE MODE NOWAIT;
    SELECT FROM accounts WHERE id IN (%s, %s) FOR UPDATE NOWAIT;
"""
TRANSFER = "SELECT transfer(%s, %s, %s, %s), (SELECT balance FROM accounts WHERE id = %s)"  # the balance before it
# The xmin of a row changes whenever anybody writes it. A commit thus has no effect on a database that was replaced.
RECORD = """
    UPDATE progress SET (applied_seq, seq, index) = (%s, %s, %s), result = %s, gid = %s
    WHERE xmin = %s RETURNING result, xmin
"""
TRANSFER_AND_RECORD = """
    UPDATE progress SET (applied_seq, seq, index) = (%s, %s, %s), result = transfer(%s, %s, %s, %s), gid = NULL
    WHERE xmin = %s RETURNING result, xmin
"""
CHECK = "SELECT applied_seq, result, current_setting('transaction_read_only') FROM progress WHERE xmin = %s"
# A restore of a dump creates the primary key last, after all rows.
POSITION = """
    SELECT seq, index, gid, xmin FROM progress
    WHERE EXISTS (SELECT FROM pg_index WHERE indrelid = 'accounts'::regclass AND indisprimary)
"""
# A dump omits prepared transactions, so it can hold a decision without its effect. The source account then still has
# the balance that the gid names. The position steps back, so that the node's replay repeats the transfer.
FORGET_LOST_DECISION = """
    UPDATE progress SET index = index - 1, result = '', gid = NULL FROM accounts
    WHERE id = nullif(split_part(gid, '/', 2), '')::integer AND balance::text = split_part(gid, '/', 3)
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
    """One connection to the tables of ``schema.sql``. It suffices, as a prepared transaction leaves its session.

    Loading a dump does not end the connection, so every method checks that nobody else has written the position. After
    an error, disconnect: the next connection finds out whether the database is still usable.
    """

    def __init__(self, dsn: str, owner: Owner | None = None) -> None:
        self._session = Session(dsn, owner)
        self._sql, self._row = self._session.sql, self._session.row
        self._gids: dict[tuple[str, int], str] = {}  # PostgreSQL's names for the transactions that have our yes vote
        self._last = 0, 0  # the seq and index of the last committed transaction
        self._expected: tuple[tuple[int, int], ...] = ()  # the positions that the database may have; empty if unknown
        self._xmin = ""  # the version of the row in progress
        self._failed_vote: Tx | None = None

    def connect(self) -> None:
        """Connect unless connected, and settle the transactions that a crash or a lost connection left prepared."""
        if self._session.is_open:
            return
        try:
            self._session.open()
            self._recover()
        except Exception:
            self.disconnect()
            raise

    def disconnect(self) -> None:
        self._session.close()

    def applied_seq(self) -> int:
        return self._check()[0]

    def prepare(self, tx: Tx) -> bool | Refused:
        """Carry out a transfer without committing it, so that its accounts stay locked, or refuse it."""
        self._failed_vote = tx
        outcome = self._prepare_transfer(tx.payload)
        self._check()  # afterwards, because a dump could be loaded between a check and the vote
        self._failed_vote = None
        if isinstance(outcome, Refused):
            return outcome
        self._gids[tx.flight, tx.index] = outcome
        return True

    def commit(self, tx: Tx) -> str:
        """Apply a transfer exactly once, whether or not it is prepared, and return its result."""
        if (tx.seq, tx.index) <= self._last:
            self.abort(tx)
            return self._check()[1] if (tx.seq, tx.index) == self._last else ""
        if (transfer := parse(tx.payload)) is None:
            return self._record(tx, RECORD, MALFORMED, None)
        if transfer[3] == 0:
            self.abort(tx)  # FORGET_LOST_DECISION could not tell whether its prepared transaction has committed
        if (gid := self._gids.get((tx.flight, tx.index))) is None:
            return self._record(tx, TRANSFER_AND_RECORD, *transfer)
        self._record(tx, RECORD, OK, gid)  # after a crash from here on, connect() completes the commit
        self._sql("COMMIT PREPARED %s", gid)
        del self._gids[tx.flight, tx.index]
        return OK

    def abort(self, tx: Tx) -> None:
        if gid := self._gids.pop((tx.flight, tx.index), None):
            self._sql("ROLLBACK PREPARED %s", gid)
        self._check()

    def dump(self) -> bytes:
        row = self._row(DUMP)
        self._check()
        return str(row[0]).encode()

    def load(self, state: bytes, seq: int) -> None:
        self._check()
        self._expected = ()  # the snapshot may be older than the database
        self._sql("BEGIN")
        self._sql(LOAD, state.decode())
        row = self._row("UPDATE progress SET applied_seq = %s RETURNING seq, index, xmin", seq)
        self._sql("COMMIT")
        self._set_position(row[:2], row[2])

    def _prepare_transfer(self, payload: bytes) -> str | Refused:
        """Return the name of the prepared transaction, or a refusal."""
        if (transfer := parse(payload)) is None:
            return Refused(MALFORMED)
        _, source, target, _ = transfer
        try:
            self._sql(BEGIN_AND_LOCK, source, target)
            result, balance = self._row(TRANSFER, *transfer, source)
            if result == OK:
                gid = f"{uuid.uuid4().hex}/{source}/{balance}"  # tx.flight can recur
                self._sql("PREPARE TRANSACTION %s", gid)
                return gid
            refusal = Refused(result)
        except LockNotAvailable:
            refusal = Refused("an account is locked", retry=True)
        except OutOfMemory:
            refusal = Refused("too many transactions are prepared", retry=True)
        except VETOES as error:
            refusal = Refused(str(error).partition("\n")[0])
        self._sql("ROLLBACK")
        return refusal

    def _recover(self) -> None:
        if self._row("SHOW max_prepared_transactions") == ("0",):
            raise OperationalError("max_prepared_transactions is 0; raise it and restart PostgreSQL")
        if self._row("SHOW transaction_read_only") == ("on",):
            raise OperationalError(READ_ONLY)
        _, decided, _ = self._read_position()
        prepared = {gid for (gid,) in self._sql("SELECT gid FROM pg_prepared_xacts WHERE database = current_catalog")}
        self._gids = {key: gid for key, gid in self._gids.items() if gid in prepared and gid != decided}
        for gid in prepared - set(self._gids.values()):
            self._sql("COMMIT PREPARED %s" if gid == decided else "ROLLBACK PREPARED %s", gid)
        if not self._gids:  # otherwise their locks have kept any dump out, and this could queue behind one for good
            self._sql(FORGET_LOST_DECISION)
        position, _, xmin = self._read_position()
        self._set_position(position, xmin)
        if self._failed_vote is not None:  # the outage lasts until votes work, even if queries do
            if isinstance(gid := self._prepare_transfer(self._failed_vote.payload), str):
                self._sql("ROLLBACK PREPARED %s", gid)
            self._failed_vote = None

    def _read_position(self) -> tuple[tuple[int, int], str | None, str]:
        """Return the stored position, its gid and its xmin, unless this process cannot continue from there."""
        rows = self._sql(POSITION).fetchall()
        if len(rows) != 1:
            raise OperationalError("the database is incomplete; stop the node, and load schema.sql or a whole dump")
        position, (gid, xmin) = rows[0][:2], rows[0][2:]
        if self._expected and position not in self._expected:
            if position < self._last:
                raise OperationalError("the database has lost commits; restart the node to replay them")
            raise OperationalError(
                "the database has commits that this process has not made; "
                "make sure that no other node uses it, and restart the node"
            )
        return position, gid, xmin

    def _set_position(self, position: tuple[int, int], xmin: str) -> None:
        self._last, self._expected, self._xmin = position, (position,), xmin

    def _record(self, tx: Tx, query: str, *values: object) -> str:
        """Store the position of a transaction with one of the ``RECORD`` queries, and return its result."""
        position = tx.seq, tx.index
        self._expected = self._last, position  # the response may get lost
        row = self._row(query, tx.seq - 1, *position, *values, self._xmin)  # the entry may have further transactions
        if row is None:
            raise OperationalError(REPLACED)
        self._set_position(position, row[1])
        return str(row[0])

    def _check(self) -> tuple[int, str]:
        """Return ``applied_seq`` and the last result, unless the database was replaced or is read-only."""
        if (row := self._row(CHECK, self._xmin)) is None:
            raise OperationalError(REPLACED)
        applied_seq, result, read_only = row
        if read_only == "on":
            raise OperationalError(READ_ONLY)
        return applied_seq, result

"""The absence history: a table of past absences, in the same database as the log.

The history only improves estimates of future absences. An error that affects only this table therefore loses history
records, but never fails the log.
"""

import json
from collections.abc import Iterable

import apsw
import msgspec

from txvbcast.core.base.inputs import PastAbsence
from txvbcast.node.absence.absence_records import ABSENCES_KEPT, PAUSES_KEPT, UNANNOUNCED, past_absence_of

#: This table does not affect the database's format number, because a version that lacks it ignores it.
SCHEMA = "CREATE TABLE IF NOT EXISTS absences (number INTEGER PRIMARY KEY, record TEXT NOT NULL)"

#: These errors roll back only their own statement. The transaction, including its log writes, continues.
_STATEMENT_ERRORS = (apsw.SQLError, apsw.ConstraintError)

#: The condition for the rows of unannounced pauses. ``outcome`` is the last field of a record.
_IS_PAUSE = f"""record GLOB '*"outcome": "{UNANNOUNCED}"}}'"""


def _encode(record: PastAbsence) -> str:
    fields = msgspec.structs.asdict(record)
    fields["outcome"] = fields.pop("outcome")  # see _IS_PAUSE
    return json.dumps(fields)  # unlike msgspec, it accepts strings with lone surrogates


def append(connection: apsw.Connection, records: Iterable[PastAbsence]) -> str:
    """Append ``records`` within the open transaction, and delete all but the latest absences and pauses.

    :returns: the error message if this failed, otherwise an empty string.
    :raises apsw.Error: the disk has failed, which also affects the log.
    """
    rows = [(_encode(record),) for record in records]
    try:
        connection.executemany("INSERT INTO absences (record) VALUES (?)", rows)
        for condition, kept in ((f"NOT {_IS_PAUSE}", ABSENCES_KEPT), (_IS_PAUSE, PAUSES_KEPT)):
            older = f"SELECT number FROM absences WHERE {condition} ORDER BY number DESC LIMIT -1 OFFSET ?"
            connection.execute(f"DELETE FROM absences WHERE number IN ({older})", (kept,))
    except _STATEMENT_ERRORS as error:
        return str(error)
    return ""


def read(connection: apsw.Connection) -> tuple[tuple[PastAbsence, ...], str]:
    """Return the readable records, oldest first, and the last decoding error or an empty string.

    :raises apsw.Error: the table cannot be read. It must then not be written either: a transaction that has touched a
        corrupt page cannot commit, and would lose its log writes too.
    """
    query = "SELECT CAST(record AS BLOB) FROM absences ORDER BY number DESC LIMIT ?"
    rows = connection.execute(query, (ABSENCES_KEPT + PAUSES_KEPT,)).fetchall()
    records: list[PastAbsence] = []
    problem = ""
    for (row,) in reversed(rows):
        try:
            records.append(past_absence_of(msgspec.json.decode(row if isinstance(row, bytes) else b"", type=dict)))
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            problem = str(error)
    return tuple(records), problem

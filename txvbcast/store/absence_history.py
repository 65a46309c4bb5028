"""The records of past absences: a table of its own beside the log, which is worth more.

The log decides what the cluster has promised; a record only makes the next estimate better.  So what is
wrong with this table alone costs the records and nothing else.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

import apsw
import msgspec

from txvbcast.core.inputs import PastAbsence
from txvbcast.node.absence_records import ABSENCES_KEPT

#: Not part of the log's format: programs that do not know the table leave it alone.
SCHEMA = "CREATE TABLE IF NOT EXISTS absences (number INTEGER PRIMARY KEY, record TEXT NOT NULL)"

#: These errors undo their own statement only: the transaction, with the log's part of it, goes on.
_OWN_FAULTS = (apsw.SQLError, apsw.ConstraintError)


def keep(connection: apsw.Connection, records: Iterable[PastAbsence]) -> str:
    """Append ``records`` within the transaction under way, and drop what is older than the latest ABSENCES_KEPT.

    :returns: why not all of that was done, or empty.
    :raises apsw.Error: the disk has failed, for the log too.
    """
    # This encoder takes any text, also one that is not Unicode.
    rows = [(json.dumps(msgspec.structs.asdict(record)),) for record in records]
    try:
        connection.executemany("INSERT INTO absences (record) VALUES (?)", rows)
        oldest = "SELECT max(number) - ? FROM absences"
        connection.execute(f"DELETE FROM absences WHERE number <= ({oldest})", (ABSENCES_KEPT,))
    except _OWN_FAULTS as error:
        return str(error)
    return ""


def read(connection: apsw.Connection) -> tuple[tuple[PastAbsence, ...], str]:
    """The records that are kept, oldest first, and what is wrong with others, or empty.

    :raises apsw.Error: the table cannot be read.  Then it must not be written either: a transaction that
        has touched a damaged page cannot be committed, not even the log's part of it.
    """
    query = "SELECT CAST(record AS BLOB) FROM absences ORDER BY number DESC LIMIT ?"
    rows = connection.execute(query, (ABSENCES_KEPT,)).fetchall()
    records: list[PastAbsence] = []
    problem = ""
    for (row,) in reversed(rows):
        try:
            records.append(msgspec.json.decode(row or b"", type=PastAbsence))
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            problem = str(error)
    return tuple(records), problem

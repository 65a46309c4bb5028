"""Send several statements to MariaDB before reading their replies. Each is a query of its own, as if it came alone.

This needs private names of PyMySQL. Its public API can only join statements into one text, with
``CLIENT.MULTI_STATEMENTS``. An open quote would then reach into the next statement, and ``apply`` could append a
``COMMIT`` to its own.
"""

import socket
from collections.abc import Callable, Sequence
from typing import Any, Final

import pymysql
from pymysql.constants import COMMAND

from txvbcast.sql.faults import Kind
from txvbcast.sql.session import Reply

#: The bytes before a statement: three for the length, the sequence number 0, and the command.
HEADER_BYTES: Final = 5
_QUERY: Final = bytes([0, COMMAND.COM_QUERY])


def capacity_of(connected: socket.socket) -> int:
    """Return how many bytes a socket accepts even if its peer reads nothing.

    A server stops reading while its replies are not read, so a longer pipeline could block both sides.
    """
    return connected.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2  # Linux keeps half for its bookkeeping


def run(connection: Any, statements: Sequence[str], classify: Callable[[Exception], Kind]) -> Reply:
    """Run statements of less than 16 MiB, and return the reply of the last. The others must have no rows.

    The server continues after an error, so autocommit must be off, and the caller must then roll back.

    :raises pymysql.MySQLError: the first error, unless a later one is of the kind ``SERVER``.
    """
    texts = [each.encode() for each in statements]
    connection._write_bytes(b"".join([(len(each) + 1).to_bytes(3, "little") + _QUERY + each for each in texts]))
    errors = []
    for number in range(1, len(texts) + 1):
        connection._next_seq_id = 1
        try:
            connection._read_query_result()
        except pymysql.MySQLError as error:
            if classify(error) is Kind.SERVER:
                # An interrupt ends only one statement, and the rest may be as slow. The next session evicts this one.
                if number < len(texts):
                    connection.close()
                raise
            errors.append(error)
    if errors:
        raise errors[0]
    result = connection._result
    return Reply(result.rows or (), result.affected_rows, result.description)

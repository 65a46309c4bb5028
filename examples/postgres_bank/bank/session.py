"""A connection that holds the database's advisory lock, so that only one session writes to the bank's tables."""

import hashlib
import secrets
from typing import Any, NamedTuple

import psycopg
from psycopg.errors import LockNotAvailable

PREFIX = "bank node "
END_SESSIONS = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_catalog AND starts_with(application_name, %s) AND pid <> pg_backend_pid()
"""
LOCK = "SET LOCAL lock_timeout = '500ms'; SELECT pg_advisory_lock(1)"  # a session takes a moment to end
HOLDER = """
    SELECT pid, application_name FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE (locktype, classid, objid, objsubid, datname) = ('advisory', 0, 1, 1, current_catalog) AND granted
"""


class Owner(NamedTuple):
    """The node that a database belongs to."""

    cluster_id: str
    node_id: int


class Session:
    """A connection whose ``application_name`` identifies its node and its process.

    :param owner: None for a session outside a node. The sessions of its predecessors are then not recognized.
    """

    def __init__(self, dsn: str, owner: Owner | None) -> None:
        process = f"process {secrets.token_hex(4)}"
        if owner is None:
            self._name = self._node = f"bank {process}"
        else:
            cluster = hashlib.sha256(owner.cluster_id.encode()).hexdigest()[:12]  # a name is cut off after 63 bytes
            self._node = f"{PREFIX}{owner.node_id} of cluster {cluster}, "
            self._name = self._node + process
        self._dsn = dsn
        self._connection: psycopg.Connection[Any] | None = None
        self._has_held_lock = False

    @property
    def is_open(self) -> bool:
        return self._connection is not None

    def open(self) -> None:
        """Connect, end this node's former sessions, and take the lock.

        :raises OperationalError: the database is down, or another session keeps the lock.
        :raises RuntimeError: this node is starting, and another node has the lock.
        """
        self._connection = psycopg.connect(
            self._dsn,
            autocommit=True,
            cursor_factory=psycopg.ClientCursor,
            client_encoding="utf8",
            application_name=self._name,
        )
        # After a reset of this host, the server keeps its session for hours. A process ends its predecessors' sessions
        # only at its start, so that two copies of one node cannot take turns.
        self.sql(END_SESSIONS, self._name if self._has_held_lock else self._node)
        try:
            self.sql(LOCK)
        except LockNotAvailable as error:
            raise self._explain_lock() or error from None
        self._has_held_lock = True

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def sql(self, query: str, *values: object) -> psycopg.Cursor[Any]:
        assert self._connection is not None
        return self._connection.execute(query, values)

    def row(self, query: str, *values: object) -> Any:
        return self.sql(query, *values).fetchone()

    def _explain_lock(self) -> Exception | None:
        if (holder := self.row(HOLDER)) is None:
            return None
        pid, name = holder
        message = (
            f"the database is in use by the session {name!r}; give each node a database of its own, "
            f"or run SELECT pg_terminate_backend({pid}) if that session's client is gone"
        )
        if not self._has_held_lock and name.startswith(PREFIX) and not name.startswith(self._node):
            return RuntimeError(message)  # a node that waited would take the database at the owner's next reconnection
        return psycopg.OperationalError(message)

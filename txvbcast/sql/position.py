"""The table in which a database records its owner and how much of the log it has applied."""

from collections.abc import Sequence
from typing import Final

import msgspec

from txvbcast.errors import StoreError
from txvbcast.sql.faults import Fault, Kind
from txvbcast.sql.schema import Layout
from txvbcast.sql.session import Row, Session

TABLE: Final = "txvbcast_position"
#: A second copy of each position, for servers whose dumps replace one table after another, in the order of their names.
#: It is replaced first, so the node stops committing before any of the application's tables is.
GUARD: Final = "0_txvbcast_guard"
#: The version of a row's meaning. Other versions are rejected.
FORMAT: Final = 1
#: A larger result is not stored, because every commit would have to write it.
RESULT_BYTES_MAX: Final = 64 * 1024


class InitialRows(msgspec.Struct, frozen=True):
    """The rows with which a cluster began: their digest, and the columns from which it was computed."""

    digest: str
    columns: Layout


class Position(msgspec.Struct, frozen=True):
    """The place of a database's rows in the log.

    :ivar seq: the log entry of the last transaction, or 0 if there has been none.
    :ivar index: the index of that transaction in its entry.
    :ivar result: the result of that transaction, or empty bytes if it is too large.
    :ivar initial: None until the rows belong to the cluster, through a dump, a restore or a commit.
    """

    seq: int = 0
    index: int = 0
    result: bytes = b""
    initial: InitialRows | None = None

    @property
    def mark(self) -> tuple[int, int, str]:
        """A value that is equal for two databases of a cluster if they have the same history."""
        return self.seq, self.index, "" if self.initial is None else self.initial.digest


class PositionRow:
    """The statements for one manager's row of the position table."""

    def __init__(self, session: Session, manager: str, cluster_id: str, node_id: int) -> None:
        self._session, self._manager, self._owner = session, manager, (cluster_id, node_id)
        self._where = f"WHERE manager = {session.literal(manager)}"
        columns = f"cluster_id, node_id, {session.read_only_sql}, seq, tx_index, initial_rows"
        is_guarded = f"(SELECT mark FROM {GUARD} {self._where}) <=> CONCAT(seq, '.', tx_index)"
        columns += f", {is_guarded if session.needs_guard else session.table_id_sql}"
        self.select = f"SELECT {columns} FROM {TABLE} {self._where}"

    def role(self, purpose: str) -> str:
        """Return the name by which a later process of this node finds a session."""
        return repr((self._manager, *self._owner, purpose))

    def create(self) -> None:
        """Create the table and the row, unless they exist."""
        session = self._session
        name, text, options = session.position_types
        if not session.has_table(TABLE):
            session.query(
                f"CREATE TABLE {TABLE} (manager {name} PRIMARY KEY, format INTEGER NOT NULL, "
                f"cluster_id {text} NOT NULL, node_id BIGINT NOT NULL, applied_seq BIGINT NOT NULL, "
                f"seq BIGINT NOT NULL, tx_index INTEGER NOT NULL, result {text} NOT NULL, "
                f"initial_rows {text} NOT NULL, initial_columns {text} NOT NULL) {options}"
            )
        if session.needs_guard and not session.has_table(GUARD):
            session.query(f"CREATE TABLE {GUARD} (manager {name} PRIMARY KEY, mark VARCHAR(50) NOT NULL) {options}")
        if not session.query(self.select):
            if session.needs_guard:
                session.query(f"REPLACE INTO {GUARD} VALUES ({session.literal(self._manager)}, '0.0')")
            owner = f"{session.literal(self._owner[0])}, {self._owner[1]:d}"
            session.query(
                f"INSERT INTO {TABLE} VALUES ({session.literal(self._manager)}, {FORMAT}, {owner}, 0, 0, 0, '', '', '')"
            )

    def read(self) -> tuple[int, Position]:
        """Return the last log entry that is applied completely, and the position.

        :raises StoreError: the row is in another format, or belongs to another node.
        """
        ((version,),) = self._session.query(f"SELECT format FROM {TABLE} {self._where}")
        if version != FORMAT:
            raise StoreError(f"{TABLE} has format {version}, but this version reads only {FORMAT}; upgrade txvbcast")
        ((cluster_id, node_id, applied_seq, seq, index, result, digest, columns),) = self._session.query(
            "SELECT cluster_id, node_id, applied_seq, seq, tx_index, result, initial_rows, initial_columns "
            f"FROM {TABLE} {self._where}"
        )
        if (cluster_id, node_id) != self._owner:
            raise StoreError(self._explain_owner(cluster_id, node_id))
        initial = InitialRows(digest, msgspec.json.decode(columns, type=Layout)) if digest else None
        return applied_seq, Position(seq, index, bytes.fromhex(result), initial)

    def read_identity(self) -> int:
        """Return the last column of :attr:`select`, which changes when a dump is being loaded.

        :raises StoreError: only a part of a dump was loaded, or the node has committed meanwhile.
        """
        if identity := self._session.query(self.select)[0][-1]:
            return int(identity)
        raise StoreError(
            f"the tables {GUARD} and {TABLE} disagree, so the database may mix rows of different times; load a whole "
            "dump while the node is stopped, or empty the replicated tables and run: "
            f"DELETE FROM {TABLE} {self._where}"
        )

    def _explain_owner(self, cluster_id: str, node_id: int) -> str:
        if cluster_id == self._owner[0]:
            return (
                f"the database belongs to node {node_id}, not to node {self._owner[1]}; give each node its own "
                f"database, or, if node {node_id} does not use this one, take it over with: "
                f"UPDATE {TABLE} SET node_id = {self._owner[1]} {self._where}"
            )
        survivor = ""
        if node_id == self._owner[1] and cluster_id.partition("/")[0] == self._owner[0].partition("/")[0]:
            survivor = (
                "if this node is the survivor of 'vbcast members force-quorum', run: "
                f"UPDATE {TABLE} SET cluster_id = {self._session.literal(self._owner[0])} {self._where}; otherwise, "
            )
        return (
            f"the database belongs to node {node_id} of cluster {cluster_id}, not to cluster {self._owner[0]}; "
            f"{survivor}if that cluster no longer uses it, take it over with: DELETE FROM {TABLE} {self._where}; "
            "also empty the replicated tables, unless a new cluster is to begin with their rows"
        )

    def mark_in(self, rows: Sequence[Row]) -> tuple[int, int, str]:
        """Return the :attr:`Position.mark` in the rows of :attr:`select`.

        :raises Fault: the row is missing or another node's, or the server is read-only.
        """
        mark = self._own_mark_in(rows)
        if rows[0][2]:
            raise Fault(Kind.SERVER, "the server is read-only")
        return mark

    def _own_mark_in(self, rows: Sequence[Row]) -> tuple[int, int, str]:
        if not rows:
            raise Fault(Kind.SERVER, f"its row in {TABLE} is gone, so it may have lost commits; restart the node")
        cluster_id, node_id, _, seq, index, digest, _ = rows[0]
        if (cluster_id, node_id) != self._owner:
            raise Fault(Kind.SERVER, self._explain_owner(cluster_id, node_id))
        return seq, index, digest

    def expect(self, rows: Sequence[Row], expected: Position) -> None:
        """Raise ``Fault`` unless the rows of :attr:`select` show a usable database at the expected position."""
        if (found := self.mark_in(rows)) != expected.mark:
            raise _displaced(found, expected)

    def expect_at_least(self, rows: Sequence[Row], earliest: Position) -> None:
        """Like :meth:`expect`, for a read-only transaction, which may also see later commits."""
        if (found := self._own_mark_in(rows)) < earliest.mark:
            raise _displaced(found, earliest)

    def update(self, applied_seq: int, old: Position, new: Position) -> str:
        """Return the statement that stores a new position."""
        literal = self._session.literal
        changes = f"applied_seq = {applied_seq:d}, seq = {new.seq:d}, tx_index = {new.index:d}"
        changes += f", result = '{new.result.hex()}'"
        if new.initial is not None and new.initial is not old.initial:
            columns = msgspec.json.encode(new.initial.columns).decode()
            changes += f", initial_rows = {literal(new.initial.digest)}, initial_columns = {literal(columns)}"
        if self._session.needs_guard:
            changes += f", mark = '{new.seq:d}.{new.index:d}'"
            return f"UPDATE {TABLE} JOIN {GUARD} USING (manager) SET {changes} {self._where}"
        return f"UPDATE {TABLE} SET {changes} {self._where}"


def _displaced(found: tuple[int, int, str], expected: Position) -> Fault:
    return Fault(
        Kind.SERVER,
        f"it has lost commits or was replaced: its last transaction is {found[0]}.{found[1]}, "
        f"but should be {expected.seq}.{expected.index}; restart the node",
    )

"""Open a node's database, after checking that it is complete and belongs to this node."""

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import apsw
import attrs

from txvbcast.core.base.inputs import StoredState
from txvbcast.errors import CorruptStore, StoreError
from txvbcast.runtime.files import sync_directory
from txvbcast.runtime.paths import exists, is_file
from txvbcast.runtime.randomness import fresh_random
from txvbcast.store import absence_history, database, disk_identity, segments
from txvbcast.store.database import DATABASE_NAME, HEADER_BYTES, PAGE_BYTES, UNFINISHED_NAME, Meta
from txvbcast.store.directory import REPAIR_HINT, file_fingerprint
from txvbcast.store.progress import FILE_NAME as PROGRESS_NAME
from txvbcast.store.space import Space

#: With less free space than this, SQLite may be unable to create its shared-memory file.
_SHARED_MEMORY_BYTES = 1 << 20


def open_for_writing(
    directory: Path, node_id: int, cluster_id: str, machine: Mapping[str, str]
) -> tuple[apsw.Connection, StoredState]:
    """Open or create the database in ``directory``, and durably start a new incarnation in it.

    Writing can destroy the evidence of corruption, so :func:`txvbcast.store.verify.check_store` must have passed first.

    :param machine: the fingerprint of this machine, used to detect that the directory has moved to another machine.
    :raises StoreError: the database cannot be written.
    """
    path = directory / DATABASE_NAME
    with database.store_errors(path), contextlib.ExitStack() as undo:
        reject_incomplete(path)  # a new database would hide the loss
        make_private(path)
        connection = database.connect(path, "rw")
        undo.callback(connection.close)
        file = file_fingerprint(path)
        is_new = not has_tables(connection, path)
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")  # has no effect on an existing database
        database.set_durable(connection, path)
        if is_new:
            database.create_tables(connection, node_id, cluster_id, disk_identity.fresh_disk_id())
        state = _begin_incarnation(connection, path, file, machine)
        sync_directory(directory)  # SQLite ignores a failure to sync the directory
        undo.pop_all()
    return connection, state


def make_private(path: Path) -> None:
    """Create the database file if necessary, and restrict it to its owner.  SQLite copies its mode to new files."""
    with contextlib.suppress(FileExistsError):
        path.touch(mode=0o600, exist_ok=False)
    for suffix in ("", "-wal", "-shm"):
        file = path.with_name(path.name + suffix)
        if is_file(file):
            with contextlib.suppress(PermissionError):  # it belongs to another user
                file.chmod(0o600)


def _begin_incarnation(
    connection: apsw.Connection, path: Path, file: Mapping[str, str], machine: Mapping[str, str]
) -> StoredState:
    meta = database.with_end(database.read_meta(connection, path), path, segments.recover)
    meta, untrusted_reason = disk_identity.identify(meta, file, machine)
    meta = attrs.evolve(meta, incarnation=meta.incarnation + 1, begun=meta.incarnation + 1)
    connection.execute(absence_history.SCHEMA)
    database.replace_meta(connection, meta)
    return StoredState(
        incarnation=meta.incarnation,
        disk_id=meta.disk_id,
        promised_epoch=meta.promised_epoch,
        log_epoch=meta.log_epoch,
        committed=meta.committed,
        last_seq=database.last_seq(connection, meta),
        was=meta.was,
        start=fresh_random() or 1,
        untrusted_reason=untrusted_reason,
        begin=meta.begin,
        state=meta.state,
    )


def open_for_reading(directory: Path) -> tuple[apsw.Connection, Path]:
    """Open the database of a running or stopped node read-only, and check that it is a txvbcast database.

    :raises StoreError: the database does not exist, or cannot be read.
    """
    path = directory / DATABASE_NAME
    with database.corruption_errors(path), contextlib.ExitStack() as undo:
        reject_incomplete(path)
        if not exists(path):
            raise StoreError(
                f"{path} does not exist: no node has used {directory}; check data_dir in the node's configuration"
            )
        connection = database.connect(path, "ro")
        undo.callback(connection.close)
        if not has_tables(connection, path):
            raise StoreError(f"{path} is empty: its node stopped before initializing it; start that node")
        database.read_meta(connection, path)
        undo.pop_all()
    return connection, path


@contextlib.contextmanager
def inspecting(path: Path, exclusive: bool = False) -> Iterator[apsw.Connection]:
    """Connect to the database of a locked directory in order to read it, even if the disk is full.

    :param exclusive: read the WAL itself instead of its shared index. Queries then raise :class:`apsw.BusyError` if
        another connection is open.
    """
    # Not read-only, because a crash during creation can leave a journal that SQLite must roll back.
    with contextlib.closing(database.connect(path, "rw")) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)  # a checkpoint would delete the WAL
        if exclusive or Space.at(path).free < _SHARED_MEMORY_BYTES:
            connection.pragma("locking_mode", "exclusive")  # keeps the WAL index in memory, but locks out other readers
        yield connection


def read_summary(data_dir: Path) -> tuple[Meta, int]:
    """Return the ``meta`` table and the last seq of a running or stopped node's store.

    :raises StoreError: there is no store, or it cannot be read.
    """

    def read(meta: Meta) -> tuple[Meta, int]:
        meta = database.with_end(meta, path, segments.last_record)
        return meta, database.last_seq(connection, meta)

    connection, path = open_for_reading(data_dir)
    with contextlib.closing(connection), database.store_errors(path):
        return database.read_consistently(connection, path, read)


def reject_incomplete(path: Path) -> None:
    """Check that the database file at ``path`` exists, or that the directory is new.  Call this before connecting.

    :raises StoreError: a restore was interrupted.
    :raises CorruptStore: the database file was lost.
    """
    if not exists(path) and exists(path.with_name(UNFINISHED_NAME)):
        raise StoreError(f"{path.parent} is incomplete: 'vbcast restore' was interrupted; run it again")
    if exists(path) and path.stat().st_size >= HEADER_BYTES:
        return
    # SQLite would treat the database as new and discard the write-ahead log, even when opening it read-only.
    wal = path.with_name(f"{path.name}-wal")
    if exists(wal) and wal.stat().st_size > 0:
        raise CorruptStore(f"{path} is missing or empty, but {wal} exists: the log was lost", remedy=REPAIR_HINT)
    _reject_orphans(path, "is missing or empty")


def _reject_orphans(path: Path, problem: str) -> None:
    for other in (path.with_name(segments.DIRECTORY_NAME), path.with_name(PROGRESS_NAME)):
        if exists(other):
            raise CorruptStore(f"{path} {problem}, but {other} exists: the log was lost", remedy=REPAIR_HINT)


def has_tables(connection: apsw.Connection, path: Path) -> bool:
    """Return whether the database has its tables; False means that it is new.

    :raises StoreError: the database belongs to another program, or has lost its tables.
    """
    names = {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    if {"meta", "log"} <= names:
        return True
    _reject_orphans(path, "lacks its tables")
    if names:
        raise StoreError(f"{path} is the database of another program; move it away, or set another data_dir")
    return False


def reject_foreign(path: Path, meta: Meta, node_id: int, cluster_id: str) -> None:
    """Raise StoreError if the database belongs to another node or cluster."""
    for name, found, wanted in (("cluster", meta.cluster_id, cluster_id), ("node", meta.node_id, node_id)):
        if found != wanted:
            advice = "set data_dir to this node's own directory"
            if str(found).partition("/")[0] == str(wanted).partition("/")[0]:
                advice += ", or change cluster.generation back; to enter another generation, reset this node and join"
            raise StoreError(
                f"{path} belongs to {name} {found}, but this node is configured as {name} {wanted}; {advice}"
            )

"""The SQLite database of a node: its schema, its rows, and connections to it.

:mod:`txvbcast.store.database_open` opens and checks it, and :mod:`txvbcast.store.disk_identity` manages its disk ID.

Nothing here depends on threads or a reactor.  Every function that takes a connection may raise :class:`apsw.Error`;
:func:`store_errors` converts it to a :class:`~txvbcast.errors.StoreError`.

SQLite is the copy that apsw bundles.  Python's ``sqlite3`` module must never open a store as well: when one of two
libraries in a process closes a file, the kernel drops the other's locks on it.

The bundled copy is needed because versions 3.7.0 to 3.51.2 can lose committed data when one connection checkpoints
while another writes: see https://sqlite.org/wal.html#walresetbug.

The database has these tables:

- ``meta`` has one row per value (``key``, ``value``, ``crc``), including the store format in ``format``.
- ``log`` has the entries (``seq``, ``epoch``, ``body``) that were written before format 6 or restored from a backup.
  They stay until they are compacted, and the next start frees their space.
- ``absences`` has the records of past absences, and of pauses with the outcome ``unannounced``.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import apsw
import attrs
from msgspec import UNSET
from zlib_ng.zlib_ng import crc32

from txvbcast.core.base.effects import Persist
from txvbcast.errors import CorruptStore, DiskFull, StoreError
from txvbcast.runtime.files import sync_directory
from txvbcast.store import absence_history, segments
from txvbcast.store.directory import REPAIR_HINT, OpenFiles
from txvbcast.store.progress import Progress, ProgressFile
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.levels import MATCHING_FORMAT_LEVEL

DATABASE_NAME = "log.sqlite"
#: The staging directory of a restore in progress. A node cannot start until the restored database has been moved out of
#: it.
UNFINISHED_NAME = "restoring"

#: The highest format that this version reads. All formats have the same tables. Up to format 2, the log is never
#: compacted.
FORMAT = 19
#: The format of a new database. Format 1 has no ``members`` entries, and is the only format that versions at feature
#: level 1 can read.
FORMAT_WITH_MEMBERS = 2
#: The log may be compacted.
FORMAT_WITH_STATES = 3
#: The log records the users.
FORMAT_WITH_USERS = 5
#: New log entries are stored in segment files instead of database rows.
FORMAT_WITH_SEGMENTS = 6
#: The log has a hash chain, and the files of the data directory are cross-checked.
FORMAT_WITH_INTEGRITY_CHECKS = 8

#: The page size of a new database.  The outstanding transactions of 64 clients fill one or two pages.  Smaller pages
#: cost more system calls; with larger ones, a single transaction writes too much.
PAGE_BYTES = 8192

#: How long to wait for another process's lock on the database before failing.
BUSY_TIMEOUT_S = 5.0

_SCHEMA = (
    "CREATE TABLE meta (key TEXT PRIMARY KEY, value NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID",
    "CREATE TABLE log (seq INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, body BLOB NOT NULL)",
)

#: The key of the ``meta`` row that holds a checksum of all other rows, from format 8 on.
_CHECKSUM_KEY = "checksum"
#: A database file that is shorter than SQLite's header holds nothing.
HEADER_BYTES = 100

#: The remedy for each error, by the second word of SQLite's name for it (FULL for SQLITE_FULL).
_ADVICE = {
    "NOTADB": "move it away, or set another data_dir",
    "CORRUPT": REPAIR_HINT,
    "FULL": "free space on that disk and restart",
    "BUSY": "stop the other process that is using it and restart",
    "CANTOPEN": "give this user permission to read and write it and its directory",
    "READONLY": "give this user permission to read and write it and its directory",
}
_ADVICE_OTHERWISE = "check that disk, then restart"
_ERROR_CLASSES = {"FULL": DiskFull, "CORRUPT": CorruptStore, "NOTADB": CorruptStore}
#: The key in _ADVICE that corresponds to each errno.
_KINDS = {errno.ENOSPC: "FULL", errno.ENOENT: "CORRUPT", errno.EACCES: "CANTOPEN", errno.EPERM: "CANTOPEN"}


@attrs.define
class Meta:
    """The ``meta`` table, one row per field.  Each row has a checksum, because election promises depend on it.

    Rows with a default may be missing, and versions at feature level 1 leave them unchanged.

    :ivar was: the space-separated disk IDs that this disk has had since the cluster last registered it in the log.
    :ivar signs: the fingerprint of the database file and of the machine at the last start, as JSON.
    :ivar begun: the last incarnation that was started by a version above feature level 1.
    :ivar begin: entries up to this seq are compacted; any that remain are ignored.
    :ivar state: the space-separated names of the snapshot files, in order.
    :ivar segments: the segment files that continue the log after its last database row; see
        :func:`txvbcast.store.segments.text_of`.
    :ivar transaction: the number of the last database transaction that was recorded in the progress file; 0 before
        format 8.
    :ivar log_end: the log's last seq at that transaction.
    :ivar last_row: the checksum of the log's last database row at that transaction.
    :ivar segment_bytes: the minimum size of the file of the segment being appended to; 0 before format 8.
    """

    format: int
    cluster_id: str
    node_id: int
    disk_id: str
    incarnation: int
    promised_epoch: int
    log_epoch: int
    committed: int
    was: str = ""
    signs: str = "{}"
    begun: int = 0
    begin: int = 0
    state: str = ""
    segments: str = ""
    transaction: int = 0
    log_end: int = 0
    last_row: int = 0
    segment_bytes: int = 0


def name_of(error: apsw.Error) -> str:
    """Return SQLite's name for ``error``, such as ``SQLITE_IOERR_FSYNC``."""
    code = getattr(error, "extendedresult", apsw.SQLITE_ERROR)  # apsw's own errors have no code
    names = {**apsw.mapping_result_codes, **apsw.mapping_extended_result_codes}
    return str(names.get(code, "SQLITE_ERROR"))


def explain(path: Path, error: apsw.Error | OSError) -> StoreError:
    """Convert an error of the database at ``path`` to a StoreError that includes a remedy."""
    if isinstance(error, OSError):
        path = Path(error.filename or path)
        message, kind = error.strerror, _KINDS.get(error.errno or 0, "")
    else:
        name = name_of(error)
        message, kind = f"{error} ({name})", name.removeprefix("SQLITE_").partition("_")[0]
    return _ERROR_CLASSES.get(kind, StoreError)(f"{path}: {message}", remedy=_ADVICE.get(kind, _ADVICE_OTHERWISE))


@contextlib.contextmanager
def store_errors(path: Path) -> Iterator[None]:
    """Convert SQLite and OS errors in the block to a :class:`~txvbcast.errors.StoreError` that names ``path``."""
    try:
        yield
    except (apsw.Error, OSError) as error:
        raise explain(path, error) from error


@contextlib.contextmanager
def corruption_errors(path: Path) -> Iterator[None]:
    """Convert errors like :func:`store_errors`, but treat an SQL error as corruption.

    Use it to read a database that is not yet verified.
    """
    with store_errors(path):
        try:
            yield
        except (UnicodeDecodeError, apsw.SQLError) as error:
            raise CorruptStore(f"{path}: its header or schema is corrupt: {error}", remedy=REPAIR_HINT) from error


def connect(path: Path, mode: str, immutable: bool = False) -> apsw.Connection:
    """Open a connection without implicit transactions.

    :param mode: ``ro``, ``rw``, or ``rwc`` to create the database if it does not exist.
    :param immutable: read only the main file, without locks. No WAL may exist, and nobody may write meanwhile.
    """
    flags = apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
    connection = apsw.Connection(f"{path.absolute().as_uri()}?mode={mode}&immutable={immutable:d}", flags)
    connection.set_busy_timeout(round(BUSY_TIMEOUT_S * 1000))
    return connection


@contextlib.contextmanager
def rewriting(path: Path) -> Iterator[apsw.Connection]:
    """Open the database of a stopped node for changes, which are durable after the block.

    :raises StoreError: the database cannot be written.
    """
    with store_errors(path), contextlib.closing(connect(path, "rw")) as connection:
        set_durable(connection, path)
        yield connection
        sync_directory(path.parent)


def last_seq(connection: apsw.Connection, meta: Meta) -> int:
    """Return the last seq that the log or the snapshot covers.

    Every segment in ``meta`` must be closed; see :func:`with_end`.
    """
    lasts = [segment.last or 0 for segment in segments.named(meta.segments)]
    return max(int(connection.execute("SELECT coalesce(max(seq), 0) FROM log").get), meta.begin, *lasts)


def with_end(meta: Meta, path: Path, find: Callable[[Path, segments.Segment], segments.RecordHeader]) -> Meta:
    """Return a copy of ``meta`` in which the open segment is marked as closed, with its last seq filled in.

    :param find: returns the header of a segment's last valid record.
    :raises StoreError: the segment is corrupt.
    """
    named = list(segments.named(meta.segments))
    if not named or named[-1].last is not None:
        return meta
    header = find(path.parent, named[-1])
    named[-1] = attrs.evolve(named[-1], last=header.seq)
    return attrs.evolve(meta, segments=segments.text_of(named), committed=max(meta.committed, header.committed))


def read_consistently[T](connection: apsw.Connection, path: Path, read: Callable[[Meta], T]) -> T:
    """Call ``read`` on a consistent view of the database and its segments; retry if a segment is deleted meanwhile."""
    while True:
        with connection:
            meta = read_meta(connection, path)
            try:
                return read(meta)
            except (FileNotFoundError, StoreError) as error:
                problem = error
        if read_meta(connection, path).segments == meta.segments:
            raise problem


def open_additional(path: Path) -> apsw.Connection:
    """Open another connection to a database that is already open for writing.

    :raises StoreError: the database cannot be opened.
    """
    with store_errors(path):
        connection = connect(path, "rw")
        _sync_all(connection)
    return connection


def files_of(path: Path) -> OpenFiles:
    """Return an :class:`OpenFiles` that detects when the database files at ``path`` are deleted or replaced.

    :raises StoreError: one of the files is missing.
    """
    with store_errors(path):
        return OpenFiles(path.with_name(path.name + end) for end in ("", "-wal", "-shm"))


def open_file(path: Path) -> int:
    """Return a file descriptor with which to sync the database file at ``path``.

    :raises StoreError: the file cannot be opened.
    """
    with store_errors(path):
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def read_meta(connection: apsw.Connection, path: Path) -> Meta:
    """Read the ``meta`` table.

    :raises StoreError: the database format is too new, or a row is missing or corrupt.
    """
    values = _read_values(connection, path)
    return Meta(**{field.name: values[field.name] for field in attrs.fields(Meta) if field.name in values})


def _read_values(connection: apsw.Connection, path: Path) -> dict[str, Any]:
    values: dict[str, Any] = {}
    try:
        rows: list[Any] = connection.execute("SELECT key, value, crc FROM meta").fetchall()
    except UnicodeDecodeError as error:
        raise CorruptStore(f"{path}: a string in table meta is corrupt: {error}", remedy=REPAIR_HINT) from error
    for key, value, crc in rows:
        if crc != _meta_crc(key, value):
            raise CorruptStore(f"{path}: the value of {key} is corrupt", remedy=REPAIR_HINT)
        values[key] = value
    if values.get("format", FORMAT) > FORMAT:
        raise StoreError(
            f"{path} has format {values['format']}, but this version supports formats up to {FORMAT}; "
            "use a newer version, or set another data_dir"
        )
    fields = attrs.fields(Meta)
    missing = [field.name for field in fields if field.default is attrs.NOTHING and field.name not in values]
    if missing:
        raise CorruptStore(f"{path}: the value of {', '.join(missing)} is missing", remedy=REPAIR_HINT)
    checksum = values.pop(_CHECKSUM_KEY, None)
    if values["format"] >= FORMAT_WITH_INTEGRITY_CHECKS and checksum != _table_checksum(values):
        raise CorruptStore(f"{path}: a row of table meta is missing or outdated", remedy=REPAIR_HINT)
    return values


def write_meta(connection: apsw.Connection, values: Mapping[str, int | str]) -> None:
    """Set some values of the ``meta`` table, within the open transaction.

    :raises CorruptStore: the table is corrupt; a new checksum would hide that.
    """
    merged = {**_read_values(connection, Path(connection.filename)), **values}
    if merged["format"] >= FORMAT_WITH_INTEGRITY_CHECKS:
        values = {**values, _CHECKSUM_KEY: _table_checksum(merged)}
    _write_values(connection, values)


def _write_values(connection: apsw.Connection, values: Mapping[str, int | str]) -> None:
    rows = [(key, value, _meta_crc(key, value)) for key, value in values.items()]
    connection.executemany("INSERT OR REPLACE INTO meta (key, value, crc) VALUES (?, ?, ?)", rows)


def replace_meta(connection: apsw.Connection, meta: Meta) -> None:
    """Replace the whole ``meta`` table, in a transaction of its own. Every segment in ``meta`` must be closed."""
    with contextlib.ExitStack() as at_end:
        progress = None
        if meta.format >= FORMAT_WITH_INTEGRITY_CHECKS:
            progress = at_end.enter_context(contextlib.closing(ProgressFile(Path(connection.filename).parent)))
        connection.execute("BEGIN IMMEDIATE")
        commit(connection, attrs.asdict(meta), progress, last_seq(connection, meta))


def commit(
    connection: apsw.Connection,
    values: Mapping[str, int | str],
    progress: ProgressFile | None,
    log_end: int,
    in_background: bool = False,
) -> None:
    """Set ``values`` in the ``meta`` table, and commit the open transaction.

    :param progress: the progress file, or None. If given, the transaction gets a number that is also recorded in that
        file, so that a later loss of the transaction can be detected.
    :param log_end: the log's last seq after this transaction.
    :param in_background: only begin to write ``progress``. The caller must wait for it before any acknowledgement.
    """
    write_meta(connection, values)
    if progress is None:
        connection.execute("COMMIT")
        return
    meta = read_meta(connection, Path(connection.filename))
    number = max(meta.transaction, progress.recorded.transaction) + 1
    write_meta(connection, {"transaction": number, "log_end": log_end, "last_row": last_row_checksum(connection, meta)})
    connection.execute("COMMIT")
    record = progress.begin_record if in_background else progress.record
    record(Progress(number, log_end))


def last_row_checksum(connection: apsw.Connection, meta: Meta) -> int:
    """Return the checksum of the last log entry that is stored as a database row, or 0 if there is none."""
    query = "SELECT CAST(body AS BLOB) FROM log WHERE seq > ? ORDER BY seq DESC LIMIT 1"
    return crc32(connection.execute(query, (meta.begin,)).get or b"")


def confirm(connection: apsw.Connection) -> None:
    """Commit an empty transaction, so that the previous one is no longer the last in SQLite's write-ahead log.

    Corruption in the last transaction looks like a write torn by a crash, and would go undetected.
    """
    connection.execute("PRAGMA user_version = 0")


def shrink(connection: apsw.Connection, meta: Meta) -> None:
    """Delete the log entries that are stored as database rows, and reclaim their space.

    Do nothing unless all of them are compacted and new entries are written to segment files.
    """
    last_row = connection.execute("SELECT max(seq) FROM log").get
    if meta.format >= FORMAT_WITH_SEGMENTS and last_row is not None and last_row <= meta.begin:
        connection.execute("DELETE FROM log; PRAGMA temp_store = MEMORY")
        with contextlib.suppress(apsw.CorruptError):  # in the absence history, which is not essential
            connection.execute("VACUUM")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def write_log(connection: apsw.Connection, write: Persist) -> int:
    """Truncate the log and append the entries of ``write``, within the open transaction.

    :returns: the size of the appended entries in bytes.
    :raises LocalProtocolError: an entry cannot be encoded.
    """
    if write.truncate_from is not None:
        connection.execute("DELETE FROM log WHERE seq >= ?", (write.truncate_from,))
    rows = [(entry.seq, entry.epoch, encode_entry(entry)) for entry in write.entries]
    if rows:
        connection.executemany("INSERT INTO log (seq, epoch, body) VALUES (?, ?, ?)", rows)
    return sum(len(body) for _, _, body in rows)


def needed_format(write: Persist) -> int:
    """Return the lowest database format that can hold ``write``."""
    if write.level >= MATCHING_FORMAT_LEVEL:
        return min(write.level, FORMAT)
    if write.begin is not None:
        return FORMAT_WITH_STATES
    return FORMAT_WITH_MEMBERS if any(entry.members is not UNSET for entry in write.entries) else 1


def delete_oldest(connection: apsw.Connection, upto: int, count: int) -> None:
    """Delete the oldest ``count`` log rows with a seq of at most ``upto``, within the open transaction."""
    oldest = "SELECT seq FROM log WHERE seq <= ? ORDER BY seq LIMIT ?"
    connection.execute(f"DELETE FROM log WHERE seq IN ({oldest})", (upto, count))


def _meta_crc(key: str, value: object) -> int:
    return crc32(f"{key}={value!r}".encode())


def _table_checksum(values: Mapping[str, object]) -> int:
    return crc32(repr(sorted(values.items())).encode())


def set_durable(connection: apsw.Connection, path: Path) -> None:
    """Put the database in WAL mode with synchronous commits, and checkpoint it.

    :raises StoreError: the file system does not support WAL mode, or another process is using the database.
    """
    journal_mode = connection.execute("PRAGMA journal_mode = WAL").get
    if journal_mode != "wal":
        raise StoreError(
            f"{path}: this file system does not support the shared memory that SQLite needs; set another data_dir"
        )
    _sync_all(connection)
    # The previous incarnation may have ended with a failed fsync, leaving the end of the write-ahead log readable but
    # only in the page cache.  Checkpoint and truncate it, so that no later write depends on that data.
    busy, _, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").get
    if busy:
        raise StoreError(f"{path}: another process is using the database; stop that process and restart")


def _sync_all(connection: apsw.Connection) -> None:
    connection.execute("PRAGMA synchronous = FULL")
    # SQLite does not report failures of automatic checkpoints, so the store runs its own.
    connection.execute("PRAGMA wal_autocheckpoint = 0")


def create_tables(connection: apsw.Connection, node_id: int, cluster_id: str, disk_id: str) -> None:
    """Create the tables of a new database, in a transaction of its own."""
    connection.execute("BEGIN IMMEDIATE")
    for statement in (*_SCHEMA, absence_history.SCHEMA):
        connection.execute(statement)
    meta = Meta(
        format=FORMAT_WITH_MEMBERS,
        cluster_id=cluster_id,
        node_id=node_id,
        disk_id=disk_id,
        incarnation=0,
        promised_epoch=0,
        log_epoch=0,
        committed=0,
    )
    _write_values(connection, attrs.asdict(meta))
    connection.execute("COMMIT")

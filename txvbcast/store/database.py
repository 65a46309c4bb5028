"""The SQLite database of a node: its schema, its rows, and what is refused.

Nothing here knows of threads or of a reactor.  Every function that takes a connection may raise
:class:`apsw.Error`; :func:`refusals` turns it into a :class:`~txvbcast.errors.StoreError`.

The SQLite is the one that apsw brings.  Python's own module must not open a store as well: when one of two libraries
in a process closes a file, the kernel drops the other's locks on it.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

import apsw
import attrs
from msgspec import UNSET
from zlib_ng.zlib_ng import crc32

from txvbcast.core.effects import Persist
from txvbcast.core.inputs import StoredState
from txvbcast.core.membership_table import renamed
from txvbcast.errors import CorruptStore, DiskFull, StoreError
from txvbcast.store import absence_history, segments
from txvbcast.store.directory import START_ANEW, Files, doubt_about, signs_of, sync_directory, sync_file
from txvbcast.store.progress import FILE_NAME as PROGRESS_NAME
from txvbcast.store.progress import Progress, ProgressFile
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import (
    BRIEF_HISTORY_LEVEL,
    INTEGRITY_LEVEL,
    MEMBERS_LEVEL,
    NEW_DISK,
    SEGMENTS_LEVEL,
    U64_MAX,
    USERS_LEVEL,
)

T = TypeVar("T")

DATABASE_NAME = "log.sqlite"
#: In a data directory: what is being restored.  It is no directory of a node before the database is there.
UNFINISHED_NAME = "restoring"
#: In a data directory with which no node may go on: why.
CONDEMNED_NAME = "condemned"

#: The highest that this program reads.  All have the same tables.  The log begins with its first entry up to format 2.
FORMAT = 8
#: Of a new database.  The log of format 1 has no ``members``: programs of level 1 can read that, and refuse this one.
FORMAT_WITH_MEMBERS = 2
#: The log may begin later.
FORMAT_WITH_STATES = 3
#: The log says who the members are.
FORMAT_WITH_ADDRESSES = 4
#: The log says who the users are.
FORMAT_WITH_USERS = 5
#: Segments follow the rows of the log.
FORMAT_WITH_SEGMENTS = 6
#: The history in a state leaves out what follows from the rest.
FORMAT_WITH_BRIEF_HISTORY = 7
#: The log has a hash chain, and the files of the data directory vouch for each other.
FORMAT_WITH_INTEGRITY_CHECKS = 8

#: Of a new database. What 64 clients have under way together fills one or two of them: with smaller ones more time goes
#: into calls of the system, with larger ones a single transaction writes too much.
PAGE_BYTES = 8192

#: How long to wait while another program holds the database, before that is an error.
BUSY_TIMEOUT_S = 5.0

_SCHEMA = (
    "CREATE TABLE meta (key TEXT PRIMARY KEY, value NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID",
    "CREATE TABLE log (seq INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, body BLOB NOT NULL)",
)

#: The row of ``meta`` that covers all the others, from format 8 on.
_CHECKSUM_KEY = "checksum"
#: A database file that is shorter than SQLite's header holds nothing.
HEADER_BYTES = 100

#: What to do, by the second word of SQLite's name for the error.
_ADVICE = {
    "NOTADB": "move it away, or set another data_dir",
    "CORRUPT": START_ANEW,
    "FULL": "make room on that disk and start again",
    "BUSY": "end the other program that uses it and start again",
    "CANTOPEN": "give this user the right to read and write it and its directory",
    "READONLY": "give this user the right to read and write it and its directory",
}
_AFTER_QUARANTINE = "move the data directory away and keep it, then start the node: it gets everything from the others"
_ADVICE_OTHERWISE = "look after that disk, then start again"
_ERROR_CLASSES = {"FULL": DiskFull, "CORRUPT": CorruptStore, "NOTADB": CorruptStore}
#: The same word for errors of the system.
_KINDS = {errno.ENOSPC: "FULL", errno.ENOENT: "CORRUPT", errno.EACCES: "CANTOPEN", errno.EPERM: "CANTOPEN"}


@attrs.define
class Meta:
    """The ``meta`` table, one row per field; each row has a checksum, because promises rest on it.

    Rows with a default may be missing, and programs of level 1 leave them alone.

    :ivar was: every disk_id that this disk has had since the log named it last, separated by blanks.
    :ivar signs: what told this file and this machine from others at the last start, as JSON.
    :ivar begun: the last incarnation that a program of a higher level than 1 has begun.
    :ivar begin: entries up to this one are kept no longer; what there still is of them does not count.
    :ivar state: the names of the files that hold the state on disk, in order, separated by blanks.
    :ivar segments: those that hold the log behind its rows, as :func:`txvbcast.store.segments.text_of` says them.
    :ivar transaction: the number of the last transaction that :func:`commit` has numbered; 0 before format 8.
    :ivar log_end: the log's last seq at that transaction.
    :ivar last_row: the :func:`last_row_checksum` at that transaction.
    :ivar segment_bytes: the minimum size of the open segment's file; 0 before format 8.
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
    """SQLite's name for ``error``, such as ``SQLITE_IOERR_FSYNC``."""
    code = getattr(error, "extendedresult", apsw.SQLITE_ERROR)  # apsw has errors of its own, without a number
    names = {**apsw.mapping_result_codes, **apsw.mapping_extended_result_codes}
    return str(names.get(code, "SQLITE_ERROR"))


def explain(path: Path, error: apsw.Error | OSError) -> StoreError:
    """What ``error`` of the database at ``path`` means to a user, and what to do."""
    if isinstance(error, OSError):
        path = Path(error.filename or path)
        said, kind = error.strerror, _KINDS.get(error.errno or 0, "")
    else:
        name = name_of(error)
        said, kind = f"{error} ({name})", name.removeprefix("SQLITE_").partition("_")[0]
    return _ERROR_CLASSES.get(kind, StoreError)(f"{path}: {said}; {_ADVICE.get(kind, _ADVICE_OTHERWISE)}")


@contextlib.contextmanager
def refusals(path: Path) -> Iterator[None]:
    """Inside, errors of SQLite and of the system become :class:`~txvbcast.errors.StoreError` that name ``path``."""
    try:
        yield
    except (apsw.Error, OSError) as error:
        raise explain(path, error) from error


@contextlib.contextmanager
def corruption_errors(path: Path) -> Iterator[None]:
    """Like :func:`refusals`, for reads of a database that has not been checked: a rejected query means corruption."""
    with refusals(path):
        try:
            yield
        except (UnicodeDecodeError, apsw.SQLError) as error:
            raise CorruptStore(f"{path}: its header or schema is corrupt: {error}; {START_ANEW}") from error


def connect(path: Path, mode: str) -> apsw.Connection:
    """A connection that begins and ends its transactions only when told to.

    :param mode: ``ro``, ``rw``, or ``rwc`` to make a database that is not there.
    """
    flags = apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
    connection = apsw.Connection(f"{path.absolute().as_uri()}?mode={mode}", flags)
    connection.set_busy_timeout(round(BUSY_TIMEOUT_S * 1000))
    return connection


def open_for_writing(
    directory: Path, node_id: int, cluster_id: str, machine: Mapping[str, str]
) -> tuple[apsw.Connection, StoredState]:
    """Open or make the database in ``directory`` and begin a new incarnation in it, durably.

    This overwrites the evidence of corruption, so :func:`txvbcast.store.verify.check_store` must have passed.

    :param machine: what tells this machine from others.
    :raises StoreError: it cannot be written.
    """
    path = directory / DATABASE_NAME
    with refusals(path), contextlib.ExitStack() as undo:
        refuse_incomplete(path)  # a new database would hide the loss
        _make_private(path)
        connection = connect(path, "rw")
        undo.callback(connection.close)
        file = signs_of(path)
        is_new = not has_tables(connection, path)
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")  # one that has tables keeps its own
        _set_durable(connection, path)
        if is_new:
            _make_tables(connection, node_id, cluster_id)
        state = _begin_incarnation(connection, path, file, machine)
        sync_directory(directory)  # SQLite itself overlooks a failure to make the names of its files durable
        undo.pop_all()
    return connection, state


def _make_private(path: Path) -> None:
    """Create the database file if necessary, and restrict it to its owner.  SQLite copies its mode to new files."""
    with contextlib.suppress(FileExistsError):
        path.touch(mode=0o600, exist_ok=False)
    for suffix in ("", "-wal", "-shm"):
        file = path.with_name(path.name + suffix)
        if file.is_file():
            with contextlib.suppress(PermissionError):  # it belongs to another user
                file.chmod(0o600)


def draw_disk_id(path: Path, machine: Mapping[str, str]) -> Meta:
    """Give the database at ``path`` a fresh disk_id, durably; its log and its promises stay.

    :param machine: what tells this machine from others.
    :raises StoreError: it is damaged, of a newer format, or cannot be written.
    """
    with rewriting(path) as connection:
        meta = _with_fresh_disk_id(read_meta(connection, path), {**signs_of(path), **machine})
        replace_meta(connection, meta)
    return meta


@contextlib.contextmanager
def rewriting(path: Path) -> Iterator[apsw.Connection]:
    """A connection by which the database at ``path`` is changed while no node uses it; durable behind the block.

    :raises StoreError: it cannot be written.
    """
    with refusals(path), contextlib.closing(connect(path, "rw")) as connection:
        _set_durable(connection, path)
        yield connection
        sync_directory(path.parent)


def last_seq(connection: apsw.Connection, meta: Meta) -> int:
    """Up to which entry the log is there, or a state in its place; ``meta`` names no open segment."""
    lasts = [segment.last or 0 for segment in segments.named(meta.segments)]
    return max(int(connection.execute("SELECT coalesce(max(seq), 0) FROM log").get), meta.begin, *lasts)


def with_end(meta: Meta, path: Path, find: Callable[[Path, segments.Segment], segments.Head]) -> Meta:
    """The same without an open segment: it ends with the record that ``find`` finds.

    :raises StoreError: it was damaged.
    """
    named = list(segments.named(meta.segments))
    if not named or named[-1].last is not None:
        return meta
    head = find(path.parent, named[-1])
    named[-1] = attrs.evolve(named[-1], last=head.seq)
    return attrs.evolve(meta, segments=segments.text_of(named), committed=max(meta.committed, head.committed))


def at_one_moment(connection: apsw.Connection, path: Path, look: Callable[[Meta], T]) -> T:
    """What ``look`` finds in the database and its segments; it begins anew if a node has given one up meanwhile."""
    while True:
        with connection:
            meta = read_meta(connection, path)
            try:
                return look(meta)
            except (FileNotFoundError, StoreError) as error:
                problem = error
        if read_meta(connection, path).segments == meta.segments:
            raise problem


def facts(data_dir: Path) -> tuple[Meta, int]:
    """What the store of a running or a stopped node says of itself, and the last seq of its log.

    :raises StoreError: there is no store, or it cannot be read.
    """

    def look(meta: Meta) -> tuple[Meta, int]:
        meta = with_end(meta, path, segments.last_record)
        return meta, last_seq(connection, meta)

    connection, path = open_for_reading(data_dir)
    with contextlib.closing(connection), refusals(path):
        return at_one_moment(connection, path, look)


def open_beside(path: Path) -> apsw.Connection:
    """A further connection to the database at ``path``, which :func:`open_for_writing` has opened.

    :raises StoreError: it cannot be had.
    """
    with refusals(path):
        connection = connect(path, "rw")
        _sync_all(connection)
    return connection


def files_of(path: Path) -> Files:
    """The files of the open database at ``path``.

    :raises StoreError: one of them is not there.
    """
    with refusals(path):
        return Files(path.with_name(path.name + end) for end in ("", "-wal", "-shm"))


def open_file(path: Path) -> int:
    """A descriptor of the database file at ``path``, to make it durable with.

    :raises StoreError: it cannot be had.
    """
    with refusals(path):
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def open_for_reading(directory: Path) -> tuple[apsw.Connection, Path]:
    """Open the database in ``directory``, of a running or a stopped node, and check that it is one of ours.

    :raises StoreError: there is none, or it cannot be read.
    """
    path = directory / DATABASE_NAME
    with corruption_errors(path), contextlib.ExitStack() as undo:
        refuse_incomplete(path)
        if not path.exists():
            raise StoreError(
                f"{path} is not there: no node has used {directory} as its data_dir; look that up in its configuration"
            )
        connection = connect(path, "ro")
        undo.callback(connection.close)
        if not has_tables(connection, path):
            raise StoreError(f"{path} is empty: the node that made it has not got further; start that node")
        read_meta(connection, path)
        undo.pop_all()
    return connection, path


def read_meta(connection: apsw.Connection, path: Path) -> Meta:
    """What the ``meta`` table says.

    :raises StoreError: its format is newer, a row is missing or was damaged.
    """
    values = _read_values(connection, path)
    return Meta(**{field.name: values[field.name] for field in attrs.fields(Meta) if field.name in values})


def _read_values(connection: apsw.Connection, path: Path) -> dict[str, Any]:
    values: dict[str, Any] = {}
    try:
        rows: list[Any] = connection.execute("SELECT key, value, crc FROM meta").fetchall()
    except UnicodeDecodeError as error:
        raise CorruptStore(f"{path}: a text in its table meta was damaged: {error}; {START_ANEW}") from error
    for key, value, crc in rows:
        if crc != _meta_crc(key, value):
            raise CorruptStore(f"{path}: the value of {key} was damaged; {START_ANEW}")
        values[key] = value
    if values.get("format", FORMAT) > FORMAT:
        raise StoreError(
            f"{path} has format {values['format']}, this program reads up to {FORMAT}; "
            "use the newer program, or set another data_dir"
        )
    fields = attrs.fields(Meta)
    missing = [field.name for field in fields if field.default is attrs.NOTHING and field.name not in values]
    if missing:
        raise CorruptStore(f"{path}: the value of {', '.join(missing)} is missing; {START_ANEW}")
    checksum = values.pop(_CHECKSUM_KEY, None)
    if values["format"] >= FORMAT_WITH_INTEGRITY_CHECKS and checksum != _table_checksum(values):
        raise CorruptStore(f"{path}: a row of table meta is missing or outdated; {START_ANEW}")
    return values


def write_meta(connection: apsw.Connection, values: Mapping[str, int | str]) -> None:
    """Set some values of the ``meta`` table, within the transaction under way.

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
    """Set all of them, in a transaction of its own; ``meta`` names no open segment."""
    with contextlib.ExitStack() as at_end:
        progress = None
        if meta.format >= FORMAT_WITH_INTEGRITY_CHECKS:
            progress = at_end.enter_context(contextlib.closing(ProgressFile(Path(connection.filename).parent)))
        connection.execute("BEGIN IMMEDIATE")
        commit(connection, attrs.asdict(meta), progress, last_seq(connection, meta))


def commit(
    connection: apsw.Connection, values: Mapping[str, int | str], progress: ProgressFile | None, log_end: int
) -> None:
    """Set ``values`` in the ``meta`` table, and commit the open transaction.

    :param progress: if given, the transaction is numbered and then recorded there, so that its loss can be detected.
    :param log_end: the log's last seq after this transaction.
    """
    write_meta(connection, values)
    if progress is None:
        connection.execute("COMMIT")
        return
    meta = read_meta(connection, Path(connection.filename))
    number = max(meta.transaction, progress.recorded.transaction) + 1
    write_meta(connection, {"transaction": number, "log_end": log_end, "last_row": last_row_checksum(connection, meta)})
    connection.execute("COMMIT")
    progress.record(Progress(number, log_end))


def last_row_checksum(connection: apsw.Connection, meta: Meta) -> int:
    """Return the checksum of the last entry that is kept as a row, or 0 if there is none."""
    query = "SELECT CAST(body AS BLOB) FROM log WHERE seq > ? ORDER BY seq DESC LIMIT 1"
    return crc32(connection.execute(query, (meta.begin,)).get or b"")


def confirm(connection: apsw.Connection) -> None:
    """Have a transaction that changes nothing follow the last one: only then damage there is told from a crash."""
    connection.execute("PRAGMA user_version = 0")


def shrink(connection: apsw.Connection, meta: Meta) -> None:
    """Give back the space of the log's rows, if none is kept any more and no others will come."""
    last_row = connection.execute("SELECT max(seq) FROM log").get
    if meta.format >= FORMAT_WITH_SEGMENTS and last_row is not None and last_row <= meta.begin:
        connection.execute("DELETE FROM log; PRAGMA temp_store = MEMORY")
        with contextlib.suppress(apsw.CorruptError):  # in the records of absences, which a node can do without
            connection.execute("VACUUM")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def write_log(connection: apsw.Connection, write: Persist) -> int:
    """Truncate and append what ``write`` says, within the transaction under way.

    :returns: how many bytes the appended entries take.
    :raises LocalProtocolError: an entry cannot be encoded.
    """
    if write.truncate_from is not None:
        connection.execute("DELETE FROM log WHERE seq >= ?", (write.truncate_from,))
    rows = [(entry.seq, entry.epoch, encode_entry(entry)) for entry in write.entries]
    if rows:
        connection.executemany("INSERT INTO log (seq, epoch, body) VALUES (?, ?, ?)", rows)
    return sum(len(body) for _, _, body in rows)


def needed_format(write: Persist) -> int:
    """The least format of a database in which there is what ``write`` adds."""
    if write.level >= INTEGRITY_LEVEL:
        return FORMAT_WITH_INTEGRITY_CHECKS
    if write.level >= BRIEF_HISTORY_LEVEL:
        return FORMAT_WITH_BRIEF_HISTORY
    if write.level >= SEGMENTS_LEVEL:
        return FORMAT_WITH_SEGMENTS
    if write.level >= USERS_LEVEL:
        return FORMAT_WITH_USERS
    if write.level >= MEMBERS_LEVEL:
        return FORMAT_WITH_ADDRESSES
    if write.begin is not None:
        return FORMAT_WITH_STATES
    return FORMAT_WITH_MEMBERS if any(entry.members is not UNSET for entry in write.entries) else 1


def drop_some(connection: apsw.Connection, upto: int, count: int) -> None:
    """Delete the first ``count`` rows of the log up to ``upto``, within the transaction under way."""
    oldest = "SELECT seq FROM log WHERE seq <= ? ORDER BY seq LIMIT ?"
    connection.execute(f"DELETE FROM log WHERE seq IN ({oldest})", (upto, count))


def _meta_crc(key: str, value: object) -> int:
    return crc32(f"{key}={value!r}".encode())


def _table_checksum(values: Mapping[str, object]) -> int:
    return crc32(repr(sorted(values.items())).encode())


def condemn(directory: Path, reason: str) -> None:
    """Have no node use that data directory any more.

    :raises StoreError: that cannot be written.
    """
    path = directory / CONDEMNED_NAME
    with refusals(path):
        path.touch(mode=0o600)
        path.write_text(f"{reason}\n", "utf-8")
        sync_file(path)
        sync_directory(directory)


def refuse_condemned(directory: Path) -> None:
    """Raise StoreError if :func:`condemn` has quarantined ``directory``."""
    path = directory / CONDEMNED_NAME
    if path.exists():
        with refusals(path):
            reason = path.read_text("utf-8", "replace").strip()
        raise StoreError(f"{directory} must not be used any more: {reason}; {_AFTER_QUARANTINE}")


def refuse_incomplete(path: Path) -> None:
    """Check that the database file at ``path`` exists, or that the directory is new.  Call this before connecting.

    :raises StoreError: a restore was interrupted.
    :raises CorruptStore: the database file was lost.
    """
    if not path.exists() and path.with_name(UNFINISHED_NAME).exists():
        raise StoreError(f"{path.parent} is not complete: 'vbcast restore' was interrupted; run it again")
    if path.exists() and path.stat().st_size >= HEADER_BYTES:
        return
    # SQLite would take the database for a new one and throw the write-ahead log away, even if it is only to read.
    wal = path.with_name(f"{path.name}-wal")
    if wal.exists() and wal.stat().st_size > 0:
        raise CorruptStore(f"{path} is missing or empty, but {wal} is there: the log was lost; {START_ANEW}")
    _refuse_orphans(path, "is missing or empty")


def _refuse_orphans(path: Path, problem: str) -> None:
    for other in (path.with_name(segments.DIRECTORY_NAME), path.with_name(PROGRESS_NAME)):
        if other.exists():
            raise CorruptStore(f"{path} {problem}, but {other} is there: the log was lost; {START_ANEW}")


def has_tables(connection: apsw.Connection, path: Path) -> bool:
    """Return whether the database has its tables; False means that it is new.

    :raises StoreError: it belongs to another program, or has lost its tables.
    """
    names = {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    if {"meta", "log"} <= names:
        return True
    _refuse_orphans(path, "lacks its tables")
    if names:
        raise StoreError(f"{path} is the database of another program; move it away, or set another data_dir")
    return False


def refuse_foreign(path: Path, meta: Meta, node_id: int, cluster_id: str) -> None:
    """Raise StoreError if the database belongs to another node or cluster."""
    for name, found, wanted in (("cluster", meta.cluster_id, cluster_id), ("node", meta.node_id, node_id)):
        if found != wanted:
            raise StoreError(
                f"{path} belongs to {name} {found}, this node is configured as {name} {wanted}; "
                "set the data_dir that belongs to this node"
            )


def _set_durable(connection: apsw.Connection, path: Path) -> None:
    journal_mode = connection.execute("PRAGMA journal_mode = WAL").get
    if journal_mode != "wal":
        raise StoreError(f"{path}: this file system cannot share memory, which the store needs; set another data_dir")
    _sync_all(connection)
    # The last life may have ended with a failed fsync: the end of the write-ahead log may then be in the memory of the
    # kernel only, though it can be read.  It is copied and begun anew, so that no later write stands behind that.
    busy, _, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").get
    if busy:
        raise StoreError(f"{path}: another program uses it; end that program and start again")


def _sync_all(connection: apsw.Connection) -> None:
    connection.execute("PRAGMA synchronous = FULL")
    # SQLite keeps a failed checkpoint of its own to itself; we make them, and hear of failures.
    connection.execute("PRAGMA wal_autocheckpoint = 0")


def _make_tables(connection: apsw.Connection, node_id: int, cluster_id: str) -> None:
    connection.execute("BEGIN IMMEDIATE")
    for statement in (*_SCHEMA, absence_history.SCHEMA):
        connection.execute(statement)
    meta = Meta(
        format=FORMAT_WITH_MEMBERS,
        cluster_id=cluster_id,
        node_id=node_id,
        disk_id=_fresh_disk_id(),
        incarnation=0,
        promised_epoch=0,
        log_epoch=0,
        committed=0,
    )
    _write_values(connection, attrs.asdict(meta))
    connection.execute("COMMIT")


def _begin_incarnation(
    connection: apsw.Connection, path: Path, file: Mapping[str, str], machine: Mapping[str, str]
) -> StoredState:
    meta = with_end(read_meta(connection, path), path, segments.recover)
    known = json.loads(meta.signs)
    doubt = doubt_about(known, file, machine)
    if doubt:
        meta = _with_fresh_disk_id(meta, {**file, **machine})
    else:
        meta = attrs.evolve(_told_from_backups(meta), signs=json.dumps({**known, **file, **machine}))
    meta = attrs.evolve(meta, incarnation=meta.incarnation + 1, begun=meta.incarnation + 1)
    connection.execute(absence_history.SCHEMA)
    replace_meta(connection, meta)
    return StoredState(
        incarnation=meta.incarnation,
        disk_id=meta.disk_id,
        promised_epoch=meta.promised_epoch,
        log_epoch=meta.log_epoch,
        committed=meta.committed,
        last_seq=last_seq(connection, meta),
        was=meta.was,
        start=1 + secrets.randbelow(U64_MAX),
        doubt=doubt,
        begin=meta.begin,
        state=meta.state,
    )


def _told_from_backups(meta: Meta) -> Meta:
    """With another disk_id if a program of level 1 was the last to use it: copies from then have the one from then.

    It may vote as before, until the log names the disk that each member has by then.
    """
    if meta.format >= FORMAT_WITH_MEMBERS or meta.begun == meta.incarnation:
        return meta
    return attrs.evolve(meta, disk_id=secrets.token_hex(16), was=renamed(meta.was, meta.disk_id))


def _fresh_disk_id() -> str:
    return NEW_DISK + secrets.token_hex(16)


def _with_fresh_disk_id(meta: Meta, signs: Mapping[str, str]) -> Meta:
    """No program of level 1 may use it any more: it would speak for the disk that this one was."""
    was = renamed(meta.was, meta.disk_id)
    raised = max(meta.format, FORMAT_WITH_MEMBERS)
    return attrs.evolve(meta, format=raised, disk_id=_fresh_disk_id(), was=was, signs=json.dumps(signs))

"""Detect corrupt, missing and outdated files in a data directory, without changing any of them.

:func:`check_store` runs before anything writes to a directory. :func:`verify` runs the same checks, even while the node
is running, and also checks the data that a node does not need in order to start.

================== ========================================= ==============================================
file               flipped bits are detected by              truncation, deletion or an older version by
================== ========================================= ==============================================
``log.sqlite``     SQLite's integrity check, a CRC-32 per    those same checks, the presence of the other
                   row, and checksums of ``meta`` and the    files, and the progress file
                   last log row
``log.sqlite-wal`` frame checksums; for the last             the progress file
                   transaction, the progress file
closed segment     entry checksums                           the database's list of entries
open segment       a valid write after the invalid record,   its size, the progress file and the database
                   or the progress file
snapshot           frame checksums                           its files, which must be consecutive and reach
                                                             the log
``progress``       a checksum per slot                       the database, which records that it must exist
================== ========================================= ==============================================

These faults lose no data, so they do not prevent a start:

- corruption in ``log.sqlite-shm``, in unused space or in the absence history;
- a progress file that is outdated, or in which one of the two slots is corrupt;
- a corrupt snapshot, if the whole log still exists.
"""

import contextlib
from pathlib import Path
from typing import Final

import apsw
import attrs

from txvbcast.errors import CorruptStore, StoreError
from txvbcast.node.formats.snapshot_format import FRAMES, DeltaHeader, Unpacker, check_order
from txvbcast.runtime.paths import exists
from txvbcast.store import absence_history, database, database_open, segments
from txvbcast.store.database import DATABASE_NAME, Meta
from txvbcast.store.directory import REPAIR_HINT
from txvbcast.store.entries import read_log
from txvbcast.store.progress import FILE_NAME, Progress, read_progress
from txvbcast.store.snapshot_files import DIRECTORY_NAME, read_all
from txvbcast.store.wal_check import check_wal
from txvbcast.wire.messages import INT64_MAX

#: Startup verifies at most this many of the latest entries and segments that the snapshot covers.
COVERED_ENTRIES_MAX: Final = 100_000
COVERED_SEGMENTS_MAX: Final = 20

_CHUNK_BYTES: Final = 1 << 20
#: In SQLite's header.  A value above 2 makes SQLite treat the file as read-only.
_WRITE_VERSION_OFFSET: Final = 18


@attrs.frozen
class Verified:
    """A summary of a verified data directory.

    :ivar state_seq: the last seq that the snapshot covers, or 0 if there is no snapshot.
    :ivar seq: the seq of the last log entry.
    """

    cluster_id: str
    node_id: int
    state_seq: int
    seq: int


def check_store(data_dir: Path, owner: tuple[int, str] | None = None, may_be_rolled_back: bool = False) -> None:
    """Check that a data directory still has every log entry and election promise that its node acknowledged.

    A new directory passes the check. The caller must hold the directory's lock.

    :param owner: the node ID and cluster ID that the directory must belong to.
    :param may_be_rolled_back: skip the rollback check against the progress file, because the directory is about to get
        a new disk ID.
    :raises CorruptStore: a file is corrupt, missing or outdated.
    :raises StoreError: the directory cannot be used for another reason.
    """
    path = data_dir / DATABASE_NAME
    with database.corruption_errors(path):
        database_open.reject_incomplete(path)
        if not exists(path):
            return
        with database_open.inspecting(path) as connection:
            has_tables = database_open.has_tables(connection, path)
            if has_tables and owner is not None:  # first: another node's directory must never be repaired
                database_open.reject_foreign(path, database.read_meta(connection, path), *owner)
            check_wal(path)
            if has_tables:
                _check_files(connection, path, may_be_rolled_back=may_be_rolled_back)


def verify(data_dir: Path) -> Verified:
    """Read and check everything in ``data_dir``. The node may be running.

    :raises StoreError: data is corrupt or missing; the message says which, and where.
    """
    path = data_dir / DATABASE_NAME
    with database.corruption_errors(path):
        check_wal(path)  # first: a new database with a corrupt WAL may look empty
        connection, _ = database_open.open_for_reading(data_dir)
        with contextlib.closing(connection):
            return _check_files(connection, path, thorough=True)


def _check_files(
    connection: apsw.Connection, path: Path, *, thorough: bool = False, may_be_rolled_back: bool = False
) -> Verified:
    """Check the database, the snapshot and the log.

    :param thorough: also check the data that a node can start without.
    """
    database.read_meta(connection, path)  # first: a newer format is not corruption
    _check_database(connection, path)
    if thorough:
        _check_absences(connection, path)
    # A running node only moves forward, so the progress file is read before the files that it is compared with.
    progress = None if may_be_rolled_back else _read_progress(connection, path)
    meta, state_seq = _check_snapshot(connection, path, thorough)
    database.read_consistently(connection, path, lambda now: _check_log_end(connection, path, now, progress, state_seq))
    seq = _check_log(connection, path, meta.begin if thorough else _skipped_at_start(meta, state_seq))
    return Verified(meta.cluster_id, meta.node_id, state_seq, seq)


def _check_database(connection: apsw.Connection, path: Path) -> None:
    _, header = connection.read("main", 0, 0, database.HEADER_BYTES)
    if header[_WRITE_VERSION_OFFSET] > 2:
        raise CorruptStore(f"{path}: its header is corrupt", remedy=REPAIR_HINT)
    problem = _integrity_problem(connection)
    # A node can do without the records of absences.  SQLite checks the list of free pages before any table.
    if (
        problem
        and "Freelist" not in problem
        and _has_absences(connection)
        and _integrity_problem(connection, "absences")
    ):
        problem = _integrity_problem(connection, "meta") or _integrity_problem(connection, "log")
    if problem:
        raise CorruptStore(f"{path}: {problem}", remedy=REPAIR_HINT)


def _integrity_problem(connection: apsw.Connection, table: str = "") -> str:
    """Return the first structural problem in ``table``, or in the whole database; an empty string if there is none."""
    try:
        found = str(connection.execute(f"PRAGMA integrity_check({table or 1})").fetchall()[0][0])
    except apsw.CorruptError as error:
        return str(error)
    return "" if found == "ok" else " ".join(found.split())


def _has_absences(connection: apsw.Connection) -> bool:
    return bool(connection.execute("SELECT count(*) FROM sqlite_master WHERE name = 'absences'").get)


def _check_absences(connection: apsw.Connection, path: Path) -> None:
    if _has_absences(connection):
        problem = _integrity_problem(connection, "absences") or absence_history.read(connection)[1]
        if problem:
            raise CorruptStore(f"{path}: the record of a past absence is corrupt: {problem}")


def _read_progress(connection: apsw.Connection, path: Path) -> Progress | None:
    is_required = database.read_meta(connection, path).transaction > 0  # it is created before the first one
    progress = read_progress(path.parent)
    if progress is None and is_required:
        raise CorruptStore(f"{path.with_name(FILE_NAME)} is missing or corrupt", remedy=REPAIR_HINT)
    return progress


def _check_log_end(connection: apsw.Connection, path: Path, meta: Meta, progress: Progress | None, seq: int) -> None:
    """Check that the log reaches ``seq``, and that its files were not truncated or rolled back."""
    if progress is not None and progress.transaction > meta.transaction:
        raise CorruptStore(
            f"{path} ends at transaction {meta.transaction}, but transaction {progress.transaction} was committed: "
            f"this file or {path.name}-wal was truncated, deleted or replaced by an older version",
            remedy=REPAIR_HINT,
        )
    if meta.transaction and meta.last_row != database.last_row_checksum(connection, meta):
        raise CorruptStore(f"{path}: the last rows of the log are missing or outdated", remedy=REPAIR_HINT)
    file = path
    for segment in segments.named(meta.segments):
        file = segment.path(path.parent)
        size = file.stat().st_size
        if segment.last is None and size < meta.segment_bytes:
            raise CorruptStore(f"{file} was truncated to {size} bytes, from {meta.segment_bytes}", remedy=REPAIR_HINT)
    end = database.last_seq(connection, database.with_end(meta, path, segments.last_record))
    if end < seq:
        raise CorruptStore(
            f"{path}: the log ends at entry {end}, but the snapshot is at entry {seq}", remedy=REPAIR_HINT
        )
    # A later transaction may have truncated the log on purpose.
    written = progress.seq if progress is not None and progress.transaction == meta.transaction else meta.log_end
    if end < written:
        raise CorruptStore(
            f"{file}: the log ends at entry {end}, but entry {written} was written: "
            f"the file is corrupt or was replaced by an older version",
            remedy=REPAIR_HINT,
        )


def _check_snapshot(connection: apsw.Connection, path: Path, thorough: bool) -> tuple[Meta, int]:
    """Read the snapshot and return its seq.  A running node may replace its files meanwhile."""
    while True:
        meta = database.read_meta(connection, path)
        try:
            seq = _read_snapshot(path.parent / DIRECTORY_NAME, meta.state.split())
        except StoreError as error:
            if database.read_meta(connection, path).state != meta.state:
                continue
            if not meta.begin and not thorough:
                return meta, 0  # the node replays the whole log instead
            raise type(error)(str(error), remedy=REPAIR_HINT) from error
        if meta.begin > seq and (meta.state or thorough):
            raise CorruptStore(
                f"{path}: the log begins after entry {meta.begin}, but the snapshot is at entry {seq}",
                remedy=REPAIR_HINT,
            )
        return meta, seq


def _read_snapshot(directory: Path, names: list[str]) -> int:
    """Read the snapshot files, and return the last seq that they cover, or 0 if there are none."""
    seq = 0
    for name, chunks in read_all(directory, names):
        unpacker = Unpacker(FRAMES)
        try:
            for chunk in chunks:
                for frame in unpacker.feed(chunk):
                    if isinstance(frame, DeltaHeader):
                        check_order(frame, seq)
                        seq = frame.prefix.seq
            unpacker.finish()
            if not unpacker.position:
                unpacker.refuse_end()
        except StoreError as error:
            named = str(error).startswith(str(directory))
            raise error if named else type(error)(f"{directory / name}: {error}") from error
    return seq


def _skipped_at_start(meta: Meta, state_seq: int) -> int:
    """Return the seq of the last log entry that is not verified at startup.

    The snapshot covers the entries up to that one, so they are not replayed.

    The snapshot covers those entries, so they are not replayed.
    """
    covered = [segment.first for segment in segments.named(meta.segments) if segment.first <= state_seq]
    skipped = covered[-COVERED_SEGMENTS_MAX] - 1 if len(covered) > COVERED_SEGMENTS_MAX else 0
    return max(meta.begin, state_seq - COVERED_ENTRIES_MAX, skipped)


def _check_log(connection: apsw.Connection, path: Path, begin: int) -> int:
    """Read every entry after seq ``begin``, and return the last seq. A running node may compact the log meanwhile."""
    seq = begin
    while True:
        entries = read_log(connection, path, seq + 1, INT64_MAX, _CHUNK_BYTES)
        if entries:
            seq = entries[-1].seq
            continue
        begin = database.read_meta(connection, path).begin
        if begin <= seq:
            return seq
        seq = begin

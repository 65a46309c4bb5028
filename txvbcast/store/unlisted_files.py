"""Delete the snapshot files and segments that an earlier run left behind, before a store is opened."""

from contextlib import suppress
from pathlib import Path

import apsw

from txvbcast.runtime.files import rewrite_and_sync
from txvbcast.runtime.paths import exists
from txvbcast.store import database, segments, snapshot_files
from txvbcast.store.database_open import has_tables, inspecting, make_private
from txvbcast.store.deleter import files_except


def delete_unlisted(data_dir: Path) -> None:
    """Delete the files that a verified, locked store does not list. This does not change the database.

    Nothing is deleted while another process has the database open.

    :raises StoreError: the database cannot be read or synced, or a file cannot be deleted.
    """
    path = data_dir / database.DATABASE_NAME
    with database.store_errors(path), suppress(apsw.BusyError):
        snapshot_names, segment_names = _read_durable_lists(path) if exists(path) else ([], [])
        unlisted = files_except(data_dir / snapshot_files.DIRECTORY_NAME, snapshot_names)
        unlisted += files_except(data_dir / segments.DIRECTORY_NAME, segment_names)
        for file in unlisted:
            file.unlink()


def _read_durable_lists(path: Path) -> tuple[list[str], list[str]]:
    """Return the names of the snapshot files and of the segments that the database will list after any crash.

    A transaction whose sync failed is only in the page cache, so the WAL is written again. A checkpoint would also make
    it durable, but can need the space that the unlisted files take. That transaction is also missing from the WAL's
    shared index, so the connection is exclusive.

    :raises apsw.BusyError: another connection to the database is open.
    """
    make_private(path)
    with suppress(FileNotFoundError):
        rewrite_and_sync(path.with_name(f"{path.name}-wal"))
    with inspecting(path, exclusive=True) as connection:
        connection.set_busy_timeout(0)
        if not has_tables(connection, path):
            return [], []
        meta = database.read_meta(connection, path)
    return meta.state.split(), [segment.name for segment in segments.named(meta.segments)]

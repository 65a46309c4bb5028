"""Delete the snapshot files and segments that an earlier run left behind, before a store is opened."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from txvbcast.runtime.files import rewrite_and_sync
from txvbcast.store import database, segments, snapshot_files
from txvbcast.store.database_open import has_tables, inspecting
from txvbcast.store.deleter import files_except


def delete_unlisted(data_dir: Path) -> None:
    """Delete the files that a verified, locked store does not list. This does not change the database.

    :raises StoreError: the database cannot be read or synced, or a file cannot be deleted.
    """
    path, snapshot_names, segment_names = data_dir / database.DATABASE_NAME, list[str](), list[str]()
    with database.store_errors(path):
        # The last transaction may not be durable yet, and losing it would bring back a list that needs the deleted
        # files. A checkpoint would also make it durable, but can need the space that these files take.
        with suppress(FileNotFoundError):
            rewrite_and_sync(path.with_name(f"{path.name}-wal"))
        if path.exists():
            with inspecting(path) as connection:
                if has_tables(connection, path):
                    meta = database.read_meta(connection, path)
                    snapshot_names = meta.state.split()
                    segment_names = [segment.name for segment in segments.named(meta.segments)]
        unlisted = files_except(data_dir / snapshot_files.DIRECTORY_NAME, snapshot_names)
        unlisted += files_except(data_dir / segments.DIRECTORY_NAME, segment_names)
        for file in unlisted:
            file.unlink()

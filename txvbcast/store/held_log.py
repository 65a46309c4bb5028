"""Refuse to start a node whose ``hold_level`` keeps its log at a feature level that takes no writes.

The hold says that the operator may still return to an earlier release, so the check leaves every file as it is.
"""

import contextlib
from pathlib import Path

import apsw

from txvbcast.errors import StoreError
from txvbcast.runtime.paths import exists
from txvbcast.store import database, database_open, segments
from txvbcast.store.directory import DirectoryLock
from txvbcast.wire.messages import LEVEL_MIN


def check(data_dir: Path, hold_level: int | None) -> None:
    """Check that a node with this hold may start from ``data_dir``.

    An empty log has no level, and may be about to join a cluster that is far above the hold.

    :raises StoreError: the log and the hold are both below ``LEVEL_MIN``, or the directory is in use.
    """
    path = data_dir / database.DATABASE_NAME
    with database.store_errors(path):
        if hold_level is None or hold_level >= LEVEL_MIN or not exists(path):
            return
    with contextlib.ExitStack() as at_end:
        at_end.callback(DirectoryLock.take(data_dir, records_holder=False).release)
        try:
            is_low = _has_low_log(path)
        except StoreError:
            return  # opening the store reports or repairs this, and the node then states its hold
    if is_low:
        raise StoreError(
            f"hold_level: {hold_level} keeps the log in {data_dir} below feature level {LEVEL_MIN}, where this version "
            "takes no writes; nothing was changed",
            remedy="remove hold_level on every node, or start the previous version again to keep the hold; "
            f"see docs/operations/upgrading.md#waiting-for-level-{LEVEL_MIN}",
        )


def _has_low_log(path: Path) -> bool:
    with database.corruption_errors(path):
        database_open.reject_incomplete(path)
        with _untouched(path) as connection:
            if not database_open.has_tables(connection, path):
                return False
            meta = database.read_meta(connection, path)
            if meta.format >= LEVEL_MIN:  # the store format rises with the feature level
                return False
            return database.last_seq(connection, database.with_end(meta, path, segments.last_record)) > 0


def _untouched(path: Path) -> contextlib.AbstractContextManager[apsw.Connection]:
    """Connect to a stopped node's database without creating or changing its WAL and its shared-memory file."""
    if exists(path.with_name(f"{path.name}-wal")):
        return database_open.inspecting(path, exclusive=True)
    return contextlib.closing(database.connect(path, "ro", immutable=True))

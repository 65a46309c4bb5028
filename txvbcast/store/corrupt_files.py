"""Move the files of a corrupt store into a folder under ``DATA_DIR/damaged/``, and list such folders.

The files are moved one by one into a folder with a fixed name, which is renamed once it is complete. The database moves
first, and the write-ahead log and the segments last. A data directory left half-moved by a crash is therefore rejected
as having lost its database. This module never deletes the moved files.
"""

import contextlib
import os
import secrets
import time
from pathlib import Path
from typing import Final

import attrs

from txvbcast.errors import StoreError
from txvbcast.runtime.files import sync_directory, sync_file
from txvbcast.runtime.paths import is_dir
from txvbcast.store import progress, segments, snapshot_files
from txvbcast.store.database import DATABASE_NAME, UNFINISHED_NAME, store_errors
from txvbcast.store.directory import DirectoryLock, make_directory
from txvbcast.store.marks import is_present
from txvbcast.store.quarantine import QUARANTINE_NAME
from txvbcast.wire.status import SetAsideStatus

DIRECTORY_NAME: Final = "damaged"
#: The folder that files are being moved into.
INCOMPLETE_NAME: Final = "incomplete"
#: The file in each folder that records the error that led to the repair.
REASON_NAME: Final = "reason"
#: No further repair begins while this many folders exist: the disk is probably failing.
FOLDERS_MAX: Final = 16

_REASON_CHARS_MAX: Final = 1000
#: The store's files, in the order in which they are moved. Other files, such as those of adapters, stay in place.
_STORE_NAMES: Final = (
    DATABASE_NAME,
    UNFINISHED_NAME,
    snapshot_files.DIRECTORY_NAME,
    progress.FILE_NAME,
    f"{DATABASE_NAME}-journal",
    f"{DATABASE_NAME}-shm",
    f"{DATABASE_NAME}-wal",
    segments.DIRECTORY_NAME,
)


@attrs.frozen
class SetAside:
    """A folder under ``DATA_DIR/damaged/`` that holds the corrupt files from one automatic repair."""

    path: Path
    reason: str
    size_bytes: int

    @classmethod
    def read(cls, path: Path) -> SetAside:
        """Read the details of the folder at ``path``. Details that cannot be read are omitted."""
        reason, size = "", 0
        with contextlib.suppress(OSError), (path / REASON_NAME).open(encoding="utf-8", errors="replace") as file:
            reason = file.read(_REASON_CHARS_MAX).strip()
        for folder, _, names in os.walk(path):
            for name in names:
                with contextlib.suppress(OSError):
                    size += os.lstat(os.path.join(folder, name)).st_size
        return cls(path, reason, size)

    def to_json(self) -> SetAsideStatus:
        """Return this folder as a JSON object for the node's status."""
        return {"path": str(self.path), "reason": self.reason, "size_bytes": self.size_bytes}


def was_repaired(data_dir: Path) -> bool:
    """Return whether an automatic repair has moved corrupt files out of ``data_dir``.

    If so, the node's cluster already exists, and the node must not bootstrap a new one.

    :raises StoreError: the directory cannot be examined.
    """
    return is_present(data_dir / DIRECTORY_NAME)


def list_set_aside(data_dir: Path, known: tuple[SetAside, ...] = ()) -> tuple[SetAside, ...]:
    """Return the folders of corrupt files under ``DATA_DIR/damaged/``, oldest first.

    :param known: an earlier result; its folders are not read again.
    """
    try:
        paths = _folders(data_dir)
    except StoreError:  # the list is only reported
        return ()
    by_path = {folder.path: folder for folder in known}
    return tuple(by_path.get(path) or SetAside.read(path) for path in paths)


def _folders(data_dir: Path) -> list[Path]:
    parent = data_dir / DIRECTORY_NAME
    with store_errors(parent):
        return sorted(path for path in parent.iterdir() if is_dir(path)) if is_dir(parent) else []


def check_repairable(data_dir: Path) -> None:
    """Check that the corrupt files in ``data_dir`` may be moved away automatically, without an operator's decision.

    :raises StoreError: the directory is quarantined, has been repaired too often, or cannot be examined.
    """
    if is_present(data_dir / QUARANTINE_NAME):
        raise StoreError(f"{data_dir / QUARANTINE_NAME} marks the data as diverged from the cluster's")
    count = len(_folders(data_dir))
    if count >= FOLDERS_MAX:
        raise StoreError(
            f"{data_dir / DIRECTORY_NAME} already holds the files of {count} repairs; "
            "check or replace the disk, then remove those files"
        )


def set_aside(data_dir: Path, reason: str) -> SetAside:
    """Durably move the store's files to a new folder.  The caller holds the directory's lock.

    :raises StoreError: the files cannot be moved; :func:`finish_interrupted` continues from there.
    """
    folder = data_dir / DIRECTORY_NAME / INCOMPLETE_NAME
    make_directory(folder)
    with store_errors(folder):
        (folder / REASON_NAME).touch(mode=0o600)
        (folder / REASON_NAME).write_text(f"{reason}\n", "utf-8", "backslashreplace")
        sync_file(folder / REASON_NAME)
        _move(data_dir, folder)
        return _complete(folder)


def finish_interrupted(data_dir: Path) -> SetAside | None:
    """Finish moving a corrupt store's files if a crash interrupted :func:`set_aside`.

    Return None if no files had been moved.

    :raises StoreError: the directory is in use, or the files cannot be moved.
    """
    folder = data_dir / DIRECTORY_NAME / INCOMPLETE_NAME
    with contextlib.ExitStack() as at_end, store_errors(folder):
        if not is_dir(folder):
            return None
        at_end.callback(DirectoryLock.take(data_dir).release)
        # A database that is still here was not set aside; it may even be a new one, created by an earlier version.
        if not is_present(data_dir / DATABASE_NAME):
            _move(data_dir, folder)
        elif set(os.listdir(folder)) <= {REASON_NAME}:
            (folder / REASON_NAME).unlink(missing_ok=True)
            folder.rmdir()
            return None
        return _complete(folder)


def _move(data_dir: Path, folder: Path) -> None:
    for name in _STORE_NAMES:
        if is_present(data_dir / name):
            (data_dir / name).rename(folder / name)
            sync_directory(folder)
            sync_directory(data_dir)


def _complete(folder: Path) -> SetAside:
    path = folder.with_name(f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{secrets.token_hex(4)}")
    folder.rename(path)
    sync_directory(path.parent)
    return SetAside.read(path)

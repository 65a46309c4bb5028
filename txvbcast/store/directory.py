"""The data directory of a node: made so that it lasts, held by one process at a time, and told from its copies."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from txvbcast.errors import DiskFull, StoreError
from txvbcast.runtime.machine_id import difference

LOCK_NAME = "lock"

#: Longer than any process id in decimal.
_PID_BYTES_MAX = 32

#: What to do about data that were damaged.
START_ANEW = (
    "move the data directory away, then the node gets everything anew from the others; "
    "or restore a backup and run 'vbcast new-disk' on it"
)
_AFTER_LOSS = (
    "put the whole data directory back as it was and start the node again; if it is lost, move away what is left of it "
    "and start the node: it gets everything from the others"
)

#: FS_IOC_GETVERSION of Linux.
_GET_GENERATION = 0x80087601


def sync_directory(directory: Path) -> None:
    """Make the names in ``directory`` durable.

    :raises OSError: the disk did not take them.
    """
    _sync(directory, os.O_DIRECTORY)


def sync_file(path: Path) -> None:
    """Make what was written to the file at ``path`` durable.

    :raises OSError: the disk did not take it.
    """
    _sync(path, 0)


def _sync(path: Path, flags: int) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _refusal(what: str, error: OSError) -> StoreError:
    said = f"data_dir {what}: {error.strerror}: {error.filename}"
    if error.errno == errno.ENOSPC:
        return DiskFull(f"{said}; make room on that disk and start again")
    return StoreError(f"{said}; give this user the right to write there, or set another data_dir")


def make_directory(directory: Path) -> None:
    """Make ``directory`` and what is missing above it, durably and for this user only.

    :raises StoreError: something else has that name, or it cannot be made.
    """
    try:
        missing = [path for path in (directory, *directory.parents) if not path.exists()]
        for path in reversed(missing):
            path.mkdir(mode=0o700, exist_ok=True)
            sync_directory(path.parent)
    except OSError as error:
        raise _refusal(f"{directory} cannot be made", error) from error
    if not directory.is_dir():
        raise StoreError(f"data_dir {directory} is not a directory; move that file away, or set another data_dir")


def signs_of(path: Path) -> dict[str, str]:
    """What tells the file at ``path`` from others: its inode and, as inodes are used again, which use of it this is.

    Closing the file gives up every lock of this process on it: ask before SQLite has one.

    :raises OSError: the file cannot be read.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        signs = {"inode": str(os.fstat(descriptor).st_ino)}
        with contextlib.suppress(OSError):  # not every file system tells
            generation = fcntl.ioctl(descriptor, _GET_GENERATION, bytes(8))
            signs["inode generation"] = str(int.from_bytes(generation, sys.byteorder))
    finally:
        os.close(descriptor)
    return signs


def doubt_about(known: Mapping[str, str], file: Mapping[str, str], machine: Mapping[str, str]) -> str:
    """Why a store may not be the one that has made its promises, as a sentence; empty if nothing says so.

    It is noticed when the database file was made anew since the last start (copied, unpacked, restored), and when it
    is in another machine.  It is not noticed when an older state was written into the same file (``cp`` over it,
    ``rsync --inplace``), or when a whole disk or machine was set back to a snapshot: then an operator has to run
    ``vbcast new-disk``.

    A restart, an upgrade, a reboot, another name for the directory and SQLite's VACUUM change nothing.  Where files
    get new inodes at each mount (FAT, some file systems in user space) every reboot looks like a copy.

    :param known: the signs of the file and of the machine at the last start, or none.
    """
    if changed := difference(known, file):
        return f"the database file is another one than at the last start: its {changed}: it is a copy, or was restored"
    if changed := difference(known, machine):
        return f"the machine is another one than at the last start: {changed}"
    return ""


class OpenFiles:
    """The files of an open database, by which it is noticed that somebody deletes, moves or replaces them.

    The kernel lets a process go on with files that have no name any more; they are gone when it ends.

    :param paths: of files that are there.
    :raises OSError: one of them is not.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        self._found = {path: os.stat(path) for path in paths}

    def lost(self) -> str:
        """Which file is another one by now, or none, and what to do; empty if all are as they were.

        They are only looked at: to open and close one would give up every lock of this process on it.
        """
        for path, found in self._found.items():
            try:
                now = os.stat(path)
            except (FileNotFoundError, NotADirectoryError):
                return f"{path} was deleted or moved while the node was running; {_AFTER_LOSS}"
            except OSError:
                continue  # whether the disk works is for those to say who use it
            if not os.path.samestat(found, now):
                return f"{path} was replaced while the node was running; {_AFTER_LOSS}"
        return ""


class DirectoryLock:
    """The right to be the only process that uses a data directory.

    The kernel lets go of it when the process ends, however it ends, so there are no stale
    locks.  The lock file holds the process id of the last holder and stays.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @classmethod
    def take(cls, directory: Path) -> DirectoryLock:
        """Take the lock of ``directory``.

        :raises StoreError: somebody holds it, or the lock file cannot be written.
        """
        path = directory / LOCK_NAME
        with contextlib.ExitStack() as undo:
            try:
                descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                undo.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.ftruncate(descriptor, 0)
                os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
            except BlockingIOError as error:
                holder = os.pread(descriptor, _PID_BYTES_MAX, 0).decode("ascii", "replace").strip()
                raise StoreError(
                    f"data_dir {directory} is in use by process {holder or 'unknown'}; "
                    "stop that process, or set another data_dir"
                ) from error
            except OSError as error:
                error.filename = path  # to write to it does not name it
                raise _refusal(f"{directory} cannot be used", error) from error
            undo.pop_all()
        return cls(descriptor)

    def release(self) -> None:
        """Let the next process have it."""
        os.close(self._descriptor)

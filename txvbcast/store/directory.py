"""Create and lock a node's data directory, and detect whether it has been copied."""

import contextlib
import errno
import fcntl
import os
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from txvbcast.errors import DiskFull, StoreError
from txvbcast.runtime.files import sync_directory
from txvbcast.runtime.machine_id import difference
from txvbcast.runtime.paths import exists, is_dir

LOCK_NAME = "lock"
LOST_AND_FOUND = "lost+found"
#: The name of the folder in which ``vbcast reset`` or a purge keeps a node's files if its directory is a mount point.
_SET_ASIDE = re.compile(r".+\.old-[0-9]{8}-[0-9]{6}")

#: Longer than any process id in decimal.
_PID_BYTES_MAX = 32

#: The remedy that is appended to every corruption error.
REPAIR_HINT = (
    "move the data directory away, so that the node recovers from the other members; "
    "or restore a backup and run 'vbcast new-disk' on it"
)
_AFTER_LOSS = (
    "restore the whole data directory as it was and restart the node; if the directory is lost, move what is left "
    "of it away and start the node, which then recovers from the other members"
)

#: The Linux ioctl FS_IOC_GETVERSION.
_GET_GENERATION = 0x80087601


def _directory_error(problem: str, error: OSError) -> StoreError:
    message = f"data_dir {problem}: {error.strerror}: {error.filename}"
    if error.errno == errno.ENOSPC:
        return DiskFull(message, remedy="free space on that disk and restart")
    return StoreError(message, remedy="give this user permission to write there, or set another data_dir")


def make_directory(directory: Path) -> None:
    """Durably create ``directory`` and any missing parents, accessible only to this user.

    :raises StoreError: the path is not a directory, or cannot be created.
    """
    try:
        missing = [path for path in (directory, *directory.parents) if not exists(path)]
        for path in reversed(missing):
            path.mkdir(mode=0o700, exist_ok=True)
            sync_directory(path.parent)
    except OSError as error:
        raise _directory_error(f"{directory} cannot be created", error) from error
    if not is_dir(directory):
        raise StoreError(f"data_dir {directory} is not a directory; move that file away, or set another data_dir")


def node_files(directory: Path) -> set[str]:
    """Return the names in a data directory, without those that an unused volume may have."""
    return {name for name in os.listdir(directory) if is_node_file(name)}


def is_node_file(name: str) -> bool:
    """Return whether a name in a data directory belongs to its current node."""
    return name != LOST_AND_FOUND and not _SET_ASIDE.fullmatch(name)


def file_fingerprint(path: Path) -> dict[str, str]:
    """Return the fingerprint of a file: its inode number and, because inodes are reused, its inode generation.

    Closing a file releases all of this process's locks on it, so call this before SQLite locks the file.

    :raises OSError: the file cannot be read.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fingerprint = {"inode": str(os.fstat(descriptor).st_ino)}
        with contextlib.suppress(OSError):  # not every file system supports this
            generation = fcntl.ioctl(descriptor, _GET_GENERATION, bytes(8))
            fingerprint["inode generation"] = str(int.from_bytes(generation, sys.byteorder))
    finally:
        os.close(descriptor)
    return fingerprint


def untrusted_reason(known: Mapping[str, str], file: Mapping[str, str], machine: Mapping[str, str]) -> str:
    """Return the reason for suspecting that the data directory is a copy, or an empty string if there is none.

    This detects a database file that was recreated since the last start (copied, unpacked or restored), and a move to
    another machine. It cannot detect older contents that were written into the same file (``cp`` over it, ``rsync
    --inplace``), or a whole disk or machine that was rolled back to a VM snapshot. In those cases an operator must run
    ``vbcast new-disk``.

    A restart, an upgrade, a reboot, renaming the directory and SQLite's VACUUM have no effect. On file systems that
    assign new inodes at each mount (FAT, some FUSE file systems), every reboot looks like a copy.

    :param known: the fingerprints of the file and the machine at the last start; empty at the first start.
    :param file: the current fingerprint of the database file.
    :param machine: the current fingerprint of the machine.
    """
    if changed := difference(known, file):
        return f"the database file was copied or restored since the last start: its {changed}"
    if changed := difference(known, machine):
        return f"the machine has changed since the last start: {changed}"
    return ""


class OpenFiles:
    """Detects when the files of an open database are deleted, moved or replaced.

    A process can keep writing to an unlinked file, but the data is lost when the process exits.

    :param paths: the files to watch.
    :raises OSError: one of the files does not exist.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        self._found = {path: os.stat(path) for path in paths}

    def lost(self) -> str:
        """Return an error message if a file was deleted, moved or replaced, otherwise an empty string.

        This uses only stat(2), because closing a file would release all of this process's locks on it.
        """
        for path, found in self._found.items():
            try:
                now = os.stat(path)
            except FileNotFoundError, NotADirectoryError:
                return f"{path} was deleted or moved while the node was running; {_AFTER_LOSS}"
            except OSError:
                continue  # disk errors are reported by the code that reads and writes
            if not os.path.samestat(found, now):
                return f"{path} was replaced while the node was running; {_AFTER_LOSS}"
        return ""


class DirectoryLock:
    """An exclusive lock on a data directory.

    The kernel releases the lock when the process exits for any reason, so there are no stale locks. The lock file is
    never deleted, and contains the process ID of the last holder.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @classmethod
    def take(cls, directory: Path, records_holder: bool = True) -> DirectoryLock:
        """Acquire the lock on ``directory``.

        :param records_holder: whether to write this process's ID into the lock file.
        :raises StoreError: the lock is already held, or the lock file cannot be written.
        """
        path = directory / LOCK_NAME
        with contextlib.ExitStack() as undo:
            try:
                descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                undo.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if records_holder:
                    os.ftruncate(descriptor, 0)
                    os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
            except BlockingIOError as error:
                holder = os.pread(descriptor, _PID_BYTES_MAX, 0).decode("ascii", "replace").strip()
                raise StoreError(
                    f"data_dir {directory} is in use by process {holder or 'unknown'}",
                    remedy="stop that process, or set another data_dir",
                ) from error
            except OSError as error:
                error.filename = path  # errors from a descriptor have no file name
                raise _directory_error(f"{directory} cannot be used", error) from error
            undo.pop_all()
        return cls(descriptor)

    def release(self) -> None:
        """Release the lock."""
        os.close(self._descriptor)

"""The connections of this process to one SQLite file, and their recovery if its write-ahead log is removed.

POSIX locks do not conflict within a process. A second SQLite library there, such as Python's ``sqlite3``, thus takes
its connection for the only one: it resets the log's index when it opens the file, and checkpoints and removes the log
when it closes it. Later commits would go to a file that nobody else can read.
"""

import fcntl
import os
import struct
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final
from weakref import WeakValueDictionary

import apsw
from twisted.logger import Logger

from txvbcast.errors import StoreError
from txvbcast.sql.faults import Fault, Kind
from txvbcast.sql.session import LOCK_TIMEOUT_MS
from txvbcast.wire.status import Incident

log = Logger("txvbcast.sql")

#: The bytes on which each connection in WAL mode holds a read lock, as the file's suffix, an offset and a length.
#: SQLite's source calls them SHARED_FIRST and UNIX_SHM_DMS. All its versions must agree on them.
_PRESENCE_LOCKS: Final = (("", 0x40000002, 510), ("-shm", 128, 1))

_FileId = tuple[int, int]


class Handle:
    """A connection that another thread may close. ``with handle`` provides it, or raises if it is closed.

    :ivar log_id: the write-ahead log that the connection uses, or None while it opens or closes.
    """

    def __init__(self, path: str, on_incident: Callable[[Incident], None]) -> None:
        try:
            status = os.stat(path)
        except OSError as error:
            # In SQLAlchemy, the same URL names a relative path.
            hint = " (the path in a sqlite:/// URL is absolute)" if isinstance(error, FileNotFoundError) else ""
            raise Fault(Kind.SERVER, f"cannot open {path}: {error.strerror}{hint}") from error
        self._path, self._file_id = path, (status.st_dev, status.st_ino)
        self._connection = apsw.Connection(path, flags=apsw.SQLITE_OPEN_READWRITE)
        self._in_use, self._closing = threading.Lock(), threading.Lock()
        self.real_path = self._connection.filename
        self.on_incident = on_incident
        self.log_id: _FileId | None = None
        self.is_closed = False
        self.in_transaction = False

    def __enter__(self) -> apsw.Connection:
        self._in_use.acquire()
        if self.is_closed:
            self._in_use.release()
            self.require_open()
        return self._connection

    def __exit__(self, *_: object) -> None:
        self.in_transaction = self._connection.in_transaction
        self._in_use.release()

    def require_open(self) -> None:
        """Raise the error of a brief lock if the connection is closed, so that its transaction is repeated."""
        if self.is_closed:
            raise apsw.BusyError(f"the write-ahead log of {self._path} was removed")

    @property
    def is_replaced(self) -> bool:
        """Whether the database file has been deleted or replaced. SQLite would continue to use the old one."""
        return _identify(self._path) != self._file_id

    def interrupt(self) -> None:
        """Make the running statement fail. This does not block."""
        with self._closing:
            if not self.is_closed:
                self._connection.interrupt()

    def close(self, *, is_stale: bool) -> None:
        """Close the connection when its running statement has ended."""
        with self._closing:
            self.is_closed = True
        with self._in_use, suppress(apsw.Error):
            # A checkpoint of a removed log would overwrite newer pages, and then delete the log that has its name now.
            self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, int(is_stale))
            self._connection.close(True)


class SqliteFile:
    """All managers' connections to one file. They share the log's index, so all must close before one can reopen."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # never taken within ``with handle``
        self._handles: set[Handle] = set()
        self._has_lost_log = False
        self._protection: ExitStack | None = None

    def open(self, path: str, on_incident: Callable[[Incident], None]) -> Handle:
        """Open a connection in WAL mode."""
        self.check_log()
        with self._lock:
            if self._has_lost_log and _maps_removed_index(path):
                raise apsw.BusyError(
                    f"the write-ahead log of {path} was removed, and the file cannot be reopened until the "
                    "application has closed its own apsw connections to it"
                )
            handle = Handle(path, on_incident)
            self._handles.add(handle)
        try:
            with handle as connection:
                _set_up(connection, path)
            with self._lock:
                handle.log_id = _identify(f"{handle.real_path}-wal") or (0, 0)
                if self._has_lost_log and self._protection is None and not handle.is_closed:
                    self._protection = _protect(handle.real_path)
        except BaseException:
            self.close(handle)
            raise
        return handle

    def close(self, handle: Handle) -> None:
        """Close a connection, unless that has been done."""
        self.check_log()
        with self._lock:
            handle.log_id = None  # the last connection removes the log itself
        handle.close(is_stale=False)
        with self._lock:
            self._forget({handle})

    def check_log(self) -> None:
        """Close all connections if their write-ahead log has been removed."""
        with self._lock:
            stale = [
                each for each in self._handles if each.log_id and each.log_id != _identify(f"{each.real_path}-wal")
            ]
            if not stale:
                return
            if not stale[0].is_replaced:
                self._has_lost_log = True
                log.warn(
                    "the write-ahead log of {path} was removed; reopening the file; in the node's process, open it "
                    "only with apsw, and not with a second SQLite library such as sqlite3",
                    path=stale[0].real_path,
                )
                for on_incident in {each.on_incident for each in stale}:
                    on_incident("wal_removed")
            for handle in self._handles:
                handle.close(is_stale=True)
            self._forget(self._handles)

    def _forget(self, handles: set[Handle]) -> None:
        self._handles = self._handles - handles
        # Closing a descriptor releases all POSIX locks of the process on its file, so the connections must go first.
        if not self._handles and self._protection is not None:
            self._protection.close()
            self._protection = None


_files: Final[WeakValueDictionary[str, SqliteFile]] = WeakValueDictionary()


def file_at(path: str) -> SqliteFile:
    """Return the object that all managers of this process share for a path."""
    return _files.setdefault(os.path.realpath(path), SqliteFile())


def _set_up(connection: apsw.Connection, path: str) -> None:
    connection.set_busy_timeout(LOCK_TIMEOUT_MS)
    if connection.readonly("main"):
        raise Fault(Kind.SERVER, f"{path} is read-only")
    if connection.execute("PRAGMA journal_mode = WAL").fetchall() != [("wal",)]:  # otherwise a dump would block commits
        raise StoreError(f"{path} cannot use a write-ahead log; move it to a local file system")
    connection.execute(
        "PRAGMA synchronous = FULL; PRAGMA foreign_keys = ON; PRAGMA journal_size_limit = 67108864; "
        "PRAGMA schema_version"  # the first read creates the log
    ).fetchall()


def _protect(path: str) -> ExitStack:
    """Repeat a connection's locks as Linux's open file description locks, which a library in this process does see.

    Otherwise a frequent reader would undo each reopening, and each removal could lose a commit.
    """
    files = ExitStack()
    for suffix, offset, length in _PRESENCE_LOCKS if hasattr(fcntl, "F_OFD_SETLK") else ():
        with suppress(OSError):  # the other library is removing the log again, and the next check notices that
            descriptor = os.open(path + suffix, os.O_RDONLY)
            files.callback(os.close, descriptor)
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi0q", fcntl.F_RDLCK, 0, offset, length, 0))
    return files


def _maps_removed_index(path: str) -> bool:
    """Return whether a connection of this process still uses a removed index, which a new one would then share."""
    with suppress(OSError), open("/proc/self/maps", "rb") as maps:
        return os.fsencode(f" {os.path.realpath(path)}-shm (deleted)") in maps.read()
    return False


def _identify(path: str) -> _FileId | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino

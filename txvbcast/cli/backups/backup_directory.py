"""Name the backups in a directory, and delete the old ones.

A file belongs to this host's series only if it has exactly the name that this host would give to its header. Renaming a
backup therefore keeps it for good.
"""

import datetime
import errno
import os
import socket
import stat
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final
from urllib.parse import quote

from txvbcast.errors import StoreError
from txvbcast.node.formats.backup_format import BackupHeader, unpack

#: The names of the cluster and of the host are cut off at this length, so that a file name is at most 255 bytes.
NAME_CHARS_MAX: Final = 64

_READ_BYTES: Final = 1 << 14


class BackupDirectory:
    """A directory that receives one new backup. Create this object before that backup is requested.

    Only files that exist at that time can be deleted, so concurrent runs cannot delete each other's new files.

    :raises OSError: if the directory is not writable, or cannot be listed although old files are to be deleted.
    """

    def __init__(self, path: Path, keep: int | None) -> None:
        self._path, self._keep, self._host = path, keep, socket.gethostname()
        self._earlier = [] if keep is None else os.listdir(path)
        if not os.access(path, os.W_OK | os.X_OK):
            raise OSError(errno.EACCES, "the directory is not writable")

    def path_of(self, header: BackupHeader, is_forced: bool = False) -> Path:
        """Return the path of a backup. A forced one gets a name outside the series."""
        made = datetime.datetime.fromtimestamp(header.made_unix_s, datetime.UTC)
        date = f"{made:%Y%m%dT%H%M%S}.{made.microsecond // 1000:03}Z"
        return self._path / f"{self._series(header)}-{date}{'-forced' * is_forced}.backup"

    def surplus(self, new: BackupHeader) -> list[Path]:
        """Return the files to delete, oldest first, now that the backup ``new`` is complete.

        They are ordered by seq, because a clock can go back. A file with a higher seq than ``new`` has data that the
        cluster has lost, so it stays. So does the newest one whose databases were compared, because all later ones may
        have the same wrong rows.
        """
        if self._keep is None:
            return []
        series = self._series(new)
        found = {path: self._own_header(path) for path in self._paths_in(series) if path != self.path_of(new)}
        ranked = sorted((header.seq, path) for path, header in found.items() if header and header.seq <= new.seq)
        compared = [path for _, path in ranked if (header := found[path]) and not header.caveats.not_compared]
        spared = compared[-1:] if new.caveats.not_compared else []
        return [path for _, path in ranked[: max(0, len(ranked) + 1 - self._keep)] if path not in spared]

    def _series(self, header: BackupHeader) -> str:
        """Return the part of the name that the backups of one host and one generation of a cluster share."""
        names = (quote(name, safe="", errors="replace")[:NAME_CHARS_MAX] for name in (header.cluster_name, self._host))
        digest = sha256(ascii((header.cluster_id, header.generation, self._host)).encode()).hexdigest()
        return "-".join((*names, digest[:12]))

    def _paths_in(self, series: str) -> list[Path]:
        return [self._path / name for name in self._earlier if name.startswith(f"{series}-")]

    def _own_header(self, path: Path) -> BackupHeader | None:
        # The date in a foreign header may be out of range.
        with suppress(OSError, StoreError, ValueError, OverflowError), open(path, "rb", opener=_open_entry) as file:
            if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                header = next(unpack(iter(partial(file.read, _READ_BYTES), b"")))
                if isinstance(header, BackupHeader) and self.path_of(header) == path:
                    return header
        return None


def _open_entry(path: str, flags: int) -> int:
    """Open a directory entry without following a link, or waiting for the writer of a pipe."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)

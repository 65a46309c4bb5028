"""The files under ``DATA_DIR/replaced-rows/``, which have the rows that dumps have removed from SQL databases.

A file's name is ``MANAGER-NUMBER-DIGEST.sqlite``. The number orders a manager's files without a clock.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from twisted.logger import Logger

from txvbcast.node.snapshots.free_space import RESERVE_TIMES
from txvbcast.runtime.files import sync_directory, sync_file
from txvbcast.store.space import Space
from txvbcast.wire.status import ReplacedRowsStatus

log = Logger("txvbcast.store.replaced_rows")

DIRECTORY_NAME: Final = "replaced-rows"
#: The number of files that are kept for each manager. Each can be as large as its database.
FILES_MAX: Final = 3
#: Small drafts leave less than the node's whole reserve, but roughly this much, which covers their unwritten pages.
RESERVE_BYTES_MIN: Final = 4 << 20

_NAME: Final = re.compile(r"(.+)-([0-9]+)-([0-9a-f]+)\.sqlite")


def list_replaced_rows(data_dir: Path) -> list[ReplacedRowsStatus]:
    """Return the files of all managers, with each manager's oldest first. Those that cannot be read are omitted."""
    folder, found = data_dir / DIRECTORY_NAME, list[ReplacedRowsStatus]()
    with suppress(OSError):
        for name in _names(folder):
            with suppress(OSError):
                found.append({"path": str(folder / name[0]), "size_bytes": (folder / name[0]).stat().st_size})
    return found


def _names(folder: Path) -> list[re.Match[str]]:
    return sorted(filter(None, map(_NAME.fullmatch, os.listdir(folder))), key=lambda name: (name[1], int(name[2])))


class ReplacedRowsFolder:
    """One manager's files. The methods block, and raise ``OSError`` if the disk fails."""

    def __init__(self, data_dir: Path, manager: str) -> None:
        self._folder, self._manager = data_dir / DIRECTORY_NAME, manager
        self._prefix = quote(manager, safe="")

    def _own_names(self) -> list[re.Match[str]]:
        return [name for name in _names(self._folder) if name[1] == self._prefix]

    def create_draft(self, purpose: str) -> Path:
        """Create an empty private file, in place of any that a crash has left."""
        self._folder.mkdir(0o700, exist_ok=True)
        path = self._folder / f"{self._prefix}.{purpose}.part"
        path.unlink(missing_ok=True)
        path.touch(0o600)
        return path

    def delete_drafts(self) -> None:
        """Delete the results of :meth:`create_draft`, also those of earlier processes. This never raises."""
        with suppress(OSError):
            for name in os.listdir(self._folder):
                if name.rsplit(".", 2)[::2] == [self._prefix, "part"]:
                    (self._folder / name).unlink()

    def make_room(self, size_bytes: int, written_bytes: int) -> bool:
        """Return whether drafts of ``written_bytes`` may grow by ``size_bytes``, and leave space for the node's log.

        The oldest files are deleted if that is necessary, and enough. The newest stays, because the draft may still
        outgrow the disk.
        """
        space = Space.at(self._folder)
        reserve = min(space.reserve, max(RESERVE_BYTES_MIN, RESERVE_TIMES * (written_bytes + size_bytes)))
        missing = size_bytes + reserve - space.free
        if missing <= 0:
            return True
        sizes = {name[0]: (self._folder / name[0]).stat().st_size for name in self._own_names()[:-1]}
        if sum(sizes.values()) < missing:
            return False
        for name, size in sizes.items():
            if missing > 0:
                self._delete(name, "the disk is short of space")
                missing -= size
        return True

    def publish(self, draft: Path, digest: str) -> Path:
        """Durably make a draft the newest file, delete the oldest beyond the limit, and return the new path.

        :param digest: identifies the rows. An attempt that is repeated after a crash thus displaces no other file.
        """
        names = self._own_names()
        path = self._folder / f"{self._prefix}-{int(names[-1][2]) + 1 if names else 1}-{digest}.sqlite"
        if names and names[-1][3] == digest:
            path = self._folder / names[-1][0]
        sync_file(draft)
        draft.replace(path)
        sync_directory(self._folder)
        sync_directory(self._folder.parent)
        for name in self._own_names()[:-FILES_MAX]:
            self._delete(name[0], f"only the last {FILES_MAX} are kept")
        return path

    def _delete(self, name: str, reason: str) -> None:
        (self._folder / name).unlink(missing_ok=True)
        text = "resource manager {rm}: deleted the replaced rows in {path}, because {reason}"
        log.warn(text, rm=self._manager, path=str(self._folder / name), reason=reason)

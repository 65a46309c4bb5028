"""The file ``DATA_DIR/last-backup``, with the time of the last backup of this node that a client has saved."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.runtime.files import replace_file

log = Logger()

FILE_NAME: Final = "last-backup"
#: A backup may seem to be this far in the future, after a correction of the clock. A larger value would hide more of
#: the backup's age. This is a rough choice.
CLOCK_STEP_S_MAX: Final = 60.0


class _Record(msgspec.Struct, frozen=True):
    made: float


class LastBackup:
    """The time of a node's last complete backup. The node also runs if the file cannot be read or written.

    :param now_s: returns the Unix time.
    """

    def __init__(self, data_dir: Path, disk: DiskCalls, now_s: Callable[[], float] = time.time) -> None:
        self._path, self._disk, self._now_s = data_dir / FILE_NAME, disk, now_s
        self._made_s: float | None = None
        try:
            self._made_s = msgspec.json.decode(self._path.read_bytes(), type=_Record).made
        except FileNotFoundError:
            pass
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            log.warn("ignoring the time of the last backup in {path}: {error}", path=str(self._path), error=str(error))

    def age_ms(self) -> int | None:
        """Return the age of the last backup, or None if there is none, or the clock has gone back to before it."""
        return None if self._made_s is None else self._age_ms(self._made_s)

    async def record(self, made_unix_s: float) -> None:
        """Record a backup that began at the given time, unless that is in the future or a later one is known."""
        if self._age_ms(made_unix_s) is None:
            return
        if self._made_s is None or self.age_ms() is None or made_unix_s > self._made_s:
            self._made_s = made_unix_s
        try:
            await self._disk.run(partial(replace_file, self._path, msgspec.json.encode(_Record(self._made_s))))
        except OSError as error:
            text = "cannot write {path}: {reason}; a restart will lose the time of the last backup"
            log.warn(text, path=str(self._path), reason=error.strerror)

    def _age_ms(self, made_s: float) -> int | None:
        now_s = self._now_s()
        return max(0, round((now_s - made_s) * 1000)) if 0 <= made_s <= now_s + CLOCK_STEP_S_MAX else None

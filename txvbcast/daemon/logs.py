"""Where the log of ``twistd vbcast`` goes: which lines, and a file that others may rename or truncate meanwhile."""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, cast

from twisted.logger import (
    FileLogObserver,
    FilteringLogObserver,
    ILogFilterPredicate,
    ILogObserver,
    LogEvent,
    LogLevel,
    LogLevelFilterPredicate,
)
from zope.interface import implementer

from txvbcast.config import LOG_PARTS
from txvbcast.daemon.log_lines import Format, as_text

#: A log that has reached this is continued in a new file, and the old one is renamed to ``NAME.1``.
FILE_BYTES_MAX: Final = 1_000_000

_PACKAGE: Final = __name__.partition(".")[0]


class LogFile:
    """Appends to the file ``path``, and goes on in a new one when that has been renamed or removed.

    Each text goes to the end that the file has then, so that nothing is between the lines when it was truncated.  What
    a full disk has no room for is left out, and counted there once it has.

    :raises OSError: it cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()  # a daemon changes its folder
        self._lock = threading.Lock()
        self._has_told = False
        self._left_out = 0
        self._file = _opened(self.path, None)

    def write(self, text: str) -> None:
        """Append ``text``."""
        with self._lock:
            if not self._is_in_place():
                self._go_on()
            elif os.fstat(self._file).st_size >= FILE_BYTES_MAX and stat.S_ISREG(os.lstat(self.path).st_mode):
                self._rotate()  # /dev/stdout, which may lead to a file, stays where it is
            self._append(text)

    def flush(self) -> None:
        """Nothing waits here."""

    def rotate(self) -> None:
        """Go on in a new file; the present one becomes ``NAME.1``, unless it has been renamed already."""
        with self._lock:
            if self._is_in_place():
                self._rotate()
            else:
                self._go_on()

    def _append(self, text: str) -> None:
        if self._left_out:  # a part of the first of them may be there
            text = f"\nLines that could not be written are missing here: {self._left_out}\n{text}"
        data = text.encode(errors="backslashreplace")
        try:
            while data:
                data = data[os.write(self._file, data) :]
        except OSError:
            self._left_out += 1
        else:
            self._left_out = 0

    def _is_in_place(self) -> bool:
        try:
            return os.path.samestat(os.stat(self.path), os.fstat(self._file))
        except OSError:
            return False

    def _rotate(self) -> None:
        """Make room for ``NAME.1`` by moving it to ``NAME.2``, and so on up to the first number that is free."""
        names = [self.path]
        while names[-1].exists():
            names.append(self.path.with_name(f"{self.path.name}.{len(names)}"))
        try:
            for name, next_name in reversed(list(zip(names, names[1:], strict=False))):
                name.rename(next_name)
        except OSError as error:
            self._tell(error)
            return
        self._go_on()

    def _go_on(self) -> None:
        """Open the file of that name; without it the log goes on where it was."""
        try:
            file = _opened(self.path, self._file)
        except OSError as error:
            self._tell(error)
            return
        os.close(self._file)
        self._file, self._has_told = file, False

    def _tell(self, error: OSError) -> None:
        if not self._has_told:
            self._has_told = True
            self._append(f"The log goes on in this file, because there can be no new {self.path}: {error.strerror}\n")


def _opened(path: Path, before: int | None) -> int:
    """A descriptor that appends to ``path``; who may read the file ``before`` may read one that is made here."""
    flags = os.O_WRONLY | os.O_APPEND
    try:
        file = os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return os.open(path, flags)
    if before is not None:
        os.fchmod(file, stat.S_IMODE(os.fstat(before).st_mode))
    return file


@implementer(ILogFilterPredicate)
class Level:
    """Which lines are written: those of a level, and graver ones.

    :param name: one of :data:`~txvbcast.config.LOG_LEVELS`; parts: others for parts of the program.
    """

    def __init__(self, name: str, parts: Mapping[str, str] | None = None) -> None:
        self.change(name, parts or {})

    def change(self, name: str, parts: Mapping[str, str]) -> None:
        """Have them be others from now on."""
        least = LogLevelFilterPredicate(defaultLogLevel=LogLevel.levelWithName(name))
        for part, level in parts.items():
            for namespace in LOG_PARTS[part]:
                least.setLogLevelForNamespace(f"{_PACKAGE}.{namespace}", LogLevel.levelWithName(level))
        self._least = least  # in one step: other threads log, too

    def __call__(self, event: LogEvent) -> Any:
        """Twisted's: whether an event is written."""
        return self._least(event)

    def observer(self, file: Any, write: Format = as_text) -> ILogObserver:
        """Writes each such event to ``file``."""
        return self.only(FileLogObserver(file, write))

    def only(self, observer: ILogObserver) -> ILogObserver:
        """Hands such events on to ``observer``."""
        return cast(ILogObserver, FilteringLogObserver(observer, [self]))

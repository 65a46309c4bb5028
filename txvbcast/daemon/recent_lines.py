"""An in-memory copy of the most recent log lines, for ``vbcast support``."""

import threading
import traceback
from collections import deque
from typing import Final

from twisted.logger import ILogObserver, LogEvent
from zope.interface import implementer

from txvbcast.daemon.log_lines import as_text

#: The maximum number of characters retained.
CHARS_MAX: Final = 256 << 10

#: The logger namespaces whose lines are retained. All other namespaces belong to users' plugins.
_NAMESPACES: Final = ("txvbcast.", "twisted.")
#: Event keys that hold a resource manager's own text about a transaction.
_REDACTED_KEYS: Final = ("reason", "vote")


@implementer(ILogObserver)
class RecentLines:
    """A log observer that retains recent lines.

    Exception messages, the output of commands and text from resource managers are omitted, because they may contain
    user data.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lines: deque[str] = deque()
        self._chars = 0

    def __call__(self, event: LogEvent) -> None:
        if not str(event.get("log_namespace")).startswith(_NAMESPACES):
            return
        line = _format_redacted(event)
        with self._lock:
            self._lines.append(line)
            self._chars += len(line)
            while self._chars > CHARS_MAX:
                self._chars -= len(self._lines.popleft())

    def text(self) -> str:
        """Return the retained lines.

        Identical lines appear once, because Twisted replays the events logged at startup.
        """
        with self._lock:
            return "".join(dict.fromkeys(self._lines))


def _format_redacted(event: LogEvent) -> str:
    known = {name: value for name, value in event.items() if name != "log_failure"}
    if "rm" in event:
        known |= dict.fromkeys(_REDACTED_KEYS, "(redacted)")
    if "printed" in event:
        known["printed"] = "(redacted)"
    failure = event.get("log_failure")
    if failure is None:
        return as_text(known)
    frames = traceback.walk_tb(failure.getTracebackObject())  # reads no source file
    where = "".join(f"\t{frame.f_code.co_filename}:{line} {frame.f_code.co_name}\n" for frame, line in frames)
    return f"{as_text(known)}{where}\t{failure.type.__name__}\n"

"""Write the log from a thread, so that a stalled disk or a full pipe does not stop the node."""

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from twisted.logger import ILogObserver, LogEvent, Logger

from txvbcast.runtime.threads import start_thread

log = Logger()

#: The limit on the text that waits to be written. Further lines are dropped.
QUEUED_CHARS_MAX: Final = 1 << 20
#: The size that is assumed for an event that is not formatted yet.
EVENT_CHARS: Final = 1024
#: How long a stopping process waits for the next queued line to be written.
STALL_S: Final = 5.0


class LogQueue:
    """A queue of writes to the log, which any thread may add to.

    Before :meth:`start` and after :meth:`stop`, the caller does each write itself. No thread therefore exists when a
    daemon forks, and no line is left in the queue at exit.
    """

    def __init__(self, chars_max: int = QUEUED_CHARS_MAX) -> None:
        self._chars_max = chars_max
        self._changed = threading.Condition()
        self._writes: deque[tuple[Callable[[], object], int]] = deque()  # the first one may be in progress
        self._chars = 0
        self._dropped = 0
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread that writes."""
        with self._changed:
            self._thread = threading.Thread(target=self._run, name="txvbcast-log", daemon=True)
            start_thread(self._thread)

    def stop(self, stall_s: float = STALL_S) -> None:
        """Wait for the queued writes and end the thread. Give up if one of them takes longer than ``stall_s``."""
        with self._changed:
            while self._writes:
                if not self._changed.wait(stall_s):
                    return
            self._thread = None
            self._changed.notify_all()

    def put(self, write: Callable[[], object], chars: int = EVENT_CHARS) -> None:
        """Call ``write`` after the earlier writes, or drop it if the queue is full."""
        with self._changed:
            if self._thread not in (None, threading.current_thread()):
                if self._chars >= self._chars_max:
                    self._dropped += 1
                    return
                self._writes.append((write, chars))
                self._chars += chars
                if len(self._writes) == 1:
                    self._changed.notify_all()
                return
        write()

    def to_file(self, file: Any, observe: Callable[[Any], ILogObserver]) -> ILogObserver:
        """Return an observer that writes to the text file ``file`` through this queue.

        An event is formatted at once, because its values may change. One with a failure is formatted in the thread,
        because a traceback needs the source files.

        :param observe: creates the observer that formats events and writes them to a given file.
        """
        observer = observe(_QueuedFile(self, file))
        later = self.to_observer(observer)
        return cast(ILogObserver, lambda event: (later if "log_failure" in event else observer)(event))

    def to_observer(self, observer: ILogObserver) -> ILogObserver:
        """Return an observer that passes events to ``observer`` through this queue."""

        def observe(event: LogEvent) -> None:
            self.put(partial(observer, dict(event)))

        return cast(ILogObserver, observe)

    def _run(self) -> None:
        while (write := self._next()) is not None:
            try:
                write()
            except Exception:  # noqa: BLE001 - there is no other place to report this
                with self._changed:
                    self._dropped += 1
            else:
                self._report_dropped()
            with self._changed:
                self._chars -= self._writes.popleft()[1]
                self._changed.notify_all()

    def _next(self) -> Callable[[], object] | None:
        with self._changed:
            self._changed.wait_for(lambda: self._writes or self._thread is None)
            return self._writes[0][0] if self._writes else None

    def _report_dropped(self) -> None:
        with self._changed:
            if not self._dropped or len(self._writes) > 1:
                return
            dropped, self._dropped = self._dropped, 0
        log.warn("dropped {count} log lines, because the log was stalled or could not be written", count=dropped)


class _QueuedFile:
    """A text file whose writes go through a queue."""

    def __init__(self, queue: LogQueue, file: Any) -> None:
        self._queue = queue
        self._file = file

    def write(self, text: str) -> None:
        self._queue.put(partial(self._write, text), len(text))

    def flush(self) -> None:
        """Do nothing, because each write is flushed."""

    def _write(self, text: str) -> None:
        self._file.write(text)
        self._file.flush()

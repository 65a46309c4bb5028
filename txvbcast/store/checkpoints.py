"""Checkpoint SQLite's write-ahead log (WAL) in the background, while transactions continue.

A connection cannot write while it runs a checkpoint, but other connections can. A dedicated thread with its own
connection therefore copies the WAL into the database in small steps. That thread never reaches the end of a growing
WAL, so from time to time the writer copies the last few pages itself, between two transactions. SQLite then reuses the
WAL from its start.

SQLite syncs the database file only at that point. The thread therefore syncs it after each copy; otherwise megabytes of
dirty pages would accumulate, and delay the writer and every other user of the disk.
"""

import enum
import os
import queue
import threading
from collections.abc import Callable

import apsw

from txvbcast.runtime.threads import start_thread

#: The approximate number of new WAL pages that triggers a background checkpoint.
COPIED_PAGES = 64
#: The approximate number of WAL pages after which the writer finishes the checkpoint, with two syncs that delay
#: commits.
LOG_PAGES = 1024
#: All nodes write the same data and would checkpoint at the same time, so their checkpoints are staggered over this
#: many phases.
_PHASES = 4

_STATEMENT = "PRAGMA wal_checkpoint(PASSIVE)"


class _State(enum.Enum):
    IDLE = "idle"
    COPYING = "copying"  # the thread is running a checkpoint
    COPIED = "copied"  # the checkpoint is complete, except for the pages written while it ran


class Checkpoints:
    """Schedules the WAL checkpoints of one database. Only the writer thread may use this object.

    :ivar pages: the approximate number of pages written since the last checkpoint began.
    :param connection: a database connection that is used only for checkpoints.
    :param descriptor: a file descriptor of the database file.
    :param node_id: selects the phase, so that nodes with adjacent IDs checkpoint at different times.
    :param fail: called in the checkpoint thread if a checkpoint fails. The disk must not be trusted after that.
    """

    def __init__(
        self, connection: apsw.Connection, descriptor: int, node_id: int, fail: Callable[[Exception], object]
    ) -> None:
        self.pages = COPIED_PAGES * (node_id % _PHASES) // _PHASES
        self._log_pages = LOG_PAGES * (node_id % _PHASES) // _PHASES
        self._connection = connection
        self._descriptor = descriptor
        self._fail = fail
        self._state = _State.IDLE
        self._requests: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="txvbcast-checkpoints", daemon=True)
        start_thread(self._thread)

    def run_if_due(self, writing: apsw.Connection) -> None:
        """Start or finish a WAL checkpoint if one is due. Call this between transactions.

        A checkpoint starts in the background, and is finished on the writer's connection ``writing``.

        :raises apsw.Error: the end of the write-ahead log could not be copied.
        """
        if self._state is _State.COPIED:
            self._state = _State.IDLE
            if self._log_pages >= LOG_PAGES:
                writing.execute(_STATEMENT)
                self.pages = self._log_pages = 0
        elif self._state is _State.IDLE and self.pages >= COPIED_PAGES:
            self._log_pages += self.pages
            self.pages = 0
            self._state = _State.COPYING
            self._requests.put(True)

    def stop(self) -> None:
        """Wait for a checkpoint in progress, and stop the thread."""
        self._requests.put(False)
        self._thread.join()

    def _run(self) -> None:
        while self._requests.get():
            try:
                self._connection.execute(_STATEMENT)
                os.fdatasync(self._descriptor)
            except (apsw.Error, OSError) as error:
                self._fail(error)
            else:
                self._state = _State.COPIED

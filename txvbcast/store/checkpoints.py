"""Copies the write-ahead log into the database while transactions go on.

SQLite writes nothing through a connection that makes a checkpoint, but through others it may.  So the copying is done
by a thread and a connection of their own, a little at a time.  That never comes to the end of a write-ahead log that
grows meanwhile.  Now and then the writer copies the last few pages itself, between two transactions; then the
write-ahead log is used anew from its beginning.

SQLite makes the database durable only then.  So the thread does it after each copy: otherwise megabytes would gather,
for which the writer, and whoever shares its disk, would have to wait.
"""

from __future__ import annotations

import enum
import os
import queue
import threading
from collections.abc import Callable

import apsw

from txvbcast.runtime.threads import start_thread

#: After about this many further pages in the write-ahead log they are copied.
COPIED_PAGES = 64
#: After about this many pages the writer copies the end of it, with two syncs of the disk for which commits wait.
LOG_PAGES = 1024
#: So many nodes of a cluster, which write the same, do that at different times.
_PHASES = 4

_STATEMENT = "PRAGMA wal_checkpoint(PASSIVE)"


class _State(enum.Enum):
    IDLE = "idle"
    COPYING = "copying"  # the thread is at it
    COPIED = "copied"  # but for what has been written meanwhile


class Checkpoints:
    """Used by the thread that writes, and by no other.

    :ivar pages: about how many were written since a copy was begun.
    :param connection: to the database, for this alone.
    :param descriptor: of the database file.
    :param node_id: nodes with ids side by side begin at different times.
    :param fail: told, in another thread, of a copy that has failed: the disk is not to be trusted from then on.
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
        self._wanted: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="txvbcast-checkpoints", daemon=True)
        start_thread(self._thread)

    def go_on(self, writing: apsw.Connection) -> None:
        """Have pages copied, or copy the last ones, if it is time; between two transactions of ``writing``.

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
            self._wanted.put(True)

    def stop(self) -> None:
        """Wait for a copy under way, and begin no other."""
        self._wanted.put(False)
        self._thread.join()

    def _run(self) -> None:
        while self._wanted.get():
            try:
                self._connection.execute(_STATEMENT)
                os.fdatasync(self._descriptor)
            except (apsw.Error, OSError) as error:
                self._fail(error)
            else:
                self._state = _State.COPIED

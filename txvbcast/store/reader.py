"""Reads parts of the log for members that lack them, on a thread of its own: no transaction waits for that."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import apsw

from txvbcast.errors import CorruptStore, StoreError
from txvbcast.runtime.threads import start_thread
from txvbcast.store.base import Answer, QueuedRead
from txvbcast.store.database import refusals
from txvbcast.store.entries import read_log


class Reader:
    """Answers reads one after the other.

    :param connection: to the database at ``path``, for this alone.
    :param answer, fail: told, in another thread, what was found, or why nothing can be.
    """

    def __init__(
        self,
        path: Path,
        connection: apsw.Connection,
        answer: Callable[[list[Answer]], object],
        fail: Callable[[Exception], object],
    ) -> None:
        self._path = path
        self._connection = connection
        self._answer = answer
        self._fail = fail
        self._asked: queue.SimpleQueue[QueuedRead | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="txvbcast-reader", daemon=True)
        start_thread(self._thread)

    def read(self, wanted: QueuedRead) -> None:
        """Answer ``wanted`` when what was asked before is answered, from what is committed by then."""
        self._asked.put(wanted)

    def stop(self) -> None:
        """Wait until everything is answered."""
        self._asked.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (wanted := self._asked.get()) is not None:
            try:
                with refusals(self._path):
                    entries = read_log(self._connection, self._path, wanted.first, wanted.last, wanted.bytes_max)
            except StoreError as error:
                if isinstance(error, CorruptStore) and wanted.on_corrupt is not None:
                    self._answer([partial(wanted.on_corrupt, error)])
                else:
                    self._fail(error)
            else:
                self._answer([partial(wanted.done, entries)])

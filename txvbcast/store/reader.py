"""Read log entries for lagging members in a dedicated thread, so that reads never delay a transaction."""

import queue
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import apsw

from txvbcast.errors import StoreError
from txvbcast.runtime.threads import start_thread
from txvbcast.store.base import Completion, QueuedRead
from txvbcast.store.database import store_errors
from txvbcast.store.entries import read_log


class Reader:
    """A thread that serves log reads in order.

    :param connection: a connection to the database at ``path`` that is used only by this reader.
    :param deliver: schedules a completed read's callback in the reactor thread. Called in the reader's thread.
    :param fail: reports a fatal store error. Called in the reader's thread.
    """

    def __init__(
        self,
        path: Path,
        connection: apsw.Connection,
        deliver: Callable[[list[Completion]], object],
        fail: Callable[[Exception], object],
    ) -> None:
        self._path = path
        self._connection = connection
        self._deliver = deliver
        self._fail = fail
        self._requests: queue.SimpleQueue[QueuedRead | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="txvbcast-reader", daemon=True)
        start_thread(self._thread)

    def read(self, request: QueuedRead) -> None:
        """Queue ``request``. It sees all transactions that have committed by the time it runs."""
        self._requests.put(request)

    def stop(self) -> None:
        """Finish all queued reads, and stop the thread."""
        self._requests.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (request := self._requests.get()) is not None:
            try:
                with store_errors(self._path):
                    entries = read_log(self._connection, self._path, request.first, request.last, request.bytes_max)
            except StoreError as error:
                if request.on_corrupt is not None:
                    self._deliver([partial(request.on_corrupt, error)])
                else:
                    self._fail(error)
            else:
                self._deliver([partial(request.done, entries)])

"""The store of a real node: SQLite, and the segments that it names, behind one thread that writes.

All that waits when the thread is free becomes one transaction and so one fsync (group
commit).  The first error ends the writing for good: after a failed fsync nobody knows what the disk
holds, and asking it again may bring a false yes.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

import apsw
import attrs
import msgspec
from twisted.logger import Logger

from txvbcast.core.inputs import PastAbsence, StoredState
from txvbcast.runtime import machine_id
from txvbcast.runtime.clock import Clock, EndOfTurnQueue
from txvbcast.runtime.threads import start_thread
from txvbcast.store import absence_history, database, database_open, disk_identity, quarantine
from txvbcast.store.base import Answer, BaseStore, Operation, QueuedRead, QueuedWrite
from txvbcast.store.checkpoints import Checkpoints
from txvbcast.store.deleter import Deleter
from txvbcast.store.directory import DirectoryLock, OpenFiles, make_directory
from txvbcast.store.entries import read_log_in_pieces
from txvbcast.store.mutator import StoreMutator, WriteBatch
from txvbcast.store.pipe_queue import PipeQueue, ReactorPipeQueue
from txvbcast.store.progress import ProgressRecorder
from txvbcast.store.reader import Reader
from txvbcast.store.snapshot_files import DIRECTORY_NAME, SnapshotFiles, read_all
from txvbcast.store.verify import check_store
from txvbcast.wire.messages import Entry

log = Logger()

T = TypeVar("T")

#: Whoever closes the store waits no longer for a disk that stands still: a process that has to end ends.
CLOSE_S_MAX = 30.0

#: How much of the log :func:`dump` reads at a time.
_DUMP_BYTES = 1024 * 1024


class StoreReactor(Clock, Protocol):
    """What the store needs of a Twisted reactor."""

    def callFromThread(self, call: Callable[..., object], /, *args: object) -> object:
        """Call in the thread of the reactor; may be called from any thread."""

    def addReader(self, reader: Any, /) -> object:
        """Have it read when it has something."""

    def removeReader(self, reader: Any, /) -> object:
        """No more."""


@attrs.frozen(eq=False)
class _Connections:
    """To one database, each for a thread of its own.

    :ivar descriptor: of its file.  It is closed last: to close one gives up every lock of this process on that file.
    :ivar files: what they have open.
    """

    writing: apsw.Connection
    reading: apsw.Connection
    copying: apsw.Connection
    descriptor: int
    files: OpenFiles


class SqliteStore(BaseStore):
    """The Store of a real node; made by :meth:`open`.

    :ivar states: writes and reads the files that hold the state on disk.
    """

    @classmethod
    def open(
        cls,
        data_dir: Path,
        node_id: int,
        cluster_id: str,
        reactor: StoreReactor,
        on_failure: Callable[[Exception], None],
        turn: EndOfTurnQueue | None = None,
        signs: Callable[[], Mapping[str, str]] = machine_id.signs,
    ) -> tuple[SqliteStore, StoredState]:
        """Open the store in ``data_dir``, or make it, and begin a new incarnation.

        A store that may be a copy takes a fresh disk_id, and says so in the state's ``doubt``.

        :param turn: the reactor's turns, which others may share.
        :param signs: what tells this machine from others.
        :param on_failure: called at most once, in the reactor thread: nothing after that is
            ever answered, and the node has to stop.
        :raises CorruptStore: a file is corrupt, missing or outdated; the files are left as they are.
        :raises StoreError: the directory cannot be used, is in use, or holds something else.
        """
        make_directory(data_dir)
        with contextlib.ExitStack() as undo:
            lock = DirectoryLock.take(data_dir)
            undo.callback(lock.release)
            quarantine.refuse_quarantined(data_dir)
            check_store(data_dir, owner=(node_id, cluster_id))
            writing, state = database_open.open_for_writing(data_dir, node_id, cluster_id, signs())
            undo.callback(writing.close)
            reading, path = database_open.open_for_reading(data_dir)
            undo.callback(reading.close)
            copying = database.open_beside(path)
            undo.callback(copying.close)
            with database.refusals(path):
                database.shrink(writing, database.read_meta(writing, path))
            files = database.files_of(path)
            connections = _Connections(writing, reading, copying, database.open_file(path), files)
            undo.pop_all()
        log.info("{path} is open, with SQLite {version}", path=str(path), version=apsw.sqlite_lib_version())
        store = cls(reactor, turn or EndOfTurnQueue(reactor), state, on_failure, lock, connections, path, node_id)
        return store, msgspec.structs.replace(state, absences=store._recall())

    def __init__(
        self,
        reactor: StoreReactor,
        turn: EndOfTurnQueue,
        state: StoredState,
        on_failure: Callable[[Exception], None],
        lock: DirectoryLock,
        connections: _Connections,
        path: Path,
        node_id: int,
    ) -> None:
        super().__init__(turn, state, on_failure)
        self._reactor = reactor
        self._lock = lock
        self._reading = connections.reading
        self._path = path
        self._files = connections.files
        self._answers = ReactorPipeQueue(reactor)
        self._writer = _Writer(
            path,
            connections,
            node_id,
            answer=partial(self._call_from_thread, self._answer),
            fail=partial(self._call_from_thread, self._fail),
            tell=partial(self._call_from_thread, self._tell),
            forget=partial(self._call_from_thread, self._forget),
            stopped=partial(self._answers.put, self._join),
        )
        self.states = self._writer.states
        self._state_names = state.state.split()
        self.states.keep(self._state_names)  # others were not finished, or are needed no longer
        self._thread = threading.Thread(target=self._writer.run, name="txvbcast-store", daemon=True)
        start_thread(self._thread)

    @property
    def transactions(self) -> int:
        """How many transactions this life has written."""
        return self._writer.transactions

    @property
    def work(self) -> int:
        """The number of the transaction that the disk is at, 0 for none."""
        return self._writer.work

    def lost(self) -> str:
        """Which file that is written to is another one by now, or none, and what to do; from any thread."""
        segment, progress_file = self._writer.changer.open, self._writer.changer.progress_file
        lost = "" if segment is None else segment.files.lost()
        lost = self._files.lost() or (lost if segment is self._writer.changer.open else "")
        return lost or ("" if progress_file is None else progress_file.files.lost())

    def entries(self, bytes_max: int, after: int = 0) -> Iterator[tuple[Entry, ...]]:
        """What the disk holds of the log, behind ``after``, in pieces of about ``bytes_max`` encoded bytes.

        It reads in the calling thread, and is meant for the start.

        :raises StoreError: an entry was damaged; the text names its seq.
        """
        return read_log_in_pieces(self._reading, self._path, bytes_max, after)

    def state(self) -> Iterator[tuple[str, Iterator[bytes]]]:
        """The files that made up the state when the store was opened, each with what it holds; for the start, too.

        :raises StoreError: one cannot be read; the text names it.
        """
        return read_all(self._path.parent / DIRECTORY_NAME, self._state_names)

    def lend_log(self, after: int) -> None:
        """Leave the entries behind ``after`` on disk, also those that are kept no longer, until they are given back."""
        self._writer.changer.lent.append(after)

    def take_back_log(self, after: int) -> None:
        """Whoever has read the entries behind ``after`` needs them no longer."""
        self._writer.changer.lent.remove(after)

    def _recall(self) -> tuple[PastAbsence, ...]:
        try:
            absences, problem = absence_history.read(self._reading)
        except apsw.Error as error:
            self._forget(f"{self._path}: {error}")
            return ()
        if problem:
            log.warn("{path}: some records of past absences are damaged: {problem}", path=self._path, problem=problem)
        return absences

    def _call_from_thread(self, call: Callable[[T], None], argument: T) -> None:
        self._answers.put(partial(call, argument))

    def _begin(self, batch: list[Operation]) -> None:
        self._writer.batches.put(batch)

    def _stop(self) -> None:
        self._writer.batches.put(None)
        self._giving_up = self._reactor.callLater(CLOSE_S_MAX, self._give_up)

    def _give_up(self) -> None:
        log.warn("{path} is left as after a crash: its disk stands still", path=str(self._path))
        self._stopped()

    def _join(self) -> None:
        if self._giving_up.active():
            self._giving_up.cancel()
        # The thread has made this call as its last act, so there is nothing to wait for.
        self._thread.join()
        self._writer.batches.close()
        self._answers.close()
        self._lock.release()
        self._stopped()


class _Writer:
    """The thread's side: owns the connection from the start of :meth:`run` on.

    :ivar batches: in order; None is the last.  Bounded by the front's OPERATIONS_MAX.
    :ivar transactions: how many were committed.
    :ivar work: the number of the one under way, with the copying that may follow it; 0 for none.
    :ivar states: the files beside the database.
    """

    def __init__(
        self,
        path: Path,
        connections: _Connections,
        node_id: int,
        answer: Callable[[list[Answer]], object],
        fail: Callable[[Exception], object],
        tell: Callable[[list[Answer]], object],
        forget: Callable[[str], object],
        stopped: Callable[[], object],
    ) -> None:
        self.batches: PipeQueue[list[Operation] | None] = PipeQueue()
        self.transactions = 0
        self.work = 0
        self._path = path
        self._connections = connections
        self._writing = connections.writing
        self._reader = Reader(path, connections.reading, answer, self._break)
        self._deleter = Deleter(self._break)
        self.states = SnapshotFiles(path.parent / DIRECTORY_NAME, self._deleter.delete, tell, self._break)
        self.changer = StoreMutator(connections.writing, path, self._deleter.delete, forget)
        self._checkpoints = Checkpoints(connections.copying, connections.descriptor, node_id, self._break)
        self._answer = answer
        self._fail = fail
        self._report_stop = stopped
        self._stopping = False
        self._broken = False
        self._was_in_database = False  # the last step
        self._recorder = ProgressRecorder(partial(self._unless_broken, self.changer.record_progress))

    def run(self) -> None:
        """Write what comes, until None comes."""
        self._unless_broken(self.changer.tidy)
        while not self._stopping:
            self._unless_broken(self._perform, self._take_waiting())
        self._recorder.stop()
        self._unless_broken(self.changer.finish)
        self._close()
        self._report_stop()

    def _take_waiting(self) -> list[Operation]:
        """Wait until there is something, then take all there is."""
        waiting: list[Operation] = []
        for batch in self.batches.take():
            if batch is None:
                self._stopping = True
            else:
                waiting += batch
        return waiting

    def _perform(self, waiting: list[Operation]) -> None:
        step = WriteBatch()
        answers: list[Answer] = []
        reads: list[QueuedRead] = []
        for item in waiting:
            if isinstance(item, QueuedWrite):
                if answers and bool(step.entries) != bool(item.persist.entries) and self.changer.open is not None:
                    self._take(step, answers)  # together they would leave the open segment half used
                    step, answers = WriteBatch(), []
                self.changer.add(step, item.persist)
                answers.append(partial(item.done, item.persist.token))
            elif isinstance(item, QueuedRead):
                reads.append(item)
            else:
                step.absences.append(item.record)
        if answers or step.absences:
            self._take(step, answers)
        for item in reads:
            self._reader.read(item)

    def _take(self, step: WriteBatch, answers: list[Answer]) -> None:
        self.work = self.transactions + 1
        pages = self.changer.take(step)
        self.transactions += 1
        self._answer(answers)
        if pages:
            self._checkpoints.pages += pages
            self._checkpoints.go_on(self._writing)
        if self.changer.progress_file is not None:
            self._recorder.appended()
        elif self._was_in_database and not pages:
            database.confirm(self._writing)
        self._was_in_database = pages > 0
        self.work = 0

    def _unless_broken(self, act: Callable[..., None], *args: object) -> None:
        try:
            if not self._broken:
                act(*args)
        except Exception as error:  # noqa: BLE001 - nobody above a thread would tell the node, which would wait for ever
            self._break(error)

    def _break(self, error: Exception) -> None:
        self._broken = True
        self._fail(database.explain(self._path, error) if isinstance(error, apsw.Error | OSError) else error)

    def _close(self) -> None:
        self.changer.close()
        self._reader.stop()
        self.states.stop()
        self._deleter.stop()
        self._checkpoints.stop()
        # Whoever closes the database last copies the write-ahead log into it, with an fsync.  After a failure that
        # would be asking the disk again, so the connection that cannot write stays to the last.
        writing, reading = self._connections.writing, self._connections.reading
        in_order = (writing, reading) if self._broken else (reading, writing)
        for connection in (self._connections.copying, *in_order):
            connection.close()
        os.close(self._connections.descriptor)


def dump(data_dir: Path) -> Iterator[Entry]:
    """The log in ``data_dir``, from its beginning; the node may be running or not.

    It reads in pieces.  Of a running node's log the end may change meanwhile, the committed
    entries do not.

    :raises StoreError: there is no log, it cannot be read, or an entry was damaged.
    """
    connection, path = database_open.open_for_reading(data_dir)
    with contextlib.closing(connection):
        for piece in read_log_in_pieces(connection, path, _DUMP_BYTES):
            yield from piece


def inspect(data_dir: Path) -> dict[str, int | str]:
    """Everything that the store in ``data_dir`` says of itself; the node may be running or not.

    Ready for JSON: the fields of the ``meta`` table, and ``last_seq``.

    :raises StoreError: there is no store, or it cannot be read.
    """
    meta, last_seq = database_open.facts(data_dir)
    return {**attrs.asdict(meta), "last_seq": last_seq}


def draw_disk_id(data_dir: Path, signs: Callable[[], Mapping[str, str]] = machine_id.signs) -> tuple[str, str]:
    """Give the store in ``data_dir`` a fresh disk_id, as it takes one by itself when it notices that it is a copy.

    :returns: the disk_id that it has now, and those that it had before, separated by blanks.
    :raises StoreError: there is no store, a process uses it, or it cannot be written; nothing was changed then.
    """
    inspect(data_dir)  # first: where there is no store, no lock is left
    lock = DirectoryLock.take(data_dir)
    try:
        check_store(data_dir, may_be_rolled_back=True)
        meta = disk_identity.draw_disk_id(data_dir / database.DATABASE_NAME, signs())
    finally:
        lock.release()
    return meta.disk_id, meta.was

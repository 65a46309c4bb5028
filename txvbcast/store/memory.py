"""A store without a disk, for simulated nodes: deterministic, driven by a clock, no threads.

A :class:`Disk` outlives the node: it holds what was synced, and nothing else.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

import attrs

from txvbcast.core.effects import Persist
from txvbcast.core.inputs import PastAbsence, StoredState
from txvbcast.core.membership_table import renamed
from txvbcast.errors import StoreError
from txvbcast.node.absence_records import ABSENCES_KEPT
from txvbcast.runtime.clock import Clock, EndOfTurnQueue, Timer
from txvbcast.store.base import KEPT, Answer, BaseStore, Operation, QueuedRead, QueuedWrite, Remember
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import Entry

#: A write that has one of these leaves its mark as a whole or not at all.
_ONE_STEP = ("truncate_from", "promised_epoch", "log_epoch", "incarnation", "disk_id", "was", "begin", "state")


@attrs.define
class Disk:
    """What survives a crash of a simulated node.

    :ivar disk_id, was, doubt: as a store on a real disk has them; as random as the simulation wants it.
    :ivar entries: the log; ``entries[k]`` has seq ``k + 1``. Up to ``begin`` they are on record, and no node gets them.
    :ivar begin, state: as a store on a real disk has them; files: those of the state.
    :ivar record: the committed log of the cluster, for what a state stands for that another node has sent.
    :ivar absences: the records of absences that are over.
    :ivar held: an open store uses this disk.
    :ivar error: when set, the next transaction fails with it and leaves no trace.
    :ivar transactions: how many were synced so far.
    """

    disk_id: str
    was: str = ""
    doubt: str = ""
    incarnation: int = 0
    promised_epoch: int = 0
    log_epoch: int = 0
    committed: int = 0
    entries: list[Entry] = attrs.Factory(list)
    begin: int = 0
    state: str = ""
    files: dict[str, bytes] = attrs.Factory(dict)
    record: Sequence[Entry] = ()
    absences: list[PastAbsence] = attrs.Factory(list)
    held: bool = False
    error: Exception | None = None
    transactions: int = 0

    def stored(self) -> StoredState:
        """What a store that is opened now would find."""
        return StoredState(
            incarnation=self.incarnation,
            disk_id=self.disk_id,
            promised_epoch=self.promised_epoch,
            log_epoch=self.log_epoch,
            committed=self.committed,
            last_seq=len(self.entries),
            absences=tuple(self.absences),
            was=self.was,
            start=self.incarnation,
            doubt=self.doubt,
            begin=self.begin,
            state=self.state,
        )

    def copy(self, disk_id: str) -> Disk:
        """Another disk with the same content, as it is when a store is opened on it and finds that it is a copy."""
        doubt = "the disk is another one than at the last start"
        return attrs.evolve(self.backup(), disk_id=disk_id, was=renamed(self.was, self.disk_id), doubt=doubt)

    def backup(self) -> Disk:
        """Return a copy that a store cannot tell from this disk."""
        return attrs.evolve(
            self,
            entries=list(self.entries),
            files=dict(self.files),
            absences=list(self.absences),
            held=False,
            error=None,
        )

    def write(self, write: Persist) -> None:
        """Do what ``write`` says, at once."""
        if write.truncate_from is not None:
            del self.entries[write.truncate_from - 1 :]
        if write.begin is not None:
            self.entries[: write.begin] = self.record[: write.begin]
        self.entries.extend(write.entries)
        for name in KEPT:
            value = getattr(write, name)
            if value is not None:
                setattr(self, name, value)

    def remember(self, record: PastAbsence) -> None:
        """Keep a record, among the latest."""
        self.absences.append(record)
        del self.absences[:-ABSENCES_KEPT]

    def append_torn(self, write: Persist, part: float) -> None:
        """The first entries of an append; what has to be one step (a truncation, an epoch) leaves no trace."""
        if all(getattr(write, name) is None for name in _ONE_STEP):
            self.entries.extend(write.entries[: int(part * len(write.entries))])

    def read(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Entries from ``first`` on, up to ``last`` and ``bytes_max``, but at least one if there is one.

        None if ``first`` is kept no longer.
        """
        if first <= self.begin:
            return ()
        wanted = self.entries[first - 1 : last]
        bytes_read = 0
        for count, entry in enumerate(wanted):
            bytes_read += len(encode_entry(entry))
            if count and bytes_read > bytes_max:
                return tuple(wanted[:count])
        return tuple(wanted)


def _raise(error: Exception) -> None:
    raise error


def _is_writing(batch: list[Operation]) -> bool:
    return any(not isinstance(operation, QueuedRead) for operation in batch)


class MemoryFiles:
    """The files of a simulated node's state; what is asked for is done in order, each after its delay."""

    def __init__(self, files: dict[str, bytes], clock: Clock, delay: Callable[[], float]) -> None:
        self._files = files
        self._clock = clock
        self._delay = delay
        self._asked: deque[Callable[[], None]] = deque()
        self._timer: Timer | None = None

    def write(
        self, name: str, offset: int, data: bytes | bytearray, done: Callable[[], None], ends: bool = True
    ) -> None:
        """Write at ``offset``; what comes at 0 begins the file anew."""

        def act() -> None:
            before, behind = self._files[name][:offset] if offset else b"", b"" if ends else b"what was there"
            self._files[name] = before + bytes(data) + behind
            done()

        self._ask(act)

    def read(self, name: str, offset: int, count: int, done: Callable[[bytes], None]) -> None:
        """Read up to ``count`` bytes."""
        self._ask(lambda: done(self._files[name][offset : offset + count]))

    def keep(self, names: Collection[str]) -> None:
        """Delete all files but these."""

        def act() -> None:
            for name in self._files.keys() - set(names):
                del self._files[name]

        self._ask(act)

    def _ask(self, act: Callable[[], None]) -> None:
        self._asked.append(act)
        if self._timer is None:
            self._timer = self._clock.callLater(self._delay(), self._next)

    def _next(self) -> None:
        act = self._asked.popleft()
        self._timer = self._clock.callLater(self._delay(), self._next) if self._asked else None
        act()

    def crash(self) -> None:
        """Nothing more is done."""
        self._asked.clear()
        if self._timer is not None:
            self._timer.cancel()


class MemoryStore(BaseStore):
    """The Store of a simulated node; made by :meth:`open`."""

    @classmethod
    def open(
        cls,
        disk: Disk,
        clock: Clock,
        delay: Callable[[], float],
        on_failure: Callable[[Exception], None] = _raise,
        turn: EndOfTurnQueue | None = None,
    ) -> tuple[MemoryStore, StoredState]:
        """Begin another life of the node whose disk this is.

        :param delay: asked before each transaction how long it takes, in seconds.
        :param on_failure: as for every store; by default the error comes out of the clock.
        :param turn: the clock's turns, which others may share.
        :raises StoreError: another open store uses the disk.
        """
        if disk.held:
            raise StoreError(f"disk {disk.disk_id}: in use by an open store; close it or let it crash first")
        disk.held = True
        disk.incarnation += 1
        state, disk.doubt = disk.stored(), ""
        return cls(disk, clock, turn or EndOfTurnQueue(clock), delay, state, on_failure), state

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        turn: EndOfTurnQueue,
        delay: Callable[[], float],
        state: StoredState,
        on_failure: Callable[[Exception], None],
    ) -> None:
        super().__init__(turn, state, on_failure)
        self._disk = disk
        self._timers = clock
        self._delay = delay
        self._backlog: list[Operation] = []
        self._syncing: list[Operation] = []
        self._timer: Timer | None = None
        self._stopping = False
        self.states = MemoryFiles(disk.files, clock, delay)

    def state(self) -> Iterator[tuple[str, Iterator[bytes]]]:
        """The files that make up the state, each with what it holds."""
        return ((name, iter((self._disk.files[name],))) for name in self._disk.state.split())

    def entries(self, bytes_max: int, after: int = 0) -> Iterator[tuple[Entry, ...]]:
        """The log behind ``after``, in pieces of about ``bytes_max`` encoded bytes."""
        first = max(after, self._disk.begin) + 1
        while piece := self._disk.read(first, len(self._disk.entries), bytes_max):
            yield piece
            first = piece[-1].seq + 1

    def crash(self, keep: float = 0.0) -> None:
        """End this life at once: what is not synced is lost, and nobody hears of anything more.

        :param keep: how much of the writes under way reaches the disk all the same, in their order, from
            0 (nothing) to 1 (everything); where the line falls within an append, its first entries do.
        """
        if self._closed:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.states.crash()
        self._tear(keep)
        self._fall_silent()
        self._backlog.clear()
        self._stopping = False
        self._closed = True
        self._disk.held = False

    def _tear(self, keep: float) -> None:
        writes = [operation.persist for operation in self._syncing if isinstance(operation, QueuedWrite)]
        whole, part = divmod(keep * len(writes), 1.0)
        for persist in writes[: int(whole)]:
            self._disk.write(persist)
        for persist in writes[int(whole) :][:1]:
            self._disk.append_torn(persist, part)

    def _begin(self, batch: list[Operation]) -> None:
        self._backlog.extend(batch)
        if self._timer is None:
            self._sync()

    def _sync(self) -> None:
        self._syncing, self._backlog = self._backlog, []
        self._timer = self._timers.callLater(self._delay() if _is_writing(self._syncing) else 0.0, self._synced)

    def _synced(self) -> None:
        self._timer = None
        batch, self._syncing = self._syncing, []
        if self._disk.error is not None:
            self._backlog.clear()
            self._fail(self._disk.error)
        else:
            self._answer(self._perform(batch))
        if self._backlog:
            self._sync()
        elif self._stopping:
            self._let_go()

    def _perform(self, batch: list[Operation]) -> list[Answer]:
        answers: list[Answer] = []
        for item in batch:
            if isinstance(item, QueuedWrite):
                answers.append(self._write(item))
            elif isinstance(item, Remember):
                self._disk.remember(item.record)
        # As with a real disk, a read may see what was written behind it.
        answers += [self._read(item) for item in batch if isinstance(item, QueuedRead)]
        if _is_writing(batch):
            self._disk.transactions += 1
        return answers

    def _write(self, item: QueuedWrite) -> Answer:
        self._disk.write(item.persist)
        return partial(item.done, item.persist.token)

    def _read(self, item: QueuedRead) -> Answer:
        return partial(item.done, self._disk.read(item.first, item.last, item.bytes_max))

    def _stop(self) -> None:
        self._stopping = True
        if self._timer is None:
            self._let_go()

    def _let_go(self) -> None:
        self._disk.held = False
        self._stopped()

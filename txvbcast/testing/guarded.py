"""Stand between a simulated node and a resource manager that works in real time, and may hang."""

import contextlib
import enum
import functools
import gc
import itertools
import reprlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, cast

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.logger import ILogObserver, globalLogPublisher
from twisted.python.failure import Failure
from zope.interface import directlyProvides, implementer, providedBy

from txvbcast.interfaces import IBatchResourceManager, IDatabaseContext, IDatabaseResourceManager, Run, Tx
from txvbcast.testing.dumps import MemoryReader, MemoryView
from txvbcast.testing.real_time import Describe, RealTime
from txvbcast.wire.messages import Label, Mode

#: The factory and ``start`` may take this many timeouts, because they may have to create a database.
_START_TIMEOUTS: Final = 5
#: The methods that are only watched, and those with a counterpart in :class:`Guard`.
_WATCHED: Final = ("restore", "restore_rows", "changed_rows")
_REPLACED: Final = (
    "start",
    "stop",
    "prepare",
    "prepare_many",
    "commit",
    "commit_many",
    "commit_in_slices",
    "abort",
    "snapshot",
    "open_snapshot",
    "restore_stream",
)
#: A view that returns more than this has no end.
_DUMP_BYTES_MAX: Final = 2**28
_CHUNKS_MAX: Final = 1_000_000

#: The advice for a manager that mishandles :attr:`Votes.LATE`.
LATE_REMEDY: Final = "let commit() cancel that prepare(), or provide IDatabaseResourceManager"
#: After a hang, the real time in which a waiting ``prepare`` may take a released lock, so that it is aborted too.
_HANDOVER_S: Final = 0.2


class Votes(enum.Enum):
    """What a manager sees of the vote on a transaction that commits."""

    NORMAL = enum.auto()
    #: No ``prepare``, as during an absence.
    MISSED = enum.auto()
    #: ``commit`` arrives while ``prepare`` is pending.
    LATE = enum.auto()
    #: ``abort`` comes between ``prepare`` and ``commit``, as when the node installs a snapshot.
    ABORTED = enum.auto()


@implementer(IDatabaseContext)
class Guard:
    """Makes each call of one manager synchronous, which keeps the simulation deterministic.

    After a hang, the manager is no longer called, and the node gets results about which it logs no error.

    :param close: releases the manager's connections.
    :ivar prepared: the transactions that have a yes vote and no outcome, by flight and index.
    :ivar has_open_view: whether the check keeps a view open, which may explain a hang.
    """

    def __init__(self, manager: Any, time: RealTime, close: Callable[[Any], object] | None) -> None:
        self.manager = manager
        self.votes = Votes.NORMAL
        self.prepared: dict[tuple[str, int], Tx] = {}
        self.has_database = IDatabaseResourceManager.providedBy(manager)
        self.has_open_view = False
        self.cluster_id = ""
        self.node_id = 0
        self._time = time
        self._close = close
        self._withheld: dict[tuple[str, int], Tx] = {}  # the node has a yes vote that the manager did not give
        self._is_started = False
        self._outage = ""
        self._returned: Deferred[None] = succeed(None)  # fires at the end of the outage

    @property
    def has_hung(self) -> bool:
        """Whether a call of this or another manager was given up, so that results mean nothing."""
        return self._time.error is not None

    # --- the manager's reports ---

    def unavailable(self, reason: str) -> None:
        """Postpone votes and snapshots, which may fail during an outage."""
        self._outage = reason
        if self._returned.called:
            self._returned = Deferred()

    def available(self) -> None:
        """End the outage."""
        self._outage = ""
        if not self._returned.called:
            self._returned.callback(None)

    def coordinator_also_votes(self, tx: Tx) -> bool:
        """Return False, because the check can keep a vote from any node's manager."""
        return False

    # --- the node's calls ---

    def start(self, context: IDatabaseContext) -> None:
        """Start the manager. An error ends the check."""
        self.cluster_id, self.node_id = context.cluster_id, context.node_id
        self._is_started = self._time.error is None
        try:
            self.call("start", self)
        except Exception as error:  # noqa: BLE001 - the check raises it
            self._time.error = error

    def stop(self) -> None:
        """Do nothing, because :meth:`close` stops the manager."""

    def prepare(self, tx: Tx) -> object:
        """Return the manager's vote, or a yes if :attr:`votes` keeps the call from the manager for now."""
        if self.votes in (Votes.MISSED, Votes.LATE):
            self._withheld[tx.flight, tx.index] = tx
            return True
        return _unwrap(self.vote([tx])[0])

    def prepare_many(self, run: Run) -> list[object]:
        """Return the manager's votes on a batch."""
        if self.votes is Votes.MISSED or self._time.error:
            self._withheld.update({(tx.flight, tx.index): tx for tx in run})
            return [True] * len(run)
        votes = list(self.call("prepare_many", run))
        self.prepared.update({(tx.flight, tx.index): tx for tx, vote in zip(run, votes, strict=False) if vote is True})
        return votes

    def commit(self, tx: Tx) -> object:
        """Apply a transaction, after the calls that :attr:`votes` asks for."""
        with self._committing([tx]), _raising_logged():
            result = self.call("commit", tx)
        return b"" if self._time.error else result

    def commit_many(self, run: Run) -> object:
        """Apply a batch."""
        with self._committing(run):
            results = self.call("commit_many", run)
        return [b""] * len(run) if self._time.error else results

    def commit_in_slices(self, run: Run) -> Generator[None, None, object]:
        """Apply a batch, and watch each slice."""
        with self._committing(run):
            slices = self.call("commit_in_slices", run)
            while not self._time.error:
                with self._time.watching(*self._limit("commit_in_slices", run)):
                    try:
                        next(slices)
                    except StopIteration as end:
                        return end.value
                yield
        return [b""] * len(run)

    def abort(self, tx: Tx) -> None:
        """Abort a transaction, if the manager has prepared it."""
        if self._withheld.pop((tx.flight, tx.index), None) is None and not self._time.error:
            self.prepared.pop((tx.flight, tx.index), None)
            self.call("abort", tx)

    def snapshot(self) -> object:
        """Return the manager's snapshot."""
        self._await_database("snapshot")
        state = self.call("snapshot")
        return b"none" if self._time.error else state

    def open_snapshot(self) -> MemoryView:
        """Read the manager's view at once, so that it never overlaps with a view of the check."""
        return MemoryView(self.dump())

    def restore_stream(self, reader: Any, seq: int) -> Deferred[None]:
        """Read the node's dump first, which takes virtual time, and then let the manager restore it."""

        async def restore() -> None:
            chunks = []
            while chunk := await reader.read():
                chunks.append(chunk)
            self.call("restore_stream", MemoryReader(b"".join(chunks)), seq)

        return Deferred.fromCoroutine(restore())

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of the manager, and wait for its result if a node would."""
        if self._time.error and method != "changed_rows":
            return None
        if self.has_database or method == "abort":
            return _unwrap(self._finish(method, *arguments))
        with self._time.watching(*self._limit(method, *arguments)):
            return getattr(self.manager, method)(*arguments)

    # --- the check's calls ---

    def vote(self, txs: Sequence[Tx]) -> list[object]:
        """Prepare transactions with overlapping calls, as in one flight. Return each vote or Failure."""
        self._await_database("prepare")
        if self._time.error:
            return [False] * len(txs)
        pending = [self._begin_vote(tx).addCallback(self._on_vote, tx) for tx in txs]
        votes = [
            False if self._time.error else self._time.wait(each, *self._limit("prepare", tx))
            for tx, each in zip(txs, pending, strict=True)
        ]
        return [False] * len(txs) if self._time.error else list(votes)

    def dump(self) -> bytes:
        """Open a view of a streaming manager, read it to its end, and close it."""
        self._await_database("open_snapshot")
        view = self.call("open_snapshot")
        try:
            dump = self.read_view(view)
        finally:
            self.close_view(view)
        return b"none" if self._time.error else dump

    def checksum(self) -> object:
        """Return the checksum of an SQL manager's rows."""
        self._await_database("open_checksum")
        view = self.call("open_checksum")
        try:
            return view and _unwrap(self._time.wait(view.compute(), *self._limit("the view's compute")))
        finally:
            self.close_view(view)

    def read_view(self, view: Any, chunks: int | None = None) -> bytes:
        """Read that many chunks from the manager's view, or all that remain."""
        dump = bytearray()
        for count in itertools.islice(itertools.count(), chunks):
            if self._time.error:
                break
            with self._time.watching(*self._limit("the view's read")):
                pending = maybeDeferred(view.read)
            chunk = _unwrap(self._time.wait(pending, *self._limit("the view's read")))
            if self._time.error or chunk == b"":
                break
            if not isinstance(chunk, (bytes, bytearray)):
                raise TypeError(f"read() returned {reprlib.repr(chunk)} instead of bytes")
            dump += chunk
            if len(dump) > _DUMP_BYTES_MAX or count > _CHUNKS_MAX:
                raise ValueError(f"the dump has no end after {len(dump)} bytes; read() must finally return b''")
        return bytes(dump)

    def close_view(self, view: Any) -> None:
        """Close the manager's view, even after a hang, so that calls which wait for it can end."""
        if view is not None:
            with self._time.watching(*self._limit("the view's close")):
                view.close()

    def vote_together(self, txs: Sequence[Tx]) -> list[object]:
        """Like :meth:`vote`, but give a batch manager the transactions, which are of one flight, in one call."""
        if not IBatchResourceManager.providedBy(self.manager):
            return self.vote(txs)
        indices, payloads, first = [tx.index for tx in txs], [tx.payload for tx in txs], txs[0]
        labels = [Label(len(txs), first.rm)]
        try:
            return self.prepare_many(Run(first.rm, first.mode, first.flight, 0, indices, payloads, labels))
        except Exception:  # noqa: BLE001 - a node counts it as a refusal of all
            return [Failure()] * len(txs)

    def release(self) -> None:
        """Abort everything prepared, even after a hang, so that calls which wait for its locks can end."""
        while self.prepared:
            self._finish("abort", self.prepared.popitem()[1])
            if self._time.error and not self.prepared:
                self._time.idle(_HANDOVER_S)

    def close(self) -> None:
        """End the manager without any ``abort``, as the end of its process would."""
        if self._is_started and isinstance(result := self._finish("stop"), Failure):
            self._time.error = self._time.error or cast(Exception, result.value)
        if self._close is not None:
            with self._time.watching(*self._limit("close")):
                self._close(self.manager)
        self.manager = None

    # --- calling the manager ---

    def _await_database(self, method: str) -> None:
        if not self._time.error:
            self._time.wait(self._returned, *self._limit(method))

    def _begin_vote(self, tx: Tx) -> Deferred[Any]:
        if not IBatchResourceManager.providedBy(self.manager):
            return self._begin("prepare", tx)
        run = Run(tx.rm, tx.mode, tx.flight, 0, [tx.index], [tx.payload], [Label(1, tx.rm)])
        return self._begin("prepare_many", run).addCallback(lambda votes: next(iter(votes)))

    def _on_vote(self, vote: object, tx: Tx) -> object:
        if vote is True:
            self.prepared[tx.flight, tx.index] = tx
        return vote

    @contextlib.contextmanager
    def _committing(self, txs: Iterable[Tx]) -> Iterator[None]:
        late = []
        for key in [(tx.flight, tx.index) for tx in txs]:
            if (tx := self.prepared.pop(key, None)) is not None and self.votes is Votes.ABORTED:
                self.abort(tx)
            if (tx := self._withheld.pop(key, None)) is not None and self.votes is Votes.LATE and not self._time.error:
                late.append((tx, self._begin_vote(tx)))
        yield
        for tx, vote in late:
            self._time.wait(vote, *self._limit("prepare", tx))

    def _begin(self, method: str, *arguments: object) -> Deferred[Any]:
        with self._time.watching(*self._limit(method, *arguments)):
            return maybeDeferred(getattr(self.manager, method), *arguments)

    def _finish(self, method: str, *arguments: object) -> object:
        return self._time.wait(self._begin(method, *arguments), *self._limit(method, *arguments))

    def _limit(self, method: str, *arguments: object) -> tuple[Describe, float]:
        describe = functools.partial(self._describe, method, arguments[0] if arguments else None)
        return describe, self._time.timeout_s * (_START_TIMEOUTS if method == "start" else 1)

    def _describe(self, method: str, subject: object, symptom: str) -> str:
        text = f"{method}({reprlib.repr(subject.payload) if isinstance(subject, Tx) else ''}) {symptom}"
        if self._outage:
            text += f" (its database is reported unavailable: {self._outage})"
        if self.votes is Votes.LATE:
            return f"{text}, when a commit() overtook its prepare(); {LATE_REMEDY}"
        if self.has_open_view and not method.startswith("prepare"):
            return f"{text}, while a view is open; a view must not block later calls, so give it its own connection"
        if not self.prepared:
            return f"{text}; look for a lock that was never released, or raise timeout if the call is only slow"
        first, *others = self.prepared.values()
        text += f", while {reprlib.repr(first.payload)} {f'and {len(others)} more are' if others else 'is'} prepared"
        if method.startswith("prepare"):
            return f"{text}; never wait for a lock in prepare(), but return Refused(reason, retry=True)"
        if isinstance(subject, (Tx, Run)) and subject.mode is Mode.BROADCAST:
            return f'{text}; broadcast mode has no vote, so remove required_mode = "broadcast"'
        return f"{text}; it must not wait for the locks of prepared transactions"


class _Proxy:
    """The manager as its node sees it: with its own attributes and interfaces, and the methods of its guard."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        directlyProvides(self, *providedBy(guard.manager))

    def __dir__(self) -> list[str]:
        return dir(self._guard.manager)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "txvbcast_groups":  # groups have a stage of their own
            raise AttributeError(name)
        found = getattr(self._guard.manager, name)
        if name in _REPLACED and callable(found):
            return getattr(self._guard, name)
        return functools.partial(self._guard.call, name) if name in _WATCHED else found


class Guards:
    """Creates the managers of one cluster, and ends them.

    :param guards_all: whether managers without a database are also guarded.
    """

    def __init__(
        self, make: Callable[..., object], time: RealTime, close: Callable[[Any], object] | None, guards_all: bool
    ) -> None:
        self.time = time
        self._make = make
        self._close = close
        self._guards_all = guards_all
        self._open: dict[object, Guard] = {}  # by proxy
        self._latest: dict[tuple[Path, ...], object] = {}  # the proxy that uses each directory

    def make_manager(self, *directory: Path) -> object:
        """Create a node's manager, after ending its predecessor in that directory."""
        if directory and directory in self._latest:
            self._open.pop(self._latest.pop(directory)).close()
            gc.collect()  # closes the connections of a manager with reference cycles
        with self.time.watching("its factory {}".format, self.time.timeout_s * _START_TIMEOUTS):
            guard = Guard(self._make(*directory), self.time, self._close)
        if not self._guards_all and not guard.has_database:
            return guard.manager
        proxy = self._latest[directory] = _Proxy(guard)
        self._open[proxy] = guard
        return proxy

    def of(self, manager: object) -> Guard:
        """Return the guard of a result of :meth:`make_manager`."""
        return self._open[manager]

    def owner_of(self, manager: object) -> Guard | None:
        """Return the context with which a result of :meth:`make_manager` was started, if it has a guard."""
        return self._open.get(manager) if isinstance(manager, _Proxy) else None

    def close(self) -> None:
        """Release all reservations, and end all managers."""
        try:
            for guard in self._open.values():
                guard.release()
                guard.close()
        finally:
            self.time.release_threads()


@contextlib.contextmanager
def _raising_logged() -> Iterator[None]:
    """Raise the exception that an SQL manager has logged within the block, and turned into a failed result."""
    events: list[dict[str, Any]] = []
    observer = cast(ILogObserver, events.append)
    globalLogPublisher.addObserver(observer)
    try:
        yield
    finally:
        globalLogPublisher.removeObserver(observer)
    for event in events:
        if event.get("mistake") == "commit":
            event["log_failure"].raiseException()


def _unwrap(result: object) -> object:
    if isinstance(result, Failure):
        result.raiseException()
    return result

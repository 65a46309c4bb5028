"""Puts the state on disk while the node goes on, and hands it to members that lack the beginning of the log.

What has changed since the last time becomes a **run**.  Runs are merged as they grow: so there are few, and what is
written again stays in proportion to what has changed.  All of it is done in small pieces, with pauses.
"""

from __future__ import annotations

import gc
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from time import thread_time
from typing import Any, Final, Protocol, TypeVar

import attrs
import msgspec
from twisted.internet.defer import CancelledError, Deferred, DeferredLock
from twisted.logger import Logger
from twisted.python.failure import Failure
from zlib_ng.zlib_ng import crc32

from txvbcast.core.compacted_prefix import Prefix, State
from txvbcast.core.effects import Persist, ReadState
from txvbcast.core.inputs import (
    Input,
    SnapshotCorrupt,
    SnapshotUnreadable,
    StateKept,
    StateLoaded,
    StateRead,
    StateTaken,
)
from txvbcast.errors import CorruptStore, StoreError
from txvbcast.node.block_checksums import BlockChecksums
from txvbcast.node.resource_managers import Applications, Part
from txvbcast.node.snapshot_format import (
    FRAMES,
    PACKED_FRAMES,
    VERSION,
    Frame,
    Head,
    Loaded,
    PackedRows,
    Packer,
    Rows,
    Run,
    Span,
    Unpacker,
    add_span,
    pack_rows,
)
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.sharded_set import KeySet
from txvbcast.wire.messages import StatePiece, StateSum

log = Logger()

T = TypeVar("T")

#: After each piece of work the node has so much time for everything else.
PAUSE_S: Final = 0.001
#: So much is written, and read, at a time.
WRITE_BYTES: Final = 256 << 10
READ_BYTES: Final = 256 << 10
#: Runs are merged when what has changed since one of them takes so many times as much on disk: the higher, the less is
#: written again, and the more is read at a start.
MERGE_TIMES: Final = 2
#: Runs are written anew by themselves when so much of them is in parts that the latest run has as a whole.
OUTDATED_SHARE: Final = 0.75
#: Of a state that a member is sent.
PIECE_BYTES: Final = 128 << 10
#: A state that a member is sent is kept for so long after its last question.
SERVED_S: Final = 60.0
#: A request for a corrupt snapshot is rejected after this delay: a member without another source asks again at once.
REJECT_DELAY_S: Final = 0.1
#: Resource managers whose snapshots take longer hold everybody up, and people are told.
SLOW_S: Final = 0.05
#: Snapshots take no more than this part of the time.
SNAPSHOTS_SHARE: Final = 0.01


class StateFiles(Protocol):
    """Where states are kept; what is asked for is done in order."""

    def write(
        self, name: str, offset: int, data: bytes | bytearray, done: Callable[[], None], ends: bool = True
    ) -> None:
        """Write at ``offset``; what comes at 0 begins the file anew.  ``done`` once it is durable.

        :param ends: False: more is to follow, and until then anything may stand behind ``data``.
        """

    def read(self, name: str, offset: int, count: int, done: Callable[[bytes], None]) -> None:
        """Read up to ``count`` bytes; none if the file is missing or the disk cannot read them."""

    def keep(self, names: Collection[str]) -> None:
        """Give up all files but these."""


@attrs.frozen
class Stored:
    """A complete state on disk: runs that follow each other.

    :ivar checksums: of each of its files, by name.
    """

    runs: tuple[Run, ...] = ()
    checksums: Mapping[str, BlockChecksums] = attrs.field(factory=dict)

    @property
    def corruption(self) -> CorruptStore | None:
        """The error that a read of one of its files has found, or None."""
        return next((each.corruption for each in self.checksums.values() if each.corruption is not None), None)

    @property
    def files(self) -> tuple[str, ...]:
        """The names of its files, in order; one may hold several runs."""
        return tuple(dict.fromkeys(run.file for run in self.runs))

    @property
    def prefix(self) -> Prefix:
        """The part of the log that it stands for."""
        return self.runs[-1].head.prefix

    @property
    def size(self) -> int:
        """In bytes."""
        return sum(run.size for run in self.runs)

    def find(self, offset: int) -> tuple[str, int, int]:
        """In which file the byte at ``offset`` is, where in that, and how many follow it there."""
        for run in self.runs:
            if offset < run.size:
                return run.file, run.begin + offset, run.size - offset
            offset -= run.size
        return "", 0, 0


@attrs.define(eq=False)
class Incoming:
    """A state that another node sends.

    :ivar name: what that node calls it; file: where it is kept here; taken: how much of it is.
    :ivar read: what is in it, so far; loaded: the same, once it is complete.
    :ivar is_busy: whether a piece of it is just being taken.
    """

    name: str
    file: str
    size: int
    read: Loaded
    unpacker: Unpacker[Frame]
    taken: int = 0
    loaded: Loaded | None = None
    is_busy: bool = False

    def answer(self) -> StateTaken:
        """How far it is."""
        if self.loaded is None:
            return StateTaken(self.name, self.taken)
        return StateTaken(self.name, self.taken, State(self.loaded.prefix, self.file))


@attrs.define(eq=False)
class Summing:
    """Makes a number of the rows that managers hand over because they have changed, whatever their order."""

    checksum: int = 0
    count: int = 0
    rows: int = 0

    def pack(self, part: Part) -> Iterator[Rows]:
        """Its rows in frames, counted as they are packed."""
        self.rows = crc32(f"{part.name}: {part.fields}; ".encode(), self.rows)
        return pack_rows(part.name, part.rows, part.most, self._count)

    def _count(self, pairs: list[bytes]) -> None:
        self.count += len(pairs)
        self.checksum += sum(map(crc32, pairs))

    def result(self, head: Head) -> StateSum | None:
        """Of the run; None if there were none."""
        return StateSum(head.since, head.prefix.seq, self.rows, self.checksum) if self.count else None


class States:
    """Those of one node.

    :param node_id: tells its states from those of others.
    :param persist: writes to the log's database, and says when that is durable.
    :param step: hears what has come of it.
    :param tell: raises an event about this node.
    :param failed: told of an error with which the node cannot go on.
    :param start: a random number that is unique to this start of the node, for file names; None draws one.
    """

    def __init__(
        self,
        node_id: int,
        applications: Applications,
        files: StateFiles,
        persist: Callable[[Persist, Callable[[int], None]], None],
        clock: Clock,
        wall_s: Callable[[], float],
        step: Callable[[Input], None],
        tell: Callable[[str, str, Mapping[str, object]], None],
        failed: Callable[[BaseException], None],
        start: int | None = None,
    ) -> None:
        self._node_id = node_id
        self._applications = applications
        self._files = files
        self._persist = persist
        self._clock = clock
        self._wall_s = wall_s
        self._step = step
        self._tell = tell
        self._failed = failed
        self._latest = Stored()
        self._made = 0
        self._cut_at = 0  # up to here the applications have said what has changed
        self._making: Deferred[None] | None = None
        self._merging: Deferred[None] | None = None
        self._loading: Deferred[None] | None = None
        self._rests_until_s = float("-inf")
        self._longest_s = 0.0
        self._resumed = (0, 0.0)  # garbage collections until then, and when it was
        self._served: dict[str, tuple[Stored, float]] = {}  # and when it was last asked for
        self._lent: list[Stored] = []
        self._incoming: Incoming | None = None
        self._keeping = DeferredLock()
        self._unfinished: set[str] = set()
        self._start = secrets.randbits(64) if start is None else start
        self._files_named = 0
        self._partial_file = ""  # of an incomplete transfer; the next transfer overwrites it
        self._checksums: dict[str, BlockChecksums] = {}
        self._rejections: dict[int, Timer] = {}
        self._reported: CorruptStore | None = None

    def stop(self) -> None:
        """Leave everything as it is."""
        for work in (self._making, self._merging, self._loading):
            if work is not None:
                work.cancel()
        self._making = self._merging = self._loading = None
        while self._rejections:
            self._rejections.popitem()[1].cancel()

    def document(self) -> dict[str, object]:
        """What ``status`` says: up to which entry there is a state on disk, and how much of one has come; bytes.

        And the processor time for which all this has held up the node at most, in one piece.
        """
        incoming = self._incoming
        return {
            "seq": self._latest.prefix.seq if self._latest.runs else 0,
            "size_bytes": self._latest.size,
            "made": self._made,
            "received_bytes": None if incoming is None else incoming.taken,
            "receiving_bytes": None if incoming is None else incoming.size,
            "longest_step_ms": round(self._longest_s * 1000, 3),
        }

    def load(self, files: Iterable[tuple[str, Iterable[bytes]]]) -> Loaded:
        """Read the state that is on disk.

        :raises CorruptStore: it is corrupt.
        :raises StoreError: this node cannot use it.
        """
        loaded = self._applications.empty()
        for name, pieces in files:
            unpacker = Unpacker(FRAMES)
            checksums = self._checksums[name] = BlockChecksums(name)
            for piece in pieces:
                checksums.add(piece)
                for frame in unpacker.feed(piece):
                    loaded.add(frame, name, unpacker.position)
            unpacker.finish()
            if not unpacker.position:
                raise CorruptStore(f"snapshot file {name} is empty")
        if not loaded.runs:
            raise CorruptStore("the database names no snapshot file")
        self._check(loaded)
        return loaded

    def _check(self, loaded: Loaded) -> None:
        objection = self._applications.objection(loaded)
        if objection:
            raise StoreError(f"the state cannot be used: {objection}")

    def begin_with(self, loaded: Loaded) -> StateLoaded:
        """Give the applications a state that was read, before they have performed anything.

        :raises StoreError: one does not take it.
        """
        self._go_on_from(loaded)
        return StateLoaded(loaded.prefix, max(0.0, self._wall_s() - loaded.runs[-1].head.made_unix_s))

    def _go_on_from(self, loaded: Loaded) -> None:
        self._applications.restore(loaded)
        self._latest, self._cut_at = self._stored(loaded.runs), loaded.prefix.seq

    def _stored(self, runs: Sequence[Run]) -> Stored:
        return Stored(tuple(runs), {run.file: self._checksums[run.file] for run in runs})

    def _unique_suffix(self) -> str:
        """Return a part of a file name that no other file has, in this or any other start of the node."""
        self._files_named += 1
        return f"{self._wall_s():.0f}-{self._start:x}.{self._files_named}"

    # --- making states -------------------------------------------------------------------

    def cut(self, prefix: Prefix) -> None:
        """Put the state on disk as it is now; it is left out while an earlier one is being made.

        If the snapshot on disk is corrupt, a full snapshot replaces it if the resource managers can provide one.
        """
        began_s, self._resumed = self._clock.seconds(), (_collections(), thread_time())
        is_full = self._latest.corruption is not None and not self._applications.unscannable
        if self._making is not None or (began_s < self._rests_until_s and not is_full):
            return
        parts = self._applications.full_snapshot() if is_full else self._applications.cut()
        self._heed_time(self._clock.seconds() - began_s)
        if parts:
            whole = tuple(part.name for part in parts if part.whole)
            since = 0 if is_full else self._cut_at
            head = Head(VERSION, prefix, since, whole, self._applications.lacking, self._wall_s())
            self._cut_at = prefix.seq
            self._making = self._do(self._make(head, parts))

    def _heed_time(self, took_s: float) -> None:
        if took_s > SLOW_S:
            self._rests_until_s = self._clock.seconds() + took_s / SNAPSHOTS_SHARE
            log.warn(
                "the snapshots of the resource managers took {ms} ms, in which this node answered nobody: they are "
                "made more rarely, and its log is longer; one that provides IIncrementalResourceManager takes no time",
                ms=round(took_s * 1000),
            )

    async def _make(self, head: Head, parts: Sequence[Part]) -> None:
        self._begin_merging()  # what an earlier life has left
        adding = Summing()
        run = await self._write(head, _packed(parts, adding), head.prefix.seq)
        await self._keep((), run)
        self._making = None
        self._made += 1
        self._step(StateKept(head.prefix.seq, adding.result(head)))
        self._replace_if_corrupt()
        self._begin_merging()

    def _replace_if_corrupt(self) -> None:
        """Ask the core for a new snapshot if a read has found the latest one corrupt.

        The node keeps running if it cannot take one: its memory may hold the only intact copy of the data.
        """
        corruption, unscannable = self._latest.corruption, self._applications.unscannable
        if corruption is None:
            return
        if corruption is not self._reported:
            self._reported = corruption
            restart = f"resource manager {unscannable} cannot list its rows; restart this node to repair it"
            reason = f"{corruption}; {restart if unscannable else 'replacing the snapshot'}"
            log.warn("{reason}", reason=reason)
            self._tell("disk_corrupt", reason, {})
        if not unscannable:
            self._step(SnapshotCorrupt())

    async def _write(self, head: Head, rows: AsyncIterator[Rows] | AsyncIterator[PackedRows], of_seq: int) -> Run:
        """Write a run of the state as of that seq to a file of its own, with pauses."""
        name = f"{head.since}-{head.prefix.seq}-{of_seq}-{self._unique_suffix()}"
        self._unfinished.add(name)
        self._checksums[name] = BlockChecksums(name)
        try:
            return await self._write_frames(name, head, rows)
        except CorruptStore:
            self._unfinished.discard(name)
            raise

    async def _write_frames(self, name: str, head: Head, rows: AsyncIterator[Rows] | AsyncIterator[PackedRows]) -> Run:
        packer, size, spans = Packer(), 0, list[Span]()
        waiting = bytearray(packer.pack(head))
        async for some in rows:
            begin = size + len(waiting)
            waiting += packer.pack(some)
            add_span(spans, some.part, begin, size + len(waiting))
            if len(waiting) >= WRITE_BYTES:
                count = len(waiting) - len(waiting) % WRITE_BYTES
                rest, waiting[count:] = waiting[count:], b""
                size, waiting = await self._append(name, size, waiting, ends=False), rest
            else:
                await self._pause()
        return Run(head, name, 0, await self._append(name, size, waiting + packer.end(), ends=True), spans)

    async def _append(self, name: str, size: int, data: bytearray, ends: bool) -> int:
        written: Deferred[None] = Deferred()
        self._checksums[name].add(data)
        self._files.write(name, size, data, partial(written.callback, None), ends)
        await self._wait(written)
        return size + len(data)

    async def _pause(self, pause_s: float = PAUSE_S) -> None:
        over: Deferred[None] = Deferred()
        self._clock.callLater(pause_s, over.callback, None)
        await self._wait(over)

    async def _wait(self, what: Deferred[T]) -> T:
        """Everybody else has a turn until then."""
        collections, resumed_s = self._resumed
        took_s = thread_time() - resumed_s
        if _collections() == collections:  # else Python has collected garbage, which any code may set off
            self._longest_s = max(self._longest_s, took_s)
        result = await what
        self._resumed = _collections(), thread_time()
        return result

    async def _keep(self, replaced: Sequence[Run], run: Run) -> None:
        """From now on a start begins with that run, too, instead of those that it replaces."""
        async with self._keeping:
            runs = self._latest.runs if replaced or run.head.since else ()  # a full snapshot replaces all
            if not replaced or replaced[0] in runs:  # otherwise a full snapshot has overtaken this merge
                at = runs.index(replaced[0]) if replaced else len(runs)
                state = self._stored((*runs[:at], run, *runs[at + len(replaced) :]))
                kept: Deferred[int] = Deferred()
                self._persist(Persist(0, state=" ".join(state.files)), kept.callback)
                await self._wait(kept)
                self._latest = state
            self._unfinished.discard(run.file)
            self._tidy()

    def _tidy(self) -> None:
        """Delete the files that nobody needs any more."""
        now_s = self._clock.seconds()
        self._served = {name: asked for name, asked in self._served.items() if asked[1] + SERVED_S > now_s}
        served = [state for state, _ in self._served.values()]
        names = {name for state in (self._latest, *served, *self._lent) for name in state.files}
        names |= self._unfinished | ({self._incoming.file} if self._incoming is not None else set())
        self._checksums = {name: checksums for name, checksums in self._checksums.items() if name in names}
        self._files.keep(names)

    # --- merging runs ----------------------------------------------------------------------

    def _begin_merging(self) -> None:
        if self._merging is None and self._runs_to_merge():
            self._merging = self._do(self._merge_all())

    def _runs_to_merge(self) -> Sequence[Run]:
        return _to_merge(self._latest.runs) if self._latest.runs and self._latest.corruption is None else ()

    async def _merge_all(self) -> None:
        """Until there is nothing to merge."""
        while runs := self._runs_to_merge():
            seen: defaultdict[str, KeySet] = defaultdict(KeySet)
            if (merged := await self._merge(runs, seen)) is not None:
                await self._keep(runs, merged)
            for known in seen.values():
                while known.sets:
                    known.forget_some()
                    await self._pause()
        self._merging = None

    async def _merge(self, runs: Sequence[Run], seen: defaultdict[str, KeySet]) -> Run | None:
        """Make one run of several: of each row the latest.  Return None if one of their files is corrupt.

        :param seen: is given the keys of each part, and takes long to go.
        """
        whole = tuple(dict.fromkeys(part for run in runs for part in run.head.whole))
        head = msgspec.structs.replace(runs[-1].head, since=runs[0].head.since, whole=whole)
        latest = self._latest.runs[-1]
        outdated = () if latest is runs[-1] else latest.head.whole
        source = self.lend()
        try:
            return await self._write(head, self._merged(runs, seen, set(outdated)), latest.head.prefix.seq)
        except CorruptStore:
            if source.corruption is None:
                raise
            return None
        finally:
            self.take_back(source)

    async def _merged(
        self, runs: Sequence[Run], seen: defaultdict[str, KeySet], complete: set[str]
    ) -> AsyncIterator[PackedRows]:
        """The rows of all runs, from the latest to the earliest, without those that a later one has, too.

        :param complete: the parts that a later run has as a whole.
        """
        for run in reversed(runs):
            async for frame in self._rows_of(run, complete):
                known = seen[frame.part]
                rows, gone = frame.rows, frame.gone
                if run is not runs[-1]:
                    rows, gone = {key: rows[key] for key in known.without(rows)}, known.without(gone)
                if run is not runs[0]:
                    known.add(chain(rows, gone))
                if rows or gone:
                    yield PackedRows(frame.part, rows, gone if runs[0].head.since else ())
                else:
                    await self._pause(0.0)
            complete.update(run.head.whole)

    async def _rows_of(self, run: Run, but: Collection[str]) -> AsyncIterator[PackedRows]:
        unpacker, wanted = Unpacker(PACKED_FRAMES), run.without(but)
        for span in wanted:
            for offset in span[::READ_BYTES]:
                count = min(READ_BYTES, span.stop - offset)
                for frame in unpacker.feed(await self._read(run.file, run.begin + offset, count)):
                    if isinstance(frame, PackedRows):
                        yield frame
        if unpacker.position != sum(map(len, wanted)):
            unpacker.refuse_end()

    async def _read(self, name: str, offset: int, count: int) -> bytes:
        read: Deferred[bytes] = Deferred()
        checksums = self._checksums[name]
        self._files.read(name, *checksums.blocks(offset, count), read.callback)
        return checksums.verified(offset, count, await self._wait(read))

    # --- for backups ---------------------------------------------------------------------

    def lend(self) -> Stored:
        """The latest state, whose files stay until it is given back; without any run if there is none."""
        self._lent.append(self._latest)
        return self._latest

    def take_back(self, state: Stored) -> None:
        """Whoever has read the files of a state needs them no longer; it is replaced if the reads found it corrupt."""
        self._lent.remove(state)
        if state.corruption is not None:
            self._replace_if_corrupt()

    # --- for other members -----------------------------------------------------------------

    def read(self, effect: ReadState) -> None:
        """Read a piece of a state that a member is sent: of the latest if that one is not kept any more.

        The request is rejected if the snapshot turns out to be corrupt.
        """
        name, offset = effect.name, effect.offset
        served, _ = self._served.get(name, (Stored(), 0.0))
        if offset >= served.size or served.corruption is not None:
            name, offset = f"{self._node_id}:{' '.join(self._latest.files)}", 0
        state, _ = self._served.get(name, (self._latest, 0.0))
        self._served[name] = state, self._clock.seconds()
        file, begin, left = state.find(offset)
        prefix, checksums, count = state.prefix, state.checksums[file], min(left, PIECE_BYTES)

        def reject() -> None:
            self._rejections[effect.token] = self._clock.callLater(REJECT_DELAY_S, self._reject, effect.token)
            self._replace_if_corrupt()

        def done(data: bytes) -> None:
            try:
                chunk = checksums.verified(begin, count, data)
            except CorruptStore:
                reject()
            else:
                self._step(StateRead(effect.token, name, prefix.seq, prefix.epoch, state.size, offset, chunk))

        if state.corruption is None:
            self._files.read(file, *checksums.blocks(begin, count), done)
        else:
            reject()

    def _reject(self, token: int) -> None:
        del self._rejections[token]
        self._step(SnapshotUnreadable(token))

    def take(self, piece: StatePiece) -> None:
        """Keep a piece of a state that another node sends, and read it: what there is stays until it is installed."""
        incoming = self._incoming
        if incoming is None or incoming.name != piece.name:
            incoming = self._await(piece)
        if incoming.is_busy:
            return  # it was begun over another link; the answer is to come
        if piece.offset == incoming.taken < incoming.size:
            incoming.is_busy = True
            self._loading = self._do(self._take(incoming, piece.data))
        else:
            self._step(incoming.answer())

    def _await(self, piece: StatePiece) -> Incoming:
        """Another state, from its beginning."""
        if self._loading is not None:
            self._loading.cancel()
        file = self._partial_file = self._partial_file or f"0-{piece.seq}-{self._unique_suffix()}-sent"
        self._checksums[file] = BlockChecksums(file)
        self._incoming = Incoming(piece.name, file, piece.size, self._applications.empty(), Unpacker(FRAMES))
        return self._incoming

    async def _take(self, incoming: Incoming, data: bytes) -> None:
        """Write and read a piece, in steps; who sends it hears when it is done, and so goes no faster."""
        written: Deferred[None] = Deferred()
        self._checksums[incoming.file].add(data)
        self._files.write(incoming.file, incoming.taken, data, partial(written.callback, None))
        await self._wait(written)
        try:
            if not data:  # from an earlier version whose file is truncated
                incoming.unpacker.refuse_end()
            for frame in incoming.unpacker.feed(data):
                incoming.read.add(frame, incoming.file, incoming.unpacker.position)
                await self._pause(0.0)  # nobody waits for this node
            if incoming.taken + len(data) == incoming.size:
                incoming.unpacker.finish()
        except StoreError as error:
            log.warn("rejected snapshot {name} from another node: {reason}", name=incoming.name, reason=str(error))
            self._incoming = self._loading = None
            self._step(StateTaken(incoming.name, 0, is_corrupt=True))
            return
        self._taken(incoming, len(data))

    def _taken(self, incoming: Incoming, count: int) -> None:
        before, incoming.taken, incoming.is_busy = incoming.taken, incoming.taken + count, False
        self._tell_progress(before, incoming)
        if incoming.taken == incoming.size:
            self._check(incoming.read)
            incoming.loaded, self._partial_file = incoming.read, ""
        self._step(incoming.answer())

    def _tell_progress(self, before: int, incoming: Incoming) -> None:
        """An event for each tenth, in which a small state has come."""
        done, size = incoming.taken, incoming.size
        if 10 * done // size > 10 * before // size:
            reason = f"it gets the state of the others, since they do not keep what it lacks: {100 * done // size} %"
            self._tell("node_catching_up", reason, {"received_bytes": done, "receiving_bytes": size})

    def keep_taken(self) -> None:
        """Have the state that was sent last in place of this node's own, which has none that it could make."""
        self._making = self._do(self._keep_taken())

    async def _keep_taken(self) -> None:
        incoming = self._incoming
        assert incoming is not None and incoming.loaded is not None
        async with self._keeping:
            kept: Deferred[int] = Deferred()
            self._persist(Persist(0, state=incoming.file), kept.callback)
            await self._wait(kept)
            self._latest, self._incoming = self._stored(incoming.loaded.runs), None
            self._tidy()
        self._making = None
        self._step(StateKept(self._latest.prefix.seq))

    def install(self) -> None:
        """Go on from the state that was sent and loaded last, instead of what there is."""
        incoming, self._incoming = self._incoming, None
        assert incoming is not None and incoming.loaded is not None
        self._loading = None  # it is what has led here
        self.stop()
        self._unfinished.clear()
        self._go_on_from(incoming.loaded)

    # --- work that takes several turns ------------------------------------------------------

    def _do(self, work: Coroutine[Any, Any, None]) -> Deferred[None]:
        return Deferred.fromCoroutine(work).addErrback(self._on_failure)

    def _on_failure(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            assert failure.value is not None
            self._failed(failure.value)


def _collections() -> int:
    """How often Python has collected garbage."""
    return sum(each["collections"] for each in gc.get_stats())


async def _packed(parts: Iterable[Part], adding: Summing) -> AsyncIterator[Rows]:
    """All rows, in frames."""
    for part in parts:
        for some in adding.pack(part) if part.is_compared else pack_rows(part.name, part.rows, part.most):
            yield some


def _to_merge(runs: Sequence[Run]) -> Sequence[Run]:
    """Those that are to be made one now.  A large latest run is left alone if the next is likely to outdate it."""
    latest = runs[-1]
    will_go = latest.size > WRITE_BYTES and _outdated((latest, latest))
    choices = _outdated(runs), _outgrown(runs[:-1] if will_go else runs)
    return next((some for some in choices if some and _frees_last_file(some, runs)), ())


def _frees_last_file(some: Sequence[Run], runs: Sequence[Run]) -> bool:
    """A start reads all of a file that was sent: while that stays, no merged run may end before it does."""
    return all(run in some for run in runs if run.file == some[-1].file)


def _outdated(runs: Sequence[Run]) -> Sequence[Run]:
    """The runs before the latest, as far back as little of them counts any more."""
    first, surplus = len(runs) - 1, 0.0
    for place in reversed(range(len(runs) - 1)):
        run = runs[place]
        surplus += sum(span.end - span.begin for span in run.spans if span.part in runs[-1].head.whole)
        surplus -= OUTDATED_SHARE * run.size
        if surplus >= 0:
            first = place
    return runs[first:-1]


def _outgrown(runs: Sequence[Run]) -> Sequence[Run]:
    """The latest runs, if they are to be one: each that is left has less than MERGE_TIMES its size behind it."""
    first, behind = len(runs) - 1, 0
    for place in reversed(range(len(runs))):
        if MERGE_TIMES * runs[place].size <= behind:
            first = place
        behind += runs[place].size
    return runs[first:] if first < len(runs) - 1 else ()

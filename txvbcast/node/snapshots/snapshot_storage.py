"""Manage a node's snapshot files: write them, verify them on reading, and delete those no longer in use.

A snapshot is a sequence of deltas (:class:`~txvbcast.node.formats.snapshot_format.Delta`), each of which holds the
rows that changed since the one before it.
"""

import secrets
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

import attrs
from twisted.internet.defer import Deferred, DeferredLock

from txvbcast.core.base.compacted_prefix import CompactedPrefix
from txvbcast.core.base.effects import Persist
from txvbcast.errors import CorruptStore
from txvbcast.node.formats.row_sample import LiveSize, RowSample
from txvbcast.node.formats.snapshot_format import (
    FRAMES,
    Delta,
    DeltaHeader,
    FrameRange,
    Loaded,
    PackedRows,
    Packer,
    Rows,
    Unpacker,
    add_frame_range,
)
from txvbcast.node.snapshots.block_checksums import BlockChecksums
from txvbcast.node.snapshots.free_space import FreeSpace
from txvbcast.node.task_runner import TaskRunner

#: Bytes written per step.
WRITE_BYTES: Final = 256 << 10


class SnapshotFileStore(Protocol):
    """The store's snapshot files.  Operations are executed in order."""

    def write(
        self,
        name: str,
        offset: int,
        data: bytes | bytearray,
        done: Callable[[], None],
        ends: bool = True,
        syncs: bool = True,
    ) -> None:
        """Write at ``offset``, and call ``done`` once the data is durable.  Offset 0 starts the file afresh.

        :param ends: False if more data follows; until then, the file's content after ``data`` is undefined.
        :param syncs: False if the data need not be durable until a later write to the file that syncs.
        """

    def read(self, name: str, offset: int, count: int, done: Callable[[bytes], None]) -> None:
        """Read up to ``count`` bytes and pass them to ``done``.

        The result is empty if the file is missing or unreadable.
        """

    def keep(self, names: Collection[str]) -> None:
        """Delete all snapshot files except those in ``names``."""

    def discard(self, name: str) -> None:
        """Delete a file that will never be finished, or is obsolete."""

    def measure(self, done: Callable[[FreeSpace], None]) -> None:
        """Measure the disk's free space, and pass it to ``done``."""


@attrs.frozen
class StoredSnapshot:
    """A complete snapshot on disk: a sequence of consecutive deltas.

    :ivar checksums: the block checksums of each of its files, by name.
    :ivar live: the size of its rows that are neither replaced nor deleted.
    """

    deltas: tuple[Delta, ...] = ()
    checksums: Mapping[str, BlockChecksums] = attrs.field(factory=dict)
    live: LiveSize = LiveSize()

    @property
    def corruption(self) -> CorruptStore | None:
        """The corruption error from an earlier read of one of the snapshot's files, or None."""
        return next((each.corruption for each in self.checksums.values() if each.corruption is not None), None)

    @property
    def files(self) -> tuple[str, ...]:
        """The names of the snapshot's files, in order.  One file may hold several deltas."""
        return tuple(dict.fromkeys(delta.file for delta in self.deltas))

    @property
    def prefix(self) -> CompactedPrefix:
        """The metadata of the log entries that the snapshot covers."""
        return self.deltas[-1].header.prefix

    @property
    def seq(self) -> int:
        """The seq of the last entry that the snapshot covers, or 0."""
        return self.prefix.seq if self.deltas else 0

    @property
    def base_seq(self) -> int:
        """The seq of the first delta, or 0. The snapshot holds no row that was replaced or deleted up to this seq."""
        return self.deltas[0].header.prefix.seq if self.deltas else 0

    @property
    def size(self) -> int:
        """The snapshot's size in bytes."""
        return sum(delta.size for delta in self.deltas)

    @property
    def disk_bytes(self) -> int:
        """The size of the snapshot's files. A received file may also hold deltas that were merged since."""
        return sum(each.size for each in self.checksums.values())

    def find(self, offset: int) -> tuple[str, int, int]:
        """Locate a byte offset of the snapshot on disk.

        Return the file name, the offset in that file, and the number of bytes up to the end of the delta.
        """
        for delta in self.deltas:
            if offset < delta.size:
                return delta.file, delta.begin + offset, delta.size - offset
            offset -= delta.size
        return "", 0, 0


class SnapshotStorage:
    """Writes, verifies and deletes a node's snapshot files.

    :param persist: writes to the log's database, and calls back when the write is durable.
    :param start: a random number that identifies this process, used in file names; generated if None.
    :param in_transfer: returns the names of the files that are being sent or received, which must not be deleted.
    :param on_corrupt: called when a snapshot is unpinned, if it was found to be corrupt.
    :ivar latest: the snapshot that the node would load if it restarted now.
    :ivar written_bytes: the number of bytes that this process has written to snapshot files.
    """

    def __init__(
        self,
        files: SnapshotFileStore,
        persist: Callable[[Persist, Callable[[int], None]], None],
        tasks: TaskRunner,
        wall_s: Callable[[], float],
        start: int | None,
        in_transfer: Callable[[], Iterable[str]],
        on_corrupt: Callable[[], None],
    ) -> None:
        self.files = files
        self.latest = StoredSnapshot()
        self.written_bytes = 0
        self._persist = persist
        self._tasks = tasks
        self._wall_s = wall_s
        self._in_transfer = in_transfer
        self._on_corrupt = on_corrupt
        self._pinned: list[StoredSnapshot] = []
        self._obsolete: set[str] = set()  # the files that remain only because they are pinned
        self._keeping = DeferredLock()
        self._unfinished: set[str] = set()
        self._start = secrets.randbits(64) if start is None else start
        self._files_named = 0
        self._checksums: dict[str, BlockChecksums] = {}
        self._sample = RowSample()  # it also reflects the delta that is being written

    # --- reading -------------------------------------------------------------------------

    def load(self, files: Iterable[tuple[str, Iterable[bytes]]], loaded: Loaded) -> None:
        """Decode the named snapshot files into ``loaded``, and record their block checksums.

        :raises CorruptStore: a file is corrupt, or there is none.
        """
        for name, chunks in files:
            unpacker = Unpacker(FRAMES)
            checksums = self._checksums[name] = BlockChecksums(name)
            for chunk in chunks:
                checksums.add(chunk)
                for frame in unpacker.feed(chunk):
                    loaded.add(frame, name, unpacker.position)
            unpacker.finish()
            if not unpacker.position:
                raise CorruptStore(f"snapshot file {name} is empty")
        if not loaded.deltas:
            raise CorruptStore("no snapshot file is recorded in the database")

    async def read(self, name: str, offset: int, count: int) -> bytes:
        """Read a range of a file.

        :raises CorruptStore: the data does not match its block checksums.
        """
        read: Deferred[bytes] = Deferred()
        checksums = self._checksums[name]
        self.files.read(name, *checksums.blocks(offset, count), read.callback)
        return checksums.verified(offset, count, await self._tasks.wait(read))

    def pin(self) -> StoredSnapshot:
        """Return the latest snapshot, and protect its files from deletion until :meth:`unpin`.

        The result is empty if the node has no snapshot.
        """
        self._pinned.append(self.latest)
        return self.latest

    def pin_empty(self) -> StoredSnapshot:
        """Return an empty snapshot that :meth:`unpin` accepts."""
        self._pinned.append(StoredSnapshot())
        return self._pinned[-1]

    def unpin(self, snapshot: StoredSnapshot) -> None:
        """Release a snapshot that :meth:`pin` returned."""
        self._pinned.remove(snapshot)
        for name in sorted(self._obsolete.difference(*(each.files for each in self._pinned))):
            self._obsolete.remove(name)
            self.discard(name)
        if snapshot.corruption is not None:
            self._on_corrupt()

    # --- writing -------------------------------------------------------------------------

    async def free_space(self) -> FreeSpace:
        """Measure the disk's free space."""
        measured: Deferred[FreeSpace] = Deferred()
        self.files.measure(measured.callback)
        return await self._tasks.wait(measured)

    async def check_space(self, size: int, reserve: int) -> None:
        """Check that optional work may write another ``size`` bytes, given the ``reserve`` with which it began.

        :raises InsufficientSpace: it may not.
        """
        attrs.evolve(await self.free_space(), reserve=reserve).check_write(size)

    def unique_suffix(self) -> str:
        """Return a file name suffix that is unique, even across restarts of the node."""
        self._files_named += 1
        return f"{self._wall_s():.0f}-{self._start:x}.{self._files_named}"

    def begin_file(self, name: str) -> None:
        """Reset the block checksums of a file that is about to be written from its beginning."""
        self._checksums[name] = BlockChecksums(name)

    async def sampled(self, header: DeltaHeader, rows: AsyncIterator[Rows]) -> AsyncIterator[Rows]:
        """Pass on the rows of a new delta, and account for them in the live size of the next snapshot."""
        self._sample.begin_delta(not header.since, header.whole)
        async for some in rows:
            self._sample.add(some.part, some.rows, some.gone)
            yield some

    async def write(
        self, header: DeltaHeader, rows: AsyncIterator[Rows | PackedRows], of_seq: int, reserve: int | None = None
    ) -> Delta:
        """Write a snapshot delta to a new file, yielding to the reactor between steps.

        :param of_seq: the last seq of the snapshot that the delta belongs to, for the file name.
        :param reserve: the free space that an optional delta must leave; None if the delta is required.
        :raises InsufficientSpace: the delta is optional, and the disk is nearly full. The file is deleted.
        """
        name = f"{header.since}-{header.prefix.seq}-{of_seq}-{self.unique_suffix()}"
        self._unfinished.add(name)
        self.begin_file(name)
        try:
            return await self._write_frames(name, header, rows, reserve)
        except Exception:
            self.discard(name)
            raise

    def discard(self, name: str) -> None:
        """Delete a file that is obsolete, or whose writing has failed or was cancelled."""
        self._unfinished.discard(name)
        self._checksums.pop(name, None)
        self.files.discard(name)

    async def _write_frames(
        self, name: str, header: DeltaHeader, rows: AsyncIterator[Rows | PackedRows], reserve: int | None
    ) -> Delta:
        packer, size, frame_ranges = Packer(), 0, list[FrameRange]()
        waiting = bytearray(packer.pack(header))
        async for some in rows:
            begin = size + len(waiting)
            waiting += packer.pack(some)
            add_frame_range(frame_ranges, some.part, begin, size + len(waiting))
            if len(waiting) >= WRITE_BYTES:
                if reserve is not None:
                    await self.check_space(len(waiting), reserve)
                count = len(waiting) - len(waiting) % WRITE_BYTES
                rest, waiting[count:] = waiting[count:], b""
                size, waiting = await self.append(name, size, waiting, ends=False), rest
            else:
                await self._tasks.pause()
        return Delta(header, name, 0, await self.append(name, size, waiting + packer.end(), ends=True), frame_ranges)

    async def append(self, name: str, size: int, data: bytes | bytearray, ends: bool) -> int:
        """Durably append to a file of ``size`` bytes, and return its new size.

        :param ends: see :meth:`SnapshotFileStore.write`.
        """
        await self._tasks.wait(self.start_append(name, size, data, ends, syncs=True))
        return size + len(data)

    def start_append(self, name: str, size: int, data: bytes | bytearray, ends: bool, syncs: bool) -> Deferred[None]:
        """Queue an append to a file of ``size`` bytes, and return a Deferred that fires when it is complete.

        See :meth:`SnapshotFileStore.write` for ``ends`` and ``syncs``.
        """
        written: Deferred[None] = Deferred()
        self._checksums[name].add(data)
        self.written_bytes += len(data)
        self.files.write(name, size, data, partial(written.callback, None), ends, syncs)
        return written

    # --- changing the latest snapshot ------------------------------------------------------

    def adopt(self, loaded: Loaded) -> None:
        """Use a snapshot that was loaded from disk or received as the latest one.

        The database is not updated, and partly written snapshot files are abandoned.
        """
        self._unfinished.clear()
        self._sample = loaded.sample
        self.latest = self._stored(loaded.deltas, loaded.sample.size())

    async def keep(self, replaced: Sequence[Delta], delta: Delta) -> None:
        """Durably add ``delta`` to the latest snapshot.

        ``replaced`` lists the deltas that were merged into it, if any.
        """
        async with self._keeping:
            deltas = self.latest.deltas if replaced or delta.header.since else ()  # a full snapshot replaces all
            if not replaced or replaced[0] in deltas:  # otherwise a full snapshot has overtaken this merge
                at = deltas.index(replaced[0]) if replaced else len(deltas)
                live = self.latest.live if replaced else self._sample.size()
                snapshot = self._stored((*deltas[:at], delta, *deltas[at + len(replaced) :]), live)
                await self._record(snapshot.files)
                self.latest = snapshot
            self._unfinished.discard(delta.file)
            self._delete_unused()

    async def keep_received(self, loaded: Loaded) -> None:
        """Durably replace the latest snapshot with the deltas of a received file."""
        async with self._keeping:
            await self._record((loaded.deltas[0].file,))
            self.latest = self._stored(loaded.deltas, loaded.sample.size())
            self._delete_unused()

    @property
    def has_unused_files(self) -> bool:
        """Whether an ended transfer or an installed snapshot has left files that nothing needs."""
        used = {*self._needed(), *(name for snapshot in self._pinned for name in snapshot.files)}
        return bool(self.latest.deltas) and not used.issuperset(self._checksums)

    async def delete_unused_files(self) -> None:
        """Delete the files that nothing needs, once the database no longer lists them."""
        async with self._keeping:
            await self._record(self.latest.files)
            self._delete_unused()

    async def _record(self, files: Iterable[str]) -> None:
        kept: Deferred[int] = Deferred()
        self._persist(Persist(0, state=" ".join(files)), kept.callback)
        await self._tasks.wait(kept)

    def _stored(self, deltas: Sequence[Delta], live: LiveSize) -> StoredSnapshot:
        return StoredSnapshot(tuple(deltas), {delta.file: self._checksums[delta.file] for delta in deltas}, live)

    def _needed(self) -> set[str]:
        return {*self.latest.files, *self._unfinished, *self._in_transfer()}

    def _delete_unused(self) -> None:
        names = self._needed()
        self._obsolete = {name for snapshot in self._pinned for name in snapshot.files} - names
        names |= self._obsolete
        self._checksums = {name: checksums for name, checksums in self._checksums.items() if name in names}
        self.files.keep(names)

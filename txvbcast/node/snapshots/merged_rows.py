"""Read the rows of several snapshot deltas that no later delta overrides."""

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from itertools import chain
from typing import Final

import attrs

from txvbcast.node.formats.row_sample import decode_keys
from txvbcast.node.formats.snapshot_format import (
    FRAME_BYTES,
    FRAME_ROWS,
    PACKED_FRAMES,
    Delta,
    DeltaHeader,
    PackedRows,
    Rows,
    Unpacker,
)
from txvbcast.node.task_runner import TaskRunner
from txvbcast.runtime.sharded_set import ShardedSet

#: Bytes read per step.
READ_BYTES: Final = 256 << 10


@attrs.frozen(eq=False)
class UnwrittenDelta:
    """A delta that is encoded in memory, so that its size is known before it takes any disk space."""

    header: DeltaHeader
    frames: Sequence[Rows]
    size: int

    async def rows(self) -> AsyncIterator[Rows]:
        """Yield the frames, for writing."""
        for frame in self.frames:
            yield frame


class MergedRows:
    """One pass over consecutive deltas, from the newest to the oldest.

    :param read: reads a range of a snapshot file, given its name, the offset and the length.
    """

    def __init__(self, read: Callable[[str, int, int], Awaitable[bytes]], tasks: TaskRunner) -> None:
        self._read = read
        self._tasks = tasks
        self._seen: defaultdict[str, ShardedSet] = defaultdict(ShardedSet)  # the keys of each part in later deltas
        self._complete: set[str] = set()  # the parts that a later delta holds in full

    async def frames(
        self, deltas: Sequence[Delta | UnwrittenDelta], later: Sequence[Delta] = ()
    ) -> AsyncIterator[PackedRows]:
        """Yield the frames of a delta that can take the place of ``deltas``.

        Sparse frames are combined. Otherwise each merge would leave fewer rows in a frame, at the same cost per frame.

        :param later: the deltas that follow and remain. The rows that they override are dropped too.
        """
        for delta in reversed(later):
            self._complete.update(delta.header.whole)
            async for frame in self._rows_of(delta):
                self._seen[frame.part].add(chain(frame.rows, frame.gone))
                await self._tasks.pause(0.0)
        held, held_bytes = PackedRows("", {}), 0
        async for frame in self._remaining(deltas, is_newest=not later):
            size = sum(map(len, chain(frame.rows, frame.rows.values(), frame.gone)))
            fits = _count(held) + _count(frame) <= FRAME_ROWS and held_bytes + size <= FRAME_BYTES
            if _count(held) and not (fits and frame.part == held.part):
                yield held  # the consumer pauses
                held, held_bytes = frame, size
            else:
                held = PackedRows(frame.part, held.rows | frame.rows, held.gone + frame.gone)
                held_bytes += size
                await self._tasks.pause(0.0)
        if _count(held):
            yield held

    async def free(self) -> None:
        """Free the collected keys in steps, because freeing them at once would block the reactor."""
        for known in self._seen.values():
            while known.shards:
                known.free_some()
                await self._tasks.pause()

    async def _remaining(self, deltas: Sequence[Delta | UnwrittenDelta], is_newest: bool) -> AsyncIterator[PackedRows]:
        """Yield each frame without the rows that a later delta overrides. A frame may become empty."""
        for delta in reversed(deltas):
            async for frame in self._rows_of(delta):
                known = self._seen[frame.part]
                rows, gone = frame.rows, frame.gone
                if not is_newest:
                    rows, gone = {key: rows[key] for key in known.without(rows)}, known.without(gone)
                if delta is not deltas[0]:
                    known.add(chain(rows, gone))
                yield PackedRows(frame.part, rows, gone if deltas[0].header.since else ())
            self._complete.update(delta.header.whole)
            is_newest = False

    async def _rows_of(self, delta: Delta | UnwrittenDelta) -> AsyncIterator[PackedRows]:
        if isinstance(delta, UnwrittenDelta):
            for some in delta.frames:
                if some.part not in self._complete:
                    yield PackedRows(some.part, decode_keys(some.rows), some.gone)
            return
        async for frame in stored_rows(self._read, delta, self._complete):
            yield frame


async def stored_rows(
    read: Callable[[str, int, int], Awaitable[bytes]], delta: Delta, skipped: Collection[str]
) -> AsyncIterator[PackedRows]:
    """Read the rows of a delta from disk, except those of the ``skipped`` parts."""
    unpacker, wanted = Unpacker(PACKED_FRAMES), delta.without(skipped)
    for extent in wanted:
        for offset in extent[::READ_BYTES]:
            count = min(READ_BYTES, extent.stop - offset)
            for frame in unpacker.feed(await read(delta.file, delta.begin + offset, count)):
                if isinstance(frame, PackedRows):
                    yield frame
    if unpacker.position != sum(map(len, wanted)):
        unpacker.refuse_end()


def _count(frame: PackedRows) -> int:
    return len(frame.rows) + len(frame.gone)

"""Turn the captured parts of a snapshot into the frames of a delta."""

from collections.abc import AsyncIterator, Iterable, Iterator

import attrs
from zlib_ng.zlib_ng import crc32

from txvbcast.node.databases.database_dumps import DumpStream
from txvbcast.node.formats.snapshot_format import DeltaHeader, Rows, pack_rows
from txvbcast.node.managers.manager_snapshots import SnapshotPart
from txvbcast.node.task_runner import TaskRunner
from txvbcast.wire.messages import SnapshotChecksum


@attrs.define(eq=False)
class DeltaChecksum:
    """An order-independent checksum of the rows changed since the last snapshot.

    Nodes compare these checksums to detect divergence.
    """

    checksum: int = 0
    count: int = 0
    rows: int = 0

    def pack(self, part: SnapshotPart) -> Iterator[Rows]:
        """Pack the rows of ``part`` into frames, and add them to the checksum."""
        self.rows = crc32(f"{part.name}: {part.fields}; ".encode(), self.rows)
        return pack_rows(part.name, part.rows, part.most, self._count)

    def _count(self, pairs: list[bytes]) -> None:
        self.count += len(pairs)
        self.checksum += sum(map(crc32, pairs))

    def result(self, header: DeltaHeader) -> SnapshotChecksum | None:
        """Return the checksum of the delta, or None if it had no rows to compare."""
        return SnapshotChecksum(header.since, header.prefix.seq, self.rows, self.checksum) if self.count else None


async def packed(parts: Iterable[SnapshotPart], checksum: DeltaChecksum) -> AsyncIterator[Rows]:
    """Yield the frames of the parts' rows, without their streams."""
    for part in parts:
        for some in checksum.pack(part) if part.is_compared else pack_rows(part.name, part.rows, part.most):
            yield some


async def after_streams(
    streams: Iterable[DumpStream], rows: AsyncIterator[Rows], tasks: TaskRunner
) -> AsyncIterator[Rows]:
    """Yield the frames of the streams, and then ``rows``.

    :raises ViewFailed: a stream has failed, and ``rows`` is untouched. This never happens before the first pause.
    """
    for stream in streams:
        await tasks.pause(0.0)
        async for some in stream.frames(tasks.wait):
            yield some
    async for some in rows:
        yield some

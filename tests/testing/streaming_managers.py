"""Streaming resource managers, with and without mistakes. Their state is the list of the committed payloads."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from zope.interface import implementer

from txvbcast import Tx
from txvbcast.interfaces import ISnapshotView, IStreamingResourceManager


@implementer(ISnapshotView)
class View:
    def __init__(self, chunks: Iterable[Any], on_close: Callable[[], object] = lambda: None) -> None:
        self._chunks = iter(chunks)
        self.close = on_close

    def read(self) -> Any:
        return next(self._chunks, b"")


@implementer(IStreamingResourceManager)
class Journal:
    """A correct manager whose calls end at once. It has one view at a time."""

    name, applied_seq = "journal", 0

    def __init__(self) -> None:
        self.lines = [b"first"]
        self._views = 0

    def start(self, context: Any) -> None:
        self._identity = context.cluster_id, context.node_id

    def stop(self) -> None:
        pass

    def prepare(self, tx: Tx) -> bool:
        return True

    def commit(self, tx: Tx) -> Any:
        self.lines.append(tx.payload)
        return b"%d" % len(self.lines)

    def abort(self, tx: Tx) -> None:
        pass

    def open_snapshot(self) -> Any:
        assert not self._views
        self._views += 1
        return View(self._chunks(), self._on_closed)

    def _chunks(self) -> Iterable[Any]:
        return [line + b"\n" for line in self.lines]

    def _on_closed(self) -> None:
        self._views -= 1

    async def restore_stream(self, reader: Any, seq: int) -> None:
        assert not self._views
        await reader.read()
        reader.rewind()
        dump = b""
        while chunk := await reader.read():
            dump += chunk
        self.lines = dump.splitlines()


class SlowJournal(Journal):
    """A correct manager whose snapshots need the reactor."""

    def open_snapshot(self) -> Deferred[View]:
        return deferLater(reactor, 0, super().open_snapshot)

    def _chunks(self) -> Iterator[Deferred[bytes]]:
        return (deferLater(reactor, 0, bytes, chunk) for chunk in [b"".join(super()._chunks())])

    async def restore_stream(self, reader: Any, seq: int) -> None:
        await deferLater(reactor, 0)
        await super().restore_stream(reader, seq)


class FixesViewAtFirstRead(Journal):
    def _chunks(self) -> Iterator[bytes]:
        yield from super()._chunks()


class FixesOnlyFirstChunk(Journal):
    """Returns a view that is fixed until its first chunk is read, like a query per table without a transaction."""

    def _chunks(self) -> Iterator[bytes]:
        fixed = list(self.lines)

        def chunks() -> Iterator[bytes]:
            count = len(self.lines)
            yield fixed[0] + b"\n"
            yield from (line + b"\n" for line in (fixed if len(self.lines) == count else self.lines)[1:])

        return chunks()


class ViewBlocksCommits(Journal):
    def commit(self, tx: Tx) -> Any:
        return Deferred() if self._views else super().commit(tx)


class ExpectsItsOwnChunks(Journal):
    async def restore_stream(self, reader: Any, seq: int) -> None:
        self.lines = []
        while chunk := await reader.read():
            self.lines.append(chunk.strip())

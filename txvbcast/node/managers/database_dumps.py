"""Decide which databases a snapshot must dump, capture their dumps, and restore them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from reprlib import repr as shortened
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred

from txvbcast.interfaces import ISnapshotReader, IStreamingResourceManager
from txvbcast.node.formats.snapshot_format import FRAME_BYTES, Loaded, Rows, joined, pack_rows
from txvbcast.node.managers.database_views import DatabaseView, ViewFailed
from txvbcast.node.managers.databases import Databases
from txvbcast.runtime.steps import Steps

#: The suffix of the snapshot part that records the ``dump_layout`` with which a manager's latest dump was taken.
LAYOUT_SUFFIX: Final = "\0layout"

#: Returns a reader of the named manager's dump in a snapshot.
OpenDump = Callable[[Loaded, str], ISnapshotReader]


@attrs.define(eq=False)
class DumpStream:
    """A dump that is read from a view while the snapshot is written.

    :ivar layout: the manager's ``dump_layout``, or an empty string.
    :ivar size: the number of bytes read so far.
    """

    view: DatabaseView
    layout: str
    size: int = 0

    async def frames(self, wait: Callable[[Deferred[Any]], Awaitable[Any]]) -> AsyncIterator[Rows]:
        """Yield the dump as the same numbered rows that hold the result of ``snapshot()``, and close the view.

        :param wait: waits for a chunk.
        :raises ViewFailed: the dump is incomplete.
        """
        name, number = self.view.name, 0
        while (chunk := await wait(self.view.call("read"))) != b"" or not self.size:
            if not isinstance(chunk, (bytes, bytearray)) or not chunk:
                raise ViewFailed(name, f"read() returned {shortened(chunk)}")
            self.size += len(chunk)
            for at in range(0, len(chunk), FRAME_BYTES):
                yield next(pack_rows(name, [(str(number), (chunk[at : at + FRAME_BYTES],))]))
                number += 1
        self.view.close()


class DatabaseDumps:
    """The dumps of one node's databases. A delta leaves out an unchanged database, whose earlier dump stays valid.

    :ivar streaming: the names of the managers that provide :class:`~txvbcast.interfaces.IStreamingResourceManager`.
    :ivar captured: for the snapshot in progress, each database's result of ``snapshot()``, its stream, or its error.
    """

    def __init__(self, databases: Databases) -> None:
        self._databases = databases
        self._calls = databases.calls
        self.streaming = {
            name for name, each in self._calls.items() if IStreamingResourceManager.providedBy(each.manager)
        }
        self.captured: dict[str, object] = {}
        self._captured_changes: dict[str, int] = {}
        self._saved_changes: dict[str, int] = {}  # as of this process's latest dump that is on disk
        self._due_bytes: dict[str, int] = {}  # the log size from which a streamed dump may be repeated
        self._saved_layouts: dict[str, str] = {}  # of each dump in the latest snapshot

    def on_adopted(self, loaded: Loaded) -> None:
        """Record that a loaded or received snapshot has replaced the one with this process's dumps."""
        self._saved_changes, self._due_bytes = {}, {}
        self._saved_layouts = {
            name: loaded.parts.get(name + LAYOUT_SUFFIX, {}).get("", ("",))[0]
            for name in self._calls
            if _has_dump(loaded, name)
        }

    @property
    def unsaved(self) -> list[str]:
        """The names of the databases that the latest snapshot lacks, or has only with other tables or columns."""
        return [name for name in self._calls if not self._is_saved(name)]

    def _is_saved(self, name: str) -> bool:
        return name in self._saved_layouts and self._layout_of(name) in ("", self._saved_layouts[name])

    def _layout_of(self, name: str) -> str:
        return str(getattr(self._calls[name].manager, "dump_layout", "")) if name in self.streaming else ""

    @property
    def _changed(self) -> list[str]:
        unsaved, saved = self.unsaved, self._saved_changes
        return [name for name, each in self._calls.items() if name in unsaved or each.changes != saved.get(name)]

    def is_too_soon(self, log_bytes: int) -> bool:
        """Return whether a database needs a dump, and the log has not yet grown by the size of its previous one."""
        return any(log_bytes < self._due_bytes.get(name, 0) for name in self._changed)

    def capture(self, is_full: bool) -> Steps[None]:
        """Fill :attr:`captured` for the changed databases, or for all. Nothing may be applied meanwhile."""
        return self._capture(list(self._calls) if is_full else self._changed)

    def capture_in_advance(self) -> Steps[None]:
        """Dump the unsaved databases that do not stream. :meth:`capture` keeps a dump that is still current."""
        yield from self._capture([name for name in self.unsaved if name not in self.streaming])
        if any(isinstance(each, Exception) for each in self.captured.values()):
            self.discard()

    def _capture(self, names: Iterable[str]) -> Steps[None]:
        for name in names:
            if self._captured_changes.get(name) == self._calls[name].changes:
                continue
            self._captured_changes[name] = self._calls[name].changes
            try:
                if name in self.streaming:
                    view = yield from self._databases.call(name, "open_snapshot")
                    self.captured[name] = DumpStream(view, self._layout_of(name))
                else:
                    self.captured[name] = yield from self._databases.call(name, "snapshot")
            except Exception as error:  # noqa: BLE001 - the capture of the other managers reports it
                self.captured[name] = error
                return

    def on_saved(self, log_bytes: int) -> None:
        """Record that the captured dumps are on disk, in a snapshot of a log of ``log_bytes``."""
        self._saved_changes |= self._captured_changes
        self._saved_layouts |= {name: getattr(each, "layout", "") for name, each in self.captured.items()}
        self._due_bytes |= {name: log_bytes + each.size for name, each in self._streams.items()}
        self.discard()

    def discard(self) -> None:
        """Forget the captured dumps, and close their views."""
        streams, self.captured, self._captured_changes = self._streams, {}, {}
        for stream in streams.values():
            stream.view.close()

    @property
    def _streams(self) -> Mapping[str, DumpStream]:
        return {name: each for name, each in self.captured.items() if isinstance(each, DumpStream)}

    def restore(self, name: str, loaded: Loaded, open_dump: OpenDump | None) -> Steps[None]:
        """Restore a database from a snapshot, if that has a dump of it."""
        seq = loaded.prefix.seq
        if name not in self.streaming:
            if rows := loaded.parts.get(name):
                yield from self._databases.call_when_settled(name, "restore", joined(rows), seq)
        elif _has_dump(loaded, name):
            assert open_dump is not None
            yield from self._databases.call_when_settled(name, "restore_stream", open_dump(loaded, name), seq)


def _has_dump(loaded: Loaded, name: str) -> bool:
    return any(name in delta.header.whole for delta in loaded.deltas)

"""Capture and restore the dumps of databases. :mod:`txvbcast.node.databases.dump_rules` decides when."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from reprlib import repr as shortened
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from txvbcast.errors import reason_of
from txvbcast.interfaces import NO_ROWS, ISnapshotReader
from txvbcast.node.databases.database_views import DatabaseView, ViewFailed
from txvbcast.node.databases.databases import Databases
from txvbcast.node.formats.snapshot_format import FRAME_BYTES, Loaded, Rows, joined, pack_rows
from txvbcast.runtime.steps import Steps

log = Logger("txvbcast.node.database_dumps")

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
    :ivar blocking: the names of the other managers, whose dumps stop the node.
    :ivar kept: those of them that have kept their rows at the start, so that the snapshot's dump may be outdated.
    :ivar awaited: those that were dumped in advance, until a snapshot with them has been saved or has failed.
    :ivar failures: why the latest dump of such a manager has failed, by name.
    :ivar unsupported: those of them whose latest dump has shown that they provide no snapshots.
    :ivar is_blocking: whether the dump of such a manager is in progress.
    :ivar kept_states: the managers without a database that have kept their state at the start, until a snapshot has it.
    :ivar outdated_states: those of them whose state may differ from the one in the snapshot.
    :ivar captured: for the snapshot in progress, each database's result of ``snapshot()``, its stream, or its error.
    """

    def __init__(self, databases: Databases) -> None:
        self._databases = databases
        self._calls = databases.calls
        self.streaming = {name for name, each in self._calls.items() if each.manager.has_streams}
        self.blocking = [name for name in self._calls if name not in self.streaming]
        self.kept: set[str] = set()
        self.kept_states: set[str] = set()
        self.outdated_states: set[str] = set()
        self.awaited: set[str] = set()
        self.failures: dict[str, str] = {}
        self.unsupported: set[str] = set()
        self.is_blocking = False
        self._in_advance: dict[str, tuple[int, object]] = {}  # each dump, after the number of changes that it reflects
        self._streamed_bytes = 0  # of the latest capture that has ended
        self.captured: dict[str, object] = {}
        self._captured_changes: dict[str, int] = {}
        self._saved_changes: dict[str, int] = {}  # as of this process's latest dump that is on disk
        self.due_bytes: dict[str, int] = {}  # the log size from which a streamed dump may be repeated
        self.are_spaced = True  # whether regular snapshots wait for those sizes
        self._saved_layouts: dict[str, str] = {}  # of each dump in the latest snapshot

    def on_adopted(self, loaded: Loaded) -> None:
        """Record that a loaded or received snapshot has replaced the one with this process's dumps."""
        self._saved_changes, self.due_bytes = {}, {}
        self._saved_layouts = {
            name: loaded.parts.get(name + LAYOUT_SUFFIX, {}).get("", ("",))[0]
            for name in self._calls
            if has_dump(loaded, name) and name not in self.kept
        }
        self._forget_attempts(self._saved_layouts)

    def _forget_attempts(self, saved: Iterable[str]) -> None:
        for name in saved:
            self.kept.discard(name)
            self.awaited.discard(name)
            self.failures.pop(name, None)
            self._in_advance.pop(name, None)

    def has(self, name: str) -> bool:
        """Return whether the latest snapshot has a dump of a database, with any tables and columns."""
        return name in self._saved_layouts

    @property
    def has_any(self) -> bool:
        """Whether the latest snapshot has a dump to send to a new member."""
        return bool(self._saved_layouts)

    @property
    def lacks_stream(self) -> bool:
        """Whether a streaming manager is among :attr:`unsaved`."""
        return not self.streaming.isdisjoint(self.unsaved)

    def began_empty(self, name: str) -> bool:
        """Return whether a database is known to have begun without rows."""
        return name in self.streaming and self._calls[name].manager.initial_rows == NO_ROWS

    @property
    def needed(self) -> list[str]:
        """Those of :attr:`unsaved` that a copy needs. The log has all rows of one that began empty and has no dump."""
        return [name for name in self.unsaved if self.has(name) or not self.began_empty(name)]

    @property
    def in_advance(self) -> list[str]:
        """The names of the databases whose dump from :meth:`capture_in_advance` is unsaved and still current."""
        return [name for name, (changes, _) in self._in_advance.items() if changes == self._calls[name].changes]

    @property
    def streamed_bytes(self) -> int:
        """The number of bytes that the streams of the latest capture have read."""
        return sum(each.size for each in self._streams.values()) if self._streams else self._streamed_bytes

    @property
    def unsaved(self) -> list[str]:
        """The names of the databases that the latest snapshot lacks, or has only with other tables or columns."""
        return [name for name in self._calls if not self._is_saved(name)]

    def _is_saved(self, name: str) -> bool:
        return name in self._saved_layouts and self._layout_of(name) in ("", self._saved_layouts[name])

    def _layout_of(self, name: str) -> str:
        return str(self._calls[name].manager.dump_layout) if name in self.streaming else ""

    @property
    def changed(self) -> list[str]:
        """The names of the databases of which this process has saved no current dump."""
        unsaved, saved = self.unsaved, self._saved_changes
        return [name for name, each in self._calls.items() if name in unsaved or each.changes != saved.get(name)]

    def capture_in_advance(self, names: Iterable[str]) -> Steps[None]:
        """Dump databases that do not stream. :meth:`capture` uses such a dump while it is current."""
        for name in names:
            dump = yield from self._dump(name)
            if problem := problem_of(dump):
                log.warn(
                    "cannot take a snapshot of resource manager {rm}, so backups and new members may lack its initial "
                    "rows until a regular snapshot or a restart: {reason}",
                    rm=name, reason=problem,
                )  # fmt: skip
            else:
                self._in_advance[name] = self._calls[name].changes, dump
                self.awaited.add(name)

    def free_outdated(self) -> None:
        """Free the dumps from :meth:`capture_in_advance` that are no longer current."""
        self._in_advance = {name: self._in_advance[name] for name in self.in_advance}

    def capture(self, names: Iterable[str]) -> Steps[str]:
        """Fill :attr:`captured`, and return why that has failed or an empty string. Apply nothing meanwhile."""
        for name in names:
            self._captured_changes[name] = self._calls[name].changes
            dump = self._in_advance[name][1] if name in self.in_advance else (yield from self._dump(name))
            self.captured[name] = dump
            if problem := problem_of(dump):
                return problem
        return ""

    def _dump(self, name: str) -> Steps[object]:
        self.is_blocking = name in self.blocking
        try:
            if name in self.streaming:
                return DumpStream((yield from self._databases.call(name, "open_snapshot")), self._layout_of(name))
            dump: object = yield from self._databases.call(name, "snapshot")
        except Exception as error:  # noqa: BLE001 - the caller reports it
            dump = error
        self.is_blocking = False
        self.unsupported.discard(name)
        if name in self.blocking and (problem := problem_of(dump)):
            self.failures[name] = f"cannot take a snapshot of resource manager {name}: {problem}"
            if is_unsupported(dump):
                self.unsupported.add(name)
        return dump

    def on_saved(self, log_bytes: int, was_requested: bool) -> None:
        """Record that the captured dumps are on disk, in a snapshot of a log of ``log_bytes``.

        :param was_requested: keeps the spacing, so that all nodes still take their regular snapshots at the same seqs.
        """
        self._forget_attempts(self.captured)
        self._saved_changes |= self._captured_changes
        self._saved_layouts |= {name: getattr(each, "layout", "") for name, each in self.captured.items()}
        if not was_requested:
            self.due_bytes |= {name: log_bytes + each.size for name, each in self._streams.items()}
        self.discard()

    def discard(self) -> None:
        """Forget the captured dumps, and close their views."""
        self._streamed_bytes = self.streamed_bytes
        streams, self.captured, self._captured_changes = self._streams, {}, {}
        for stream in streams.values():
            stream.view.close()

    @property
    def _streams(self) -> Mapping[str, DumpStream]:
        return {name: each for name, each in self.captured.items() if isinstance(each, DumpStream)}

    def restore(self, name: str, loaded: Loaded, open_dump: OpenDump | None) -> Steps[None]:
        """Restore a database from its dump in a snapshot."""
        seq = loaded.prefix.seq
        if name not in self.streaming:
            yield from self._databases.call_when_settled(name, "restore", joined(loaded.parts[name]), seq)
        else:
            assert open_dump is not None
            yield from self._databases.call_when_settled(name, "restore_stream", open_dump(loaded, name), seq)


def problem_of(dump: object) -> str:
    """Return why a stream, an error or a result of ``snapshot()`` cannot be saved, or an empty string."""
    if isinstance(dump, Exception):
        return reason_of(dump) or type(dump).__name__
    is_valid = isinstance(dump, (DumpStream, bytes, bytearray)) and dump
    return "" if is_valid else f"snapshot() returned {shortened(dump)}"


def is_unsupported(dump: object) -> bool:
    """Return whether an error or a result of ``snapshot()`` says that the manager provides no snapshots."""
    return dump is None or isinstance(dump, NotImplementedError) or (isinstance(dump, (bytes, bytearray)) and not dump)


def has_dump(loaded: Loaded, name: str) -> bool:
    """Return whether a snapshot has a dump of the database of resource manager ``name``."""
    return any(name in delta.header.whole for delta in loaded.deltas)

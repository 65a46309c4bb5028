"""Changes what a data directory holds, in steps of which a crash leaves all or nothing.

Entries that only follow the others are added to the open segment.  Every other step is a transaction of the database:
its entries go to a new segment first, which that transaction names.  As long as a program that knows no segments may be
put back, they are rows of the database instead.

From format 8 on, a transaction that a promise or an entry depends on is also recorded in the progress file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Final

import apsw
import attrs
import msgspec

from txvbcast.core.effects import Persist
from txvbcast.core.inputs import PastAbsence
from txvbcast.store import absence_history, database, segments
from txvbcast.store.base import KEPT
from txvbcast.store.deleter import others
from txvbcast.store.progress import Progress, ProgressFile
from txvbcast.store.segments import OpenSegment, Segment
from txvbcast.wire.messages import Entry

#: So many files of segments that count no longer are kept for the next ones: to write over a file takes less than to
#: make one, and to delete one may hold up the disk.
SPARES_MAX: Final = 10
#: With each transaction so many rows are deleted that are kept no longer, and so many more for each that it adds.
DROPPED_MIN: Final = 8
DROPPED_FOR_EACH: Final = 4
#: What a transaction takes besides the bodies of its entries: the pages of the tables that it touches.
_TRANSACTION_PAGES: Final = 3
#: The same of the table of records; about ten records fill a page.
_RECORDS_PAGES: Final = 3

#: Somebody rests on these.  If ``committed`` comes back lower after a crash, that costs a question to the master.
_BINDING: Final = tuple(name for name in KEPT if name != "committed")
_binding = attrgetter(*_BINDING)
_NONE_BINDING: Final = _binding(Persist(0))


class WriteBatch(msgspec.Struct):
    """What is written together.

    :ivar truncate_from: entries on disk from this one on go, before ``entries`` are added.
    :ivar values: of the table ``meta``, those that change.
    """

    truncate_from: int | None = None
    entries: list[Entry] = []
    values: dict[str, int | str] = {}
    absences: list[PastAbsence] = []


class StoreMutator:
    """The one that writes to a data directory, from one thread.  After an error it must only be closed.

    :param connection: to the database at ``path``, which names no open segment.
    :param delete: is given each file that is needed no longer.
    :param forget: told why records of absences cannot be kept.
    :ivar lent: entries behind these are read by somebody, and not deleted.
    :ivar open: the segment that is added to.
    :ivar progress_file: None before format 8.
    """

    def __init__(
        self,
        connection: apsw.Connection,
        path: Path,
        delete: Callable[[Path], object] = Path.unlink,
        forget: Callable[[str], object] = lambda problem: None,
    ) -> None:
        self._spares: list[Path] = []
        self.lent: list[int] = []
        self.open: OpenSegment | None = None
        self.progress_file: ProgressFile | None = None
        self._connection = connection
        self._path = path
        self._delete = delete
        self._forget = forget
        self._meta = database.read_meta(connection, path)
        self._committed = self._meta.committed
        self._closed = list(segments.named(self._meta.segments))
        self._log_end = database.last_seq(connection, self._meta)
        self._durable = Progress(0, 0)  # replaced as a whole, because another thread reads it

    def tidy(self) -> None:
        """Before the first step, give up the files of segments that the database does not name."""
        for path in others(self._path.with_name(segments.DIRECTORY_NAME), [segment.name for segment in self._closed]):
            self._give_up(path)
        self._open_progress_file()

    def _open_progress_file(self) -> None:
        if self.progress_file is None and self._meta.format >= database.FORMAT_WITH_INTEGRITY_CHECKS:
            self.progress_file = ProgressFile(self._path.parent)

    def record_progress(self) -> None:
        """Record the durable end of the log in the progress file.  Any thread may call this."""
        if self.progress_file is not None:
            self.progress_file.record(self._durable)

    def add(self, step: WriteBatch, write: Persist) -> None:
        """Let the next step do what ``write`` says, too."""
        if write.truncate_from is not None:
            step.entries = [entry for entry in step.entries if entry.seq < write.truncate_from]
            step.truncate_from = min(write.truncate_from, step.truncate_from or write.truncate_from)
        if write.begin is not None and step.entries and step.entries[-1].seq < write.begin:
            step.entries = []  # a state stands for them, and for the gap behind them
        step.entries += write.entries
        self._committed = write.committed or self._committed
        if (values := _binding(write)) != _NONE_BINDING:
            self._note(step, zip(_BINDING, values, strict=True))
        if self._meta.format < database.FORMAT:
            self._note(step, [("format", max(self._meta.format, database.needed_format(write)))])

    def _note(self, step: WriteBatch, values: Iterable[tuple[str, int | str | None]]) -> None:
        for name, value in values:
            if value is not None and value != getattr(self._meta, name):
                step.values[name] = value
                setattr(self._meta, name, value)

    def take(self, step: WriteBatch) -> int:
        """Make a step durable; returns about how many pages of the database that has written.

        :raises apsw.Error, OSError: the disk has failed.
        :raises LocalProtocolError: an entry cannot be encoded.
        """
        self._open_progress_file()
        if step.truncate_from is not None:
            self._log_end = min(self._log_end, step.truncate_from - 1)
        self._log_end = step.entries[-1].seq if step.entries else max(self._log_end, self._meta.begin)
        only_adds = step.entries and step.truncate_from is None and not step.values
        if only_adds and self.open is not None and self.open.takes(step.entries[0].seq):
            self.open.append(step.entries, self._committed)
            self._durable = Progress(self._durable.transaction, self._log_end)
            return self._transact(step) if step.absences else 0
        if self._meta.format < database.FORMAT_WITH_SEGMENTS:
            return self._transact(step, rows=step.entries)
        if step.entries or step.truncate_from is not None or "format" in step.values:
            self._close_segment()
        if step.entries:
            spare = self._spares.pop() if self._spares else None
            self.open = OpenSegment(self._path.parent, step.entries[0].seq, spare)
            self.open.append(step.entries, self._committed)
            if self.progress_file is not None:
                self._note(step, [("segment_bytes", self.open.extend())])
            self.open.sync_name()
        return self._name_segments(step)

    def _name_segments(self, step: WriteBatch) -> int:
        before = {segment.name for segment in self._closed}
        self._closed = list(_between(self._closed, self._unneeded, step.truncate_from))
        named = self._closed if self.open is None else [*self._closed, self.open.segment]
        text = segments.text_of(named)
        self._note(step, [("segments", text)])
        pages = self._transact(step) + len(text) // database.PAGE_BYTES
        for name in before.difference(segment.name for segment in named):
            self._give_up(self._path.parent / segments.DIRECTORY_NAME / name)
        return pages

    def _give_up(self, path: Path) -> None:
        if len(self._spares) < SPARES_MAX and path.exists() and path.stat().st_nlink == 1:  # no copy shares it
            self._spares.append(path)
        else:
            self._delete(path)

    @property
    def _unneeded(self) -> int:
        """Nobody reads the entries up to this one any more."""
        return min([self._meta.begin, *self.lent])

    def _transact(self, step: WriteBatch, rows: Sequence[Entry] = ()) -> int:
        connection = self._connection
        connection.execute("BEGIN IMMEDIATE")
        size = database.write_log(connection, Persist(0, step.truncate_from, tuple(rows)))
        if rows and self._meta.begin:  # a few at a time: their space is used again, and no transaction takes long
            database.drop_some(connection, self._unneeded, DROPPED_MIN + DROPPED_FOR_EACH * len(rows))
        if step.absences and (problem := absence_history.keep(connection, step.absences)):
            self._forget(f"{self._path}: {problem}")
        is_binding = step.values or step.truncate_from is not None
        progress_file = self.progress_file if is_binding else None
        database.commit(connection, {**step.values, "committed": self._committed}, progress_file, self._log_end)
        if progress_file is not None:
            self._durable = progress_file.recorded
        return _TRANSACTION_PAGES + size // database.PAGE_BYTES + (_RECORDS_PAGES if step.absences else 0)

    def finish(self) -> None:
        """Have the database say where the log ends, so that no damage there is taken for the traces of a crash.

        :raises apsw.Error: the disk has failed.
        """
        if self.open is not None:
            self._close_segment()
            self._name_segments(WriteBatch())

    def close(self) -> None:
        """Close the files without writing anything."""
        self._close_segment()
        if self.progress_file is not None:
            self.progress_file.close()

    def _close_segment(self) -> None:
        was_open, self.open = self.open, None
        if was_open is not None:
            self._closed.append(attrs.evolve(was_open.segment, last=was_open.last))
            was_open.close()


def _between(closed: Iterable[Segment], after: int, before: int | None) -> Iterable[Segment]:
    """Those that have entries between the two, without what comes from ``before`` on."""
    for segment in closed:
        assert segment.last is not None
        last = segment.last if before is None else min(segment.last, before - 1)
        if last > after and last >= segment.first:
            yield Segment(segment.first, segment.mark, last)

"""Checksum the rows of resource managers as of one log entry, in short steps.

A table's checksum is the sum of its rows' checksums, so it does not depend on their order.
"""

from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from hashlib import sha256
from itertools import repeat
from operator import methodcaller
from typing import Any, Final

import attrs
import msgspec
from zlib_ng.zlib_ng import crc32

from txvbcast.interfaces import Row
from txvbcast.node.manager_kinds import is_scannable, reports_all_rows
from txvbcast.wire.messages import SnapshotChecksum

#: One step hashes about this many bytes. Each row counts ``ROW_BYTES`` in addition to its size.
STEP_BYTES: Final = 128 << 10
ROW_BYTES: Final = 400
#: A :class:`TrackedTable` queues at most this many batches of changed rows that are not hashed yet.
BATCHES_MAX: Final = 8

#: A key and its row, or None to tell the consumer to yield to the reactor before it continues.
Item = tuple[str, Row | None] | None
#: Work that yields between steps and returns a table's checksum.
_Steps = Generator[None, None, int]

_encode = msgspec.msgpack.Encoder().encode
_encode_sorted = msgspec.msgpack.Encoder(order="deterministic").encode


def drained(rows: dict[str, Row | None] | Iterator[Item]) -> Iterator[Item]:
    """Return an iterator over ``rows``. If ``rows`` is a dictionary, each item is removed as it is read.

    Freeing a large dictionary all at once would block the reactor.
    """
    if not isinstance(rows, dict):
        return rows
    return map(methodcaller("popitem"), repeat(rows, len(rows)))


def row_fields(table: Any) -> str:
    """Describe the row type of a table. Nodes compare only rows with the same description.

    A row type whose fields were renamed keeps the names that earlier versions use in ``__checksum_fields__``.
    """
    fields = getattr(table.row_type, "__struct_fields__", table.row_type)
    return repr(getattr(table.row_type, "__checksum_fields__", fields))


def _normalized(data: bytes, decode: Callable[[bytes], object]) -> bytes:
    """Encode a row as it would be read back from a snapshot.

    Otherwise a node that holds 1 in a float field would differ from a restarted one that holds 1.0.
    """
    try:
        return _encode_sorted(decode(data))
    except msgspec.MsgspecError, TypeError:  # the row does not match its declared type, or cannot be sorted
        return data


def _hashed(row_type: Any, items: Iterable[Item]) -> Iterator[tuple[str, Row | None, int] | None]:
    """Yield a ``(key, row, checksum)`` tuple for each row. A deleted row has the checksum 0.

    None is yielded periodically, so that the caller can return control to the reactor.
    """
    decode, size_bytes = msgspec.msgpack.Decoder(tuple[str, row_type]).decode, 0
    for item in items:
        if item is not None:
            data = b"" if item[1] is None else _normalized(_encode(item), decode)
            yield item[0], item[1], crc32(data)
            size_bytes += len(data) + ROW_BYTES
        if item is None or size_bytes >= STEP_BYTES:
            size_bytes = 0
            yield None


def _summed(row_type: Any, items: Iterable[Item]) -> _Steps:
    total = 0
    for hashed in _hashed(row_type, items):
        if hashed is None:
            yield
        else:
            total += hashed[2]
    return total


@attrs.define(eq=False)
class _Batch:
    """The result of one call of ``changed_rows``.

    :ivar whole: whether these rows replace all earlier ones.
    :ivar unsaved: collects the rows for the next snapshot.
    :ivar lazy: the rows that are still to be read from the table's own iterator.
    :ivar total: the table's checksum after this batch; None until it is hashed.
    """

    whole: bool
    unsaved: dict[str, Row | None]
    lazy: Iterator[Item] | None
    buffered: deque[Item] = attrs.field(factory=deque)
    total: int | None = None

    def items(self) -> Iterator[Item]:
        """Yield the batch's changed rows. The iteration stays valid if :meth:`detach` is called during it."""
        for item in self.lazy or ():  # noqa: UP028 - yield from would close the table's iterator
            yield item
        while self.buffered:
            yield self.buffered.popleft()

    def detach(self) -> None:
        """Buffer all remaining rows of the table's iterator, so that ``changed_rows`` can safely be called again."""
        self.buffered.extend(self.lazy or ())


class TrackedTable:
    """A wrapper that computes the checksum of a resource manager or table from its changed rows.

    It is used for those that cannot list all their rows.

    Snapshots and corruption checks both consume ``changed_rows``, so rows taken for a check are kept for the next
    snapshot.
    """

    def __init__(self, table: Any) -> None:
        self.row_type = table.row_type
        self._table = table
        self._reset({})

    def _reset(self, checksums: dict[str, int]) -> None:
        self._checksums, self._total = checksums, sum(checksums.values())
        self._unsaved: dict[str, Row | None] = {}
        self._unsaved_is_whole = False
        self._batches: deque[tuple[_Batch, Iterator[None]]] = deque()
        self._lazy: _Batch | None = None

    @property
    def all_rows_changed(self) -> bool:
        """Whether :meth:`changed_rows` would return every row."""
        return self._unsaved_is_whole or reports_all_rows(self._table)

    def changed_rows(self) -> Iterator[Item]:
        """Return the rows that changed since the last snapshot."""
        batch = self._take()
        self._unsaved, self._unsaved_is_whole = {}, False
        return self._saved(batch)

    def restore_rows(self, rows: dict[str, Row], seq: int) -> None:
        """Replace the table's rows."""
        self._reset({hashed[0]: hashed[2] for hashed in _hashed(self.row_type, rows.items()) if hashed})
        self._table.restore_rows(rows, seq)

    def checksum(self) -> _Steps:
        """Return a generator that computes, in short steps, the table's checksum as of this call."""
        return self._finish(self._take())

    def _take(self) -> _Batch:
        if self._lazy is not None:
            self._lazy.detach()  # a table may assume that its last iterator is exhausted before the next call
        while len(self._batches) >= BATCHES_MAX:
            deque(self._finish(self._batches[0][0]), maxlen=0)
        whole = reports_all_rows(self._table)
        rows = self._table.changed_rows()
        batch = _Batch(whole, self._unsaved, iter(drained(rows)))
        self._lazy = None if isinstance(rows, dict) else batch
        self._unsaved_is_whole |= whole
        self._batches.append((batch, self._hash(batch)))
        return batch

    def _hash(self, batch: _Batch) -> Iterator[None]:
        if batch.whole:
            batch.unsaved.clear()
            self._checksums, self._total = {}, 0
        for hashed in _hashed(self.row_type, batch.items()):
            if hashed is None:
                yield
                continue
            key, row, checksum = hashed
            batch.unsaved[key] = row
            self._total += checksum - self._checksums.pop(key, 0)
            if row is not None:
                self._checksums[key] = checksum
        batch.total = self._total
        self._batches.popleft()

    def _finish(self, batch: _Batch) -> _Steps:
        """Hash the queued batches up to ``batch``, and return the table's checksum after it.

        A snapshot and a corruption check may run this concurrently.
        """
        while batch.total is None:
            next(self._batches[0][1], None)
            yield
        return batch.total

    def _saved(self, batch: _Batch) -> Iterator[Item]:
        yield from self._finish(batch)
        yield from drained(batch.unsaved)


def with_checksum(table: Any) -> Any:
    """Wrap a resource manager or table in :class:`TrackedTable` if it cannot list its rows for a checksum."""
    return table if is_scannable(table) else TrackedTable(table)


def checksum_steps(
    tables: Mapping[str, Any], seq: int, unenforced: Collection[str] = ()
) -> Iterator[SnapshotChecksum | None]:
    """Start computing a checksum of the resource managers' rows as they are now, after log entry ``seq``.

    :param unenforced: the names of the tables whose difference must not stop a node.
    :return: an iterator that does one short step per item. Its last item is the checksum; all others are None.
    """
    layout = "; ".join(f"{name}: {row_fields(table)}" for name, table in sorted(tables.items()))
    captured = {
        name: table.checksum() if isinstance(table, TrackedTable) else _summed(table.row_type, table.all_rows())
        for name, table in sorted(tables.items())
    }
    return _combined(seq, crc32(layout.encode()), captured, unenforced)


def _combined(
    seq: int, layout: int, captured: Mapping[str, _Steps], unenforced: Collection[str]
) -> Iterator[SnapshotChecksum | None]:
    totals = {}
    for name, steps in captured.items():
        totals[name] = yield from steps
    complete = layout, _digest(totals.values())
    if not unenforced:
        yield SnapshotChecksum(0, seq, *complete)
        return
    # With another layout, no node compares this checksum with one that covers more tables or fewer.
    layout = crc32("; ".join(sorted(unenforced)).encode(), layout)
    yield SnapshotChecksum(0, seq, layout, _digest(totals[name] for name in totals if name not in unenforced), complete)


def with_databases(checksum: SnapshotChecksum, databases: Mapping[str, tuple[str, int]]) -> SnapshotChecksum:
    """Add the columns and checksums of databases to the part of ``checksum`` whose difference stops no node."""
    if not databases:
        return checksum
    names, complete = sorted(databases), checksum.complete
    layout = crc32(_encode([(name, databases[name][0]) for name in names]), complete.rows)
    total = _digest([complete.checksum, *(databases[name][1] for name in names)])
    return msgspec.structs.replace(checksum, all=(layout, total))


def _digest(totals: Iterable[int]) -> int:
    digest = sha256(b"".join(b"%d " % total for total in totals))
    return int.from_bytes(digest.digest()[:6], "big")  # exact as a JSON number

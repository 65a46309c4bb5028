"""Reads the log of a node that runs or not: the rows of its database, and the segments behind them.

Every function takes a connection to the database at ``path``, and may raise :class:`apsw.Error` and :class:`OSError`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator
from pathlib import Path

import apsw

from txvbcast.errors import CorruptStore
from txvbcast.store import database, segments
from txvbcast.store.directory import START_ANEW
from txvbcast.wire.codec import CorruptEntry, decode_entry
from txvbcast.wire.messages import U64_MAX, Entry

#: Seq, epoch (which only rows have beside the entry), and the entry as it is on disk.
_Found = tuple[int, int | None, bytes]


def read_log(connection: apsw.Connection, path: Path, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
    """Entries from ``first`` on, up to ``last`` and ``bytes_max`` encoded bytes, but at least one if there is one.

    None if ``first`` is kept no longer.

    :raises StoreError: an entry was damaged or is missing in the middle; the text names its seq.
    """

    def look(meta: database.Meta) -> tuple[Entry, ...]:
        if first <= meta.begin:
            return ()
        with contextlib.closing(_from(connection, path, meta, first)) as found:
            return tuple(_decode(path, *each) for each in _some(path, found, first, last, bytes_max))

    return database.at_one_moment(connection, path, look)


def read_lent(connection: apsw.Connection, path: Path, first: int, last: int, bytes_max: int) -> tuple[bytes, ...]:
    """The same as they are on disk, even if the node keeps them no longer."""

    def look(meta: database.Meta) -> tuple[bytes, ...]:
        with contextlib.closing(_from(connection, path, meta, first)) as found:
            return tuple(body for _, _, body in _some(path, found, first, last, bytes_max))

    return database.at_one_moment(connection, path, look)


def read_log_in_pieces(
    connection: apsw.Connection, path: Path, bytes_max: int, after: int = 0
) -> Iterator[tuple[Entry, ...]]:
    """The log, or what follows ``after``, each piece read on its own, so that a slow reader holds nothing up.

    :raises StoreError: as :func:`read_log`, and in place of the other errors.
    """
    with database.refusals(path):
        first = max(after, database.read_meta(connection, path).begin) + 1
    while True:
        with database.refusals(path):
            piece = read_log(connection, path, first, U64_MAX, bytes_max)
        if not piece:
            return
        yield piece
        first = piece[-1].seq + 1


def _from(connection: apsw.Connection, path: Path, meta: database.Meta, first: int) -> Generator[_Found, None, None]:
    query = "SELECT seq, epoch, body FROM log WHERE seq >= ? ORDER BY seq"
    # A cursor left open would keep the database from reusing the space of its write-ahead log.
    with contextlib.closing(connection.execute(query, (first,))) as rows:
        yield from rows
    for segment in segments.named(meta.segments):
        if segment.last is None or first <= segment.last:
            with contextlib.closing(segments.read(path.parent, segment, first)) as records:
                yield from ((head.seq, None, body) for head, body in records)


def _some(path: Path, found: Iterator[_Found], first: int, last: int, bytes_max: int) -> Iterator[_Found]:
    bytes_read = 0
    for expected, (seq, epoch, body) in zip(range(first, last + 1), found, strict=False):
        if seq != expected:
            raise CorruptStore(f"{path}: entry {expected} of the log is missing; {START_ANEW}")
        if not isinstance(body, bytes):
            raise CorruptStore(f"{path}: entry {seq} of the log was damaged: it holds no bytes; {START_ANEW}")
        bytes_read += len(body)
        if bytes_read <= bytes_max or seq == first:
            yield seq, epoch, body
        if bytes_read >= bytes_max:
            return


def _decode(path: Path, seq: int, epoch: int | None, body: bytes) -> Entry:
    try:
        entry = decode_entry(body)
    except CorruptEntry as error:
        raise CorruptStore(f"{path}: entry {seq} of the log: {error}; {START_ANEW}") from error
    if epoch is not None and (entry.seq, entry.epoch) != (seq, epoch):
        raise CorruptStore(
            f"{path}: entry {seq} of the log was damaged: in place of epoch {epoch} "
            f"it holds entry {entry.seq} of epoch {entry.epoch}; {START_ANEW}"
        )
    return entry

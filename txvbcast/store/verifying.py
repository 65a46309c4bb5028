"""Reads every byte of a data directory that counts, whether its node runs or not."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

import apsw
import attrs

from txvbcast.errors import CorruptStore, StoreError
from txvbcast.node.state_format import FRAMES, Head, Unpacker, check_order
from txvbcast.store import database, records
from txvbcast.store.database import Meta
from txvbcast.store.entries import read_log
from txvbcast.store.state_files import DIRECTORY_NAME, read_all
from txvbcast.store.wal import check_wal
from txvbcast.wire.messages import U64_MAX

_PIECE_BYTES: Final = 1 << 20


@attrs.frozen
class Verified:
    """What is in a data directory.

    :ivar state_seq: what its state stands for, 0 without one; seq: the last entry of its log.
    """

    cluster_id: str
    node_id: int
    state_seq: int
    seq: int


def verify(data_dir: Path) -> Verified:
    """Read all of it.

    :raises StoreError: something was damaged or is missing; the text says what, and where.
    """
    with database.refusals(data_dir):
        check_wal(data_dir / database.DATABASE_NAME)  # first: without it a young database may look empty
    connection, path = database.open_for_reading(data_dir)
    with contextlib.closing(connection), database.refusals(path):
        try:
            _check_database(connection, path)
            meta, state_seq = _check_state(connection, path)
            if meta.begin > state_seq:
                raise CorruptStore(
                    f"{path}: the log begins behind entry {meta.begin}, and the state stands for {state_seq}"
                )
            seq = _check_log(connection, path, meta.begin)
            database.facts(data_dir)  # the end of the log, as a start would look for it
            if seq < state_seq:
                raise CorruptStore(f"{path}: the log ends with entry {seq}, and the state stands for {state_seq}")
        except UnicodeDecodeError as error:
            raise CorruptStore(f"{path}: a text in it was damaged: {error}") from error
    return Verified(meta.cluster_id, meta.node_id, state_seq, seq)


def _check_database(connection: apsw.Connection, path: Path) -> None:
    found = connection.execute("PRAGMA integrity_check(1)").get
    if found != "ok":
        raise CorruptStore(f"{path}: {found}")
    if connection.execute("SELECT count(*) FROM sqlite_master WHERE name = 'absences'").get:
        _, problem = records.read(connection)
        if problem:
            raise CorruptStore(f"{path}: the record of a past absence was damaged: {problem}")


def _check_state(connection: apsw.Connection, path: Path) -> tuple[Meta, int]:
    """Read its files; a node at work may replace them meanwhile."""
    while True:
        meta = database.read_meta(connection, path)
        try:
            return meta, _read_state(path.parent / DIRECTORY_NAME, meta.state.split())
        except StoreError:
            if database.read_meta(connection, path).state == meta.state:
                raise


def _read_state(directory: Path, names: list[str]) -> int:
    """The seq that the state stands for; 0 if there is none."""
    seq = 0
    for name, pieces in read_all(directory, names):
        unpacker = Unpacker(FRAMES)
        try:
            for piece in pieces:
                for frame in unpacker.feed(piece):
                    if isinstance(frame, Head):
                        check_order(frame, seq)
                        seq = frame.prefix.seq
            unpacker.finish()
        except StoreError as error:
            named = str(error).startswith(str(directory))
            raise error if named else type(error)(f"{directory / name}: {error}") from error
    return seq


def _check_log(connection: apsw.Connection, path: Path, begin: int) -> int:
    """Read every entry behind ``begin``; the last one's seq.  A node at work may drop the first ones meanwhile."""
    seq = begin
    while True:
        entries = read_log(connection, path, seq + 1, U64_MAX, _PIECE_BYTES)
        if entries:
            seq = entries[-1].seq
            continue
        begin = database.read_meta(connection, path).begin
        if begin <= seq:
            return seq
        seq = begin

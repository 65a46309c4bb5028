"""Makes the data directory of a new cluster's node of a backup.

Everything is written beside its place.  The database comes there last, and without it the rest counts for nothing.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import apsw
import msgspec

from txvbcast.config import Config
from txvbcast.core.effects import Persist
from txvbcast.core.journal import payload_bytes
from txvbcast.errors import StoreError
from txvbcast.node.backup_format import BackupHeader, Complete, Content, unpack
from txvbcast.node.restored_log import RestoredLog
from txvbcast.node.snapshot_format import DeltaHeader, End, Frame, Packer
from txvbcast.store import database, database_open
from txvbcast.store.database import DATABASE_NAME, UNFINISHED_NAME
from txvbcast.store.directory import LOCK_NAME, DirectoryLock, make_directory, sync_directory, sync_file
from txvbcast.store.private_files import open_private
from txvbcast.store.snapshot_files import DIRECTORY_NAME
from txvbcast.wire.messages import Entry

#: Entries are written in transactions of so many.
BATCH_ENTRIES: Final = 1000
BATCH_BYTES: Final = 4 << 20


def refuse_used(config: Config) -> None:
    """Refuse a data directory in which there is something, but for what an interrupted :func:`restore` has left.

    :raises StoreError: there is.
    """
    data_dir = config.data_dir
    with database.refusals(data_dir):
        found = set(os.listdir(data_dir)) if data_dir.exists() else set()
    if UNFINISHED_NAME in found and DATABASE_NAME not in found:
        return
    if any(data_dir / name != config.bootstrap_permit for name in found - {LOCK_NAME}):
        raise StoreError(
            f"{data_dir} is not empty: its node has run, or was restored; "
            "make a new cluster with 'vbcast init' in another directory, and restore to that"
        )


def restore(pieces: Iterable[bytes], config: Config) -> BackupHeader:
    """Write what a backup holds into the data directory of the node that ``config`` describes.

    :param pieces: the backup.
    :returns: what it is.
    :raises StoreError: it was damaged, or the directory is in use or cannot be written; no data are there then.
    """
    data_dir = config.data_dir
    make_directory(data_dir)
    with contextlib.ExitStack() as at_end, database.refusals(data_dir):
        at_end.callback(DirectoryLock.take(data_dir).release)
        refuse_used(config)
        _clear(data_dir)
        draft = data_dir / UNFINISHED_NAME
        draft.mkdir(mode=0o700)
        sync_directory(data_dir)
        try:
            title = _write(unpack(pieces), draft, config)
        except BaseException:
            _clear(data_dir)
            raise
        _put_in_place(draft, data_dir)
    return title


def _clear(data_dir: Path) -> None:
    """Take away what is not finished; the sign that it is not goes last."""
    for name in (DIRECTORY_NAME, UNFINISHED_NAME):
        if (data_dir / name).exists():
            shutil.rmtree(data_dir / name)


def _put_in_place(draft: Path, data_dir: Path) -> None:
    for name in (DIRECTORY_NAME, DATABASE_NAME):
        if (draft / name).exists():
            (draft / name).rename(data_dir / name)
            sync_directory(data_dir)
    shutil.rmtree(draft)
    sync_directory(data_dir)


def _write(contents: Iterator[Content], draft: Path, config: Config) -> BackupHeader:
    title = next(contents)
    assert isinstance(title, BackupHeader)
    if title.cluster_id == config.cluster_id:
        raise StoreError(
            f"the backup is of this very cluster, {config.cluster_name}: restore it to a new one, which 'vbcast init' "
            "makes; a single node that has lost its disk needs no backup, start it with an empty data directory"
        )
    connection, _ = database_open.open_for_writing(draft, config.node_id, config.cluster_id, {})
    path = draft / DATABASE_NAME
    with contextlib.closing(connection), database.refusals(path):
        restoring = _Restoring(title, draft, config, connection)
        for content in contents:
            restoring.take(content)
    return title


class _Restoring:
    """One backup on its way into ``draft``."""

    def __init__(self, title: BackupHeader, draft: Path, config: Config, connection: apsw.Connection) -> None:
        self._connection = connection
        self._log = RestoredLog(title, [member.id for member in config.members])
        self._seq = title.seq
        self._states = draft / DIRECTORY_NAME
        self._state = f"0-{title.seq}-{title.made_unix_s:.0f}-restored" if title.state_bytes else ""
        self._begin = 0
        self._packer = Packer()
        self._entries: list[Entry] = []
        self._bytes = 0

    def take(self, content: Content) -> None:
        """The next thing that is in the backup."""
        if isinstance(content, Entry):
            self._add(self._log.follow(content))
        elif isinstance(content, Complete):
            self._finish()
        elif not isinstance(content, BackupHeader):
            self._write_frame(content)

    def _write_frame(self, frame: Frame) -> None:
        if isinstance(frame, DeltaHeader):
            self._packer = Packer()
            frame = msgspec.structs.replace(frame, prefix=self._log.begin_with(frame.prefix))
            self._begin = frame.prefix.seq
        data = self._packer.end() if isinstance(frame, End) else self._packer.pack(frame)
        self._states.mkdir(mode=0o700, exist_ok=True)
        with open(self._states / self._state, "ab", opener=open_private) as file:
            file.write(data)

    def _add(self, entry: Entry) -> None:
        self._entries.append(entry)
        self._bytes += payload_bytes(entry)
        if len(self._entries) == BATCH_ENTRIES or self._bytes >= BATCH_BYTES:
            self._write_entries({})

    def _write_entries(self, values: Mapping[str, int | str]) -> None:
        connection = self._connection
        connection.execute("BEGIN IMMEDIATE")
        database.write_log(connection, Persist(0, entries=tuple(self._entries)))
        database.write_meta(connection, values)
        connection.execute("COMMIT")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        self._entries, self._bytes = [], 0

    def _finish(self) -> None:
        """Everything is there: make it durable, with what the node has to know of it."""
        if self._state:
            sync_file(self._states / self._state)
            sync_directory(self._states)
        last = self._log.end()
        self._entries.append(last)
        values: dict[str, int | str] = {
            "format": database.FORMAT,
            "promised_epoch": last.epoch,
            "log_epoch": last.epoch,
            "committed": self._seq,
            "begin": self._begin,
            "state": self._state,
            "signs": "{}",  # until its first start it may be moved to any machine
        }
        self._write_entries(values)

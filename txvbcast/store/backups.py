"""Backups of a node at work: its state on disk and the log behind that, read while both go on.

A thread of its own reads and packs, one piece whenever one is wanted.  So the reactor only hands the pieces on, and no
more than one is in memory.  What a backup needs stays on disk until it is over.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Final

from twisted.internet.defer import Deferred

from txvbcast.config import Config
from txvbcast.errors import StoreError
from txvbcast.node.backup_format import BackupHeader, pack
from txvbcast.node.driver import Driver
from txvbcast.node.snapshot_storage import StoredSnapshot
from txvbcast.runtime.threads import start_thread
from txvbcast.store import database, database_open
from txvbcast.store.entries import read_lent
from txvbcast.store.snapshot_files import DIRECTORY_NAME, read_verified
from txvbcast.store.sqlite import SqliteStore, StoreReactor

#: So much is read at a time, and so many entries of the log.
CHUNK_BYTES: Final = 128 << 10
PIECE_ENTRIES: Final = 256
#: After each piece the disk and the processors are the node's for so long.
PAUSE_S: Final = 0.001
#: Entries that are performed may still be on their way to the disk; so long they are waited for, looking so often.
WRITTEN_S_MAX: Final = 30.0
POLL_INTERVAL_S: Final = 0.01


class Backup:
    """One that is being read.

    :ivar over: fires when nothing on disk is needed any more.
    """

    def __init__(self, pieces: Generator[bytes, None, None], reactor: StoreReactor) -> None:
        self.over: Deferred[None] = Deferred()
        self._pieces = pieces
        self._reactor = reactor
        self._wanted: queue.SimpleQueue[Deferred[bytes] | None] = queue.SimpleQueue()
        start_thread(threading.Thread(target=self._run, name="txvbcast-backup", daemon=True))

    def read(self) -> Deferred[bytes]:
        """The next piece, which is empty at the end.

        :returns: fails with :class:`~txvbcast.errors.StoreError` if the disk does not give it.
        """
        wanted: Deferred[bytes] = Deferred()
        self._wanted.put(wanted)
        return wanted

    def close(self) -> None:
        """Nobody wants more of it."""
        self._wanted.put(None)

    def _run(self) -> None:
        with contextlib.closing(self._pieces):
            while (wanted := self._wanted.get()) is not None:
                self._answer(wanted)
                time.sleep(PAUSE_S)
        self._reactor.callFromThread(self.over.callback, None)

    def _answer(self, wanted: Deferred[bytes]) -> None:
        try:
            piece = next(self._pieces, b"")
        except Exception as error:  # noqa: BLE001 - nobody above a thread would tell whoever waits
            self._reactor.callFromThread(wanted.errback, error)
        else:
            self._reactor.callFromThread(wanted.callback, piece)


class Backups:
    """Makes those of one node."""

    def __init__(self, config: Config, driver: Driver, store: SqliteStore, reactor: StoreReactor) -> None:
        self._config = config
        self._driver = driver
        self._store = store
        self._reactor = reactor

    def begin(self, without_quorum: bool) -> Backup:
        """Start a backup of everything that this node has applied.  The caller must close it.

        :param without_quorum: record in the backup that no quorum confirmed this node to be up to date.
        """
        config, seq = self._config, self._driver.applied
        state = self._driver.states.lend()
        after = state.prefix.seq if state.runs else 0
        self._store.lend_log(after)
        members = tuple(member.id for member in config.members)
        origin = (config.cluster_name, config.cluster_id, config.node_id, members)
        level = self._driver.replica.journal.table.level
        title = BackupHeader(seq, *origin, time.time(), state.size, without_quorum, level)
        snapshot = read_verified(config.data_dir / DIRECTORY_NAME, state, CHUNK_BYTES)
        parts = pack(title, snapshot, _log(config.data_dir, after, seq))
        backup = Backup(_cut(parts), self._reactor)
        backup.over.addCallback(lambda _: self._give_back(state, after))
        return backup

    def _give_back(self, state: StoredSnapshot, after: int) -> None:
        self._driver.states.take_back(state)
        self._store.take_back_log(after)


def _cut(parts: Iterable[bytes]) -> Generator[bytes, None, None]:
    """The same in pieces that cost nobody more than a moment."""
    return (part[at : at + CHUNK_BYTES] for part in parts for at in range(0, len(part), CHUNK_BYTES))


def _log(data_dir: Path, after: int, upto: int) -> Iterator[tuple[bytes, ...]]:
    """The entries behind ``after`` as they are on disk, even if the node keeps them no longer."""
    if after == upto:
        return
    connection, path = database_open.open_for_reading(data_dir)
    with contextlib.closing(connection), database.refusals(path):
        first, until_s = after + 1, time.monotonic() + WRITTEN_S_MAX
        while first <= upto:
            entries = read_lent(connection, path, first, min(upto, first + PIECE_ENTRIES - 1), CHUNK_BYTES)
            if entries:
                yield entries
                first += len(entries)
            elif time.monotonic() < until_s:
                time.sleep(POLL_INTERVAL_S)
            else:
                raise StoreError(f"{path}: entry {first} of the log is not on disk after {WRITTEN_S_MAX:.0f} s")

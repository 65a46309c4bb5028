"""Resource managers with locks and durable reservations, with and without mistakes. A payload names a row."""

import json
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from zope.interface import implementer

from txvbcast import Refused, Tx
from txvbcast.interfaces import IBatchResourceManager, IDatabaseResourceManager, IDatabaseStatus, Run

ROWS = (b"a", b"b")


def owner(tx: Tx) -> str:
    return f"{tx.flight}/{tx.index}"


class Locks:
    """A correct manager whose ``commit`` and ``restore`` block forever if they meet a lock."""

    name, applied_seq, required_mode = "locks", 0, "2pc"

    def __init__(self) -> None:
        self._count = 0
        self._locks: dict[bytes, str] = {}

    def prepare(self, tx: Tx) -> Any:
        return self._locks.setdefault(tx.payload, owner(tx)) == owner(tx) or Refused("locked")

    def commit(self, tx: Tx) -> bytes:
        if self._locks.pop(tx.payload, owner(tx)) != owner(tx):
            threading.Event().wait()
        self._count += 1
        return b"%d" % self._count

    def abort(self, tx: Tx) -> None:
        del self._locks[tx.payload]

    def snapshot(self) -> bytes:
        return b"%d" % self._count

    def restore(self, state: bytes, seq: int) -> None:
        if self._locks:
            threading.Event().wait()
        self._count = int(state)


class WaitsInPrepare(Locks):
    def prepare(self, tx: Tx) -> Any:
        return super().prepare(tx) is True or Deferred()


class BlocksInPrepare(Locks):
    def prepare(self, tx: Tx) -> Any:
        return super().prepare(tx) is True or threading.Event().wait()


class BlocksInCallback(Locks):
    def prepare(self, tx: Tx) -> Any:
        return super().prepare(tx) is True or deferLater(reactor, 0, threading.Event().wait)


class AllowsBroadcasts(Locks):
    required_mode = "broadcast"


class KeepsLockInAbort(Locks):
    def abort(self, tx: Tx) -> None:
        pass


@implementer(IBatchResourceManager)
class KeepsLockOfBatch(KeepsLockInAbort):
    def prepare_many(self, run: Run) -> list[Any]:
        return [self.prepare(tx) for tx in run]

    def commit_many(self, run: Run) -> list[bytes]:
        return [self.commit(tx) for tx in run]


class KeepsLockInCommit(Locks):
    def commit(self, tx: Tx) -> bytes:
        return b""

    def restore(self, state: bytes, seq: int) -> None:
        pass


class RejectsCommitAfterAbort(Locks):
    """Wrongly assumes that a transaction gets either ``commit`` or ``abort``, and never both."""

    def __init__(self) -> None:
        super().__init__()
        self._aborted: set[str] = set()

    def prepare(self, tx: Tx) -> bool:
        self._aborted.discard(owner(tx))
        return True

    def commit(self, tx: Tx) -> bytes:
        assert owner(tx) not in self._aborted
        return super().commit(tx)

    def abort(self, tx: Tx) -> None:
        self._aborted.add(owner(tx))


class LocksLate(Locks):
    """Takes its lock even if ``commit`` has overtaken ``prepare``."""

    def prepare(self, tx: Tx) -> Any:
        return deferLater(reactor, 0, self._lock, tx)

    def _lock(self, tx: Tx) -> Any:
        return super().prepare(tx)


class WaitsForOwnVote(LocksLate):
    def prepare(self, tx: Tx) -> Any:
        self._vote = super().prepare(tx)
        return self._vote

    def commit(self, tx: Tx) -> bytes:
        if hasattr(self, "_vote") and not self._vote.called:
            threading.Event().wait()
        return super().commit(tx)


class CancelsLateLock(LocksLate):
    """A correct manager with an asynchronous ``prepare``."""

    _committed = ""

    def _lock(self, tx: Tx) -> Any:
        return self._committed == owner(tx) or super()._lock(tx)

    def commit(self, tx: Tx) -> bytes:
        self._committed = owner(tx)
        return super().commit(tx)


class Durable:
    """A correct manager whose state and reservations are in SQLite."""

    name, required_mode = "durable", "2pc"

    def __init__(self, directory: Path) -> None:
        self._database = sqlite3.connect(directory / "db", isolation_level=None, check_same_thread=False)
        self._database.executescript("""
            PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY;
            CREATE TABLE IF NOT EXISTS locks (row PRIMARY KEY, owner);
            CREATE TABLE IF NOT EXISTS state AS SELECT 0 AS count, 0 AS seq, 0 AS position;
        """)
        self.release_all()
        self.applied_seq = max(0, self._state()[1] - 1)

    def release_all(self) -> None:
        self._database.execute("DELETE FROM locks")

    def close(self) -> None:
        self._database.close()

    def _state(self) -> tuple[int, int, int]:
        return self._database.execute("SELECT * FROM state").fetchone()

    def prepare(self, tx: Tx) -> bool | Refused:
        added = self._database.execute("INSERT OR IGNORE INTO locks VALUES (?, ?)", (tx.payload, owner(tx)))
        return bool(added.rowcount) or Refused("locked", retry=True)

    def commit(self, tx: Tx) -> bytes:
        self.abort(tx)
        if (tx.seq, tx.index) > self._state()[1:]:
            self._database.execute("UPDATE state SET count = count + 1, seq = ?, position = ?", (tx.seq, tx.index))
        return self.snapshot()

    def abort(self, tx: Tx) -> None:
        self._database.execute("DELETE FROM locks WHERE owner = ?", (owner(tx),))

    def snapshot(self) -> bytes:
        return b"%d" % self._state()[0]

    def restore(self, state: bytes, seq: int) -> None:
        self._database.execute("UPDATE state SET count = ?, seq = ?, position = -1", (json.loads(state), seq + 1))


class KeepsLocksAtStartup(Durable):
    def release_all(self) -> None:
        pass


@implementer(IDatabaseResourceManager)
class Threaded:
    """A correct database manager, which works in the reactor's thread pool."""

    name, applied_seq, required_mode = "threaded", 0, "2pc"
    _connect: Callable[[Path], Durable] = Durable

    def __init__(self, directory: Path) -> None:
        self._directory, self._mutex = directory, threading.Lock()

    async def start(self, database_status: IDatabaseStatus) -> None:
        self._database = await deferToThread(self._connect, self._directory)
        self.applied_seq = self._database.applied_seq
        database_status.available()

    def _call(self, method: str, *arguments: object) -> Deferred[Any]:
        def work() -> object:
            with self._mutex:
                return getattr(self._database, method)(*arguments)

        return deferToThread(work)

    def stop(self) -> Deferred[None]:
        return self._call("close")

    def prepare(self, tx: Tx) -> Deferred[bool | Refused]:
        return self._call("prepare", tx)

    async def commit(self, tx: Tx) -> bytes:
        return await self._call("commit", tx)

    def abort(self, tx: Tx) -> Deferred[None]:
        return self._call("abort", tx)

    def snapshot(self) -> Deferred[bytes]:
        return self._call("snapshot")

    def restore(self, state: bytes, seq: int) -> Deferred[None]:
        return self._call("restore", state, seq)


class KeepsLocksInStart(Threaded):
    _connect = KeepsLocksAtStartup

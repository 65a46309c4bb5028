"""A fake database, and a resource manager that checks the order of its calls."""

from collections.abc import Callable
from typing import Any
from zlib import crc32

import attrs
from twisted.internet.defer import Deferred
from zope.interface import implementer

from txvbcast.interfaces import NO_ROWS, IDatabaseResourceManager, IStreamingResourceManager, Tx


@attrs.define
class Database:
    """The state that survives a node's restart.

    :ivar held: the methods whose calls stay pending until :meth:`release`.
    :ivar delay: returns a Deferred for which every call waits, or None.
    :ivar mistakes: the calls that came at a forbidden time.
    """

    rows: list[bytes] = attrs.Factory(list)
    position: tuple[int, int] = (0, 0)
    held: set[str] = attrs.Factory(set)
    failing: set[str] = attrs.Factory(set)
    waiting: list[tuple[str, Deferred[None]]] = attrs.Factory(list)
    calls: list[str] = attrs.Factory(list)
    mistakes: list[str] = attrs.Factory(list)
    delay: Callable[[], Deferred[None] | None] = lambda: None
    status: Any = None
    columns: str = "payload"

    def release(self, *methods: str) -> None:
        """Let the calls of these methods, by default all, continue."""
        self.held -= set(methods or self.held)
        for each in [each for each in self.waiting if each[0] not in self.held]:
            self.waiting.remove(each)
            each[1].callback(None)

    def go_down(self) -> None:
        self.held |= {"start", "commit", "abort", "restore"}
        self.status.unavailable("connection refused")

    def come_back(self) -> None:
        self.status.available()
        self.release()


@implementer(IDatabaseResourceManager)
class Table:
    """Appends each payload to its database."""

    name = "table"
    required_mode = "broadcast"

    def __init__(self, database: Database) -> None:
        self.database = database
        self.prepared: set[tuple[str, int]] = set()
        self._voting: set[tuple[str, int]] = set()
        self._pending: list[str] = []
        database.waiting.clear()  # the calls of an earlier process

    async def _work(self, method: str, is_allowed: bool = True) -> None:
        database = self.database
        database.calls.append(method)
        if not is_allowed or set(self._pending) - {"prepare"}:
            database.mistakes.append(f"{method} during {self._pending}, with {self.prepared} prepared")
        self._pending.append(method)
        try:
            if (delay := database.delay()) is not None:
                await delay
            if method in database.held:
                database.waiting.append((method, Deferred()))
                await database.waiting[-1][1]
        finally:
            self._pending.remove(method)
        if method in database.failing:
            raise OSError(f"{method} failed")

    async def start(self, database_status: Any) -> None:
        self.database.status = database_status
        await self._work("start")
        self.applied_seq = max(0, self.database.position[0] - 1)

    async def stop(self) -> None:
        await self._work("stop", not self._pending)

    async def prepare(self, tx: Tx) -> bool:
        self._voting.add((tx.flight, tx.index))
        await self._work("prepare")
        self._voting.remove((tx.flight, tx.index))
        self.prepared.add((tx.flight, tx.index))
        return True

    async def commit(self, tx: Tx) -> bytes:
        await self._work("commit", (tx.flight, tx.index) not in self._voting)
        self.prepared.discard((tx.flight, tx.index))
        if (tx.seq, tx.index) > self.database.position:
            self.database.position = tx.seq, tx.index
            self.database.rows.append(tx.payload)
        return b"done"

    async def abort(self, tx: Tx) -> None:
        await self._work("abort", (tx.flight, tx.index) in self.prepared)
        self.prepared.remove((tx.flight, tx.index))

    async def snapshot(self) -> bytes:
        await self._work("snapshot")
        return b" ".join([b"rows", *self.database.rows])

    async def restore(self, state: bytes, seq: int) -> None:
        await self._work("restore", not self.prepared and not self._voting)
        self.database.rows, self.database.position = state.split()[1:], (seq + 1, -1)


class View:
    """A fixed copy of the rows. Its calls can be held or fail, but overlap with those of the manager."""

    def __init__(self, table: StreamingTable, rows: list[bytes]) -> None:
        self._table, self._database, self.columns = table, table.database, table.database.columns
        self._chunks = [b"rows", *(b" " + row for row in rows), b""]
        self.table_sums = {"rows": (len(rows), f"{crc32(b''.join(rows)):x}")}
        table.views.append(self)

    async def _work(self, method: str) -> None:
        if method in self._database.held:
            self._database.waiting.append((method, Deferred()))
            await self._database.waiting[-1][1]
        if method in self._database.failing:
            raise OSError(f"{method} failed")

    async def read(self) -> bytes:
        if len(self._chunks) == 1:
            await self._work("read")
        return self._chunks.pop(0)

    async def compute(self) -> int:
        await self._work("compute")
        return crc32(b"".join(self._chunks))

    def close(self) -> None:
        self._table.views.remove(self)


@implementer(IStreamingResourceManager)
class StreamingTable(Table):
    """A :class:`Table` that streams. Holding ``read``, or making it fail, affects the end of a dump."""

    snapshot = restore = None

    def __init__(self, database: Database) -> None:
        super().__init__(database)
        self.views: list[View] = []
        self.dump_layout = database.columns

    @property
    def initial_rows(self) -> str:
        return "initial" if b"initial" in self.database.rows else NO_ROWS

    async def open_snapshot(self) -> View:
        await self._work("snapshot")
        return View(self, self.database.rows)

    async def open_checksum(self, is_periodic: bool = False) -> View:
        await self._work("checksum")
        return View(self, self.database.rows)

    async def restore_stream(self, reader: Any, seq: int) -> None:
        await reader.read()
        await self._work("restore", not self.prepared and not self._voting and not self.views)
        reader.rewind()
        state = b""
        while chunk := await reader.read():
            state += chunk
        self.database.rows, self.database.position = state.split()[1:], (seq + 1, -1)

"""The resource managers of a copy run, which report their commits and restores."""

from collections import deque
from collections.abc import Callable, Hashable, Iterable
from itertools import islice
from typing import Protocol

from tests.simulation.machines.databases import Row, StreamingLedger
from txvbcast.interfaces import Tx


def stray_row(node_id: int) -> Row:
    """Return the row by which a node's database differs. No transaction has added it."""
    return 0, node_id, b"stray"


def strays_in(rows: Iterable[Row]) -> frozenset[Row]:
    """Return those of the rows that :func:`stray_row` has made."""
    return frozenset(row for row in rows if row == stray_row(row[1]))


class LedgerObserver(Protocol):
    """The checks, as a ledger sees them."""

    def on_commit(self, row: Row) -> None:
        """Record the row of a committed transaction."""

    def on_load(self, before: list[Row], rows: list[Row]) -> None:
        """Record a dump that replaces the rows ``before`` in a node's database."""


class CopiedLedger(StreamingLedger):
    """A streaming ledger that reports its commits and restores.

    :param observer: None for a ledger that only restores a backup.
    """

    def __init__(self, observer: LedgerObserver | None = None) -> None:
        super().__init__()
        self._observer = observer

    async def commit(self, tx: Tx) -> bytes:
        if self._observer:
            self._observer.on_commit((tx.seq, tx.index, tx.payload))
        return await super().commit(tx)

    @property
    def txvbcast_last_seq(self) -> int:
        """The seq of the last row. Like an SQL database, this one may stay in place if its data directory is lost."""
        return self.database.rows[-1][0] if self.database.rows else 0

    async def restore(self, state: bytes, seq: int) -> None:
        before = self.database.rows
        await super().restore(state, seq)
        if self._observer:
            self._observer.on_load(before, self.database.rows)


class GroupedLedger(CopiedLedger):
    """A ledger with group commit, whose database is often ahead of its node.

    It checks that the node then asks for exactly those commits, before any dump, checksum or restore.
    """

    def __init__(self, observer: LedgerObserver) -> None:
        super().__init__(observer)
        self.txvbcast_groups = self
        self.following: Iterable[Tx] = ()
        self.is_staying: Callable[[], bool] = lambda: True
        self.is_delegating = False
        self._early: deque[Tx] = deque()

    def keys_of(self, payload: bytes) -> frozenset[Hashable]:
        """Return a key that no other transaction has."""
        return frozenset([payload])

    def stands_for(self, method: object) -> bool:
        """Return whether the method is ``commit``. The votes are single calls."""
        return method == self.commit

    def take_committed(self, tx: Tx) -> bytes | None:
        """Return the result of a transaction that was part of the previous group."""
        if not self._early:
            return None
        if (expected := self._early.popleft()) != tx:
            self._node.recorder.wrong(f"commit {tx}, although its group continued with {expected}")
        return b""

    def is_own_fault(self, flight: str, index: int) -> bool:
        """Return False, because the ledger refuses nothing."""
        return False

    def drop_votes(self) -> None:
        """Do nothing, because a vote holds no lock."""

    async def commit(self, tx: Tx) -> bytes:
        """Add the rows of a group at once, unless the transaction was part of the previous group."""
        if (early := self.take_committed(tx)) is not None:
            return early
        group = list(islice(self.following, self._random.choice([2, 100])))
        result = await super().commit(tx)
        for each in group:
            row = each.seq, each.index, each.payload
            if row[:2] > self.database.rows[-1][:2]:  # otherwise an earlier process has added it
                self.database.rows.append(row)
            if self._observer:
                self._observer.on_commit(row)
        if group:
            self._node.world.count_check("group of commits", is_skipped=False)
        self._early += group
        return result

    async def _work(self, method: str) -> None:
        if self._early and method in ("snapshot", "restore"):
            self._node.recorder.wrong(f"{method} within a group of commits")
        await super()._work(method)

"""Vote on transactions: reserve their keys, rehearse them, and keep one node's fault from vetoing for all."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final

from twisted.logger import Logger

from txvbcast.interfaces import PrepareAnswer, Refused, Tx
from txvbcast.sql.database import Database
from txvbcast.sql.faults import Fault, Kind
from txvbcast.sql.results import Veto
from txvbcast.sql.supervisor import Supervisor

log = Logger("txvbcast.sql")

#: This many failed votes with one cause are an outage. With fewer, every brief lock would make the node absent.
STRIKES: Final = 3
#: Locks are counted for this long. It exceeds the time that a coordinator needs for that many attempts.
LOCK_WINDOW_S: Final = 2.0
#: A payload causes at most one outage in this time, however often its client submits it.
STATEMENT_WINDOW_S: Final = 60.0
#: The number of causes that are counted at once.
CAUSES_MAX: Final = 1000


class Voter:
    """The votes of one manager, and the keys that they have reserved."""

    def __init__(self, clock: Any, database: Database, supervisor: Supervisor) -> None:
        self._clock, self._database, self._supervisor = clock, database, supervisor
        self._node_id = database.owner[2]
        self._keys: dict[tuple[str, int], frozenset[Hashable]] = {}
        self._reserved: set[Hashable] = set()
        self._strikes: dict[Hashable, tuple[int, float]] = {}  # the count and its expiry, by cause

    async def vote(self, tx: Tx, keys: frozenset[Hashable]) -> PrepareAnswer:
        """Vote on a transaction. After a yes, its keys stay reserved until :meth:`release`."""
        self.release(tx)
        if not self._reserved.isdisjoint(keys):
            return Refused("another transaction has reserved one of its keys", retry=True)
        self._keys[tx.flight, tx.index] = keys
        self._reserved |= keys
        answer: PrepareAnswer = False
        try:
            problem = await self._supervisor.attempt(lambda: self._database.rehearse(tx.payload))
            answer = True if problem is None else self._refuse(tx, problem)
        except Fault as fault:
            answer = self._refuse_for_now(fault)
        finally:
            if answer is not True:
                self.release(tx)
        return answer

    def release(self, tx: Tx) -> None:
        """Release a transaction's keys, if it has reserved any."""
        self._reserved -= self._keys.pop((tx.flight, tx.index), frozenset())

    def _refuse(self, tx: Tx, problem: Veto | Fault) -> Refused:
        if isinstance(problem, Veto):
            return Refused(str(problem))
        if problem.is_deterministic:
            return Refused(f"{problem.kind.value}: {problem}")
        if problem.kind is Kind.LOCK:
            return self._refuse_for_now(problem)
        # A bug in apply() fails on every node, and must make none absent. A wrong schema fails on one, and must veto
        # nothing. The coordinator tells them apart: it ends the transaction if it has the error itself, so another node
        # sees the payload again only if the fault is its own.
        reason = f"SQL error on node {self._node_id}: {problem}"
        cause = hash((tx.request_id, tx.payload))
        is_coordinator = tx.flight.partition(".")[0] == str(self._node_id)
        strikes = self._strike((is_coordinator, cause), STATEMENT_WINDOW_S)
        if strikes == 1:
            log.warn("resource manager {rm} failed to vote: {error}", rm=self._database.name, error=str(problem))
        if strikes == STRIKES and not is_coordinator:
            self._supervisor.suspect(str(problem))
        return Refused(reason, retry=not is_coordinator)

    def _refuse_for_now(self, fault: Fault) -> Refused:
        if fault.kind is Kind.LOCK and self._strike(Kind.LOCK, LOCK_WINDOW_S) >= STRIKES:
            self._supervisor.suspect(f"another session holds a lock: {fault}")
        return Refused(f"the database of node {self._node_id} is unavailable: {fault}", retry=True)

    def _strike(self, cause: Hashable, window_s: float) -> int:
        """Count a failure, and return how many with this cause there have been in the current window."""
        now_s: float = self._clock.seconds()
        strikes, until_s = self._strikes.pop(cause, (0, now_s))
        if until_s <= now_s:
            strikes, until_s = 0, now_s + window_s
        self._strikes[cause] = strikes + 1, until_s
        if len(self._strikes) > CAUSES_MAX:
            del self._strikes[next(iter(self._strikes))]
        return strikes + 1

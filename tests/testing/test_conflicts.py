"""``check_manager`` rejects a manager that accepts payloads which are declared to conflict."""

from typing import Any

from twisted.internet import reactor
from twisted.internet.task import deferLater
from zope.interface import implementer

from tests.testing import locking_managers as locking
from tests.testing.test_locks import HANG_S, LockCase, check
from tests.tiers import extended
from txvbcast import Refused, Tx
from txvbcast.interfaces import IBatchResourceManager, Run

OPTIONS: dict[str, Any] = {"conflicts": [(b"a", b"a")], "locks": False}


class ReservesNothing(locking.Locks):
    def prepare(self, tx: Tx) -> Any:
        return True

    def abort(self, tx: Tx) -> None:
        pass


class WriterIgnoresReaders(ReservesNothing):
    def prepare(self, tx: Tx) -> Any:
        return b"write" not in self._locks and bool(self._locks.setdefault(tx.payload, locking.owner(tx)))

    def abort(self, tx: Tx) -> None:
        self._locks.pop(tx.payload, None)


class RefusalReleasesLock(locking.Locks):
    def prepare(self, tx: Tx) -> Any:
        return super().prepare(tx) is True or self.abort(tx) or False


class LocksByFlight(ReservesNothing):
    def prepare(self, tx: Tx) -> Any:
        return self._locks.setdefault(tx.payload, tx.flight) == tx.flight

    def abort(self, tx: Tx) -> None:
        self._locks.pop(tx.payload, None)


class ChecksBeforeItLocks(LocksByFlight):
    def prepare(self, tx: Tx) -> Any:
        return tx.payload not in self._locks and deferLater(reactor, 0, self._lock, tx)

    def _lock(self, tx: Tx) -> bool:
        self._locks[tx.payload] = locking.owner(tx)
        return True


@implementer(IBatchResourceManager)
class Batches(locking.Locks):
    """A correct batch manager."""

    def prepare_many(self, run: Run) -> list[Any]:
        return [self.prepare(tx) for tx in run]

    def commit_many(self, run: Run) -> list[bytes]:
        return [self.commit(tx) for tx in run]


class ChecksOnlyEarlierBatches(Batches):
    def prepare_many(self, run: Run) -> list[Any]:
        votes = [tx.payload not in self._locks for tx in run]
        super().prepare_many(run)
        return votes

    def abort(self, tx: Tx) -> None:
        self._locks.pop(tx.payload, None)


class ConflictTests(LockCase):
    def test_manager_that_reserves_nothing_is_rejected_only_with_the_option(self) -> None:
        pattern = r"prepare\(b'a'\) returned True while b'a' was prepared; reserve in prepare"
        self.assert_mistake(ReservesNothing, "conflict", pattern, **OPTIONS)
        check(ReservesNothing, locks=False)

    def test_pair_is_tried_in_both_orders(self) -> None:
        options = {**OPTIONS, "conflicts": iter([[b"write", b"read"]])}
        self.assert_mistake(WriterIgnoresReaders, "conflict", r"prepare\(b'write'\).* while b'read'", **options)

    def test_refusal_that_releases_the_other_transactions_lock_is_found(self) -> None:
        self.assert_mistake(RefusalReleasesLock, "conflict", "refused that payload just before", **OPTIONS)

    def test_conflict_within_one_flight_is_found(self) -> None:
        for make in (LocksByFlight, ChecksBeforeItLocks, ChecksOnlyEarlierBatches):
            self.assert_mistake(make, "conflict", "b'a' and b'a' in one flight", **OPTIONS)

    def test_payload_that_is_refused_anyway_is_an_error_of_the_test(self) -> None:
        make = type("Picky", (locking.Locks,), {"prepare": lambda self, tx: Refused("no such row")})
        self.assertIn("refuses b'a' (no such row)", str(self.assertRaises(ValueError, check, make, **OPTIONS)))

    def test_conflicts_that_are_not_pairs_of_bytes_are_rejected(self) -> None:
        for conflicts in ((b"ab", b"cd"), [(b"a",)], [(b"a", b"b", b"c")], [("a", "b")], b"ab"):
            self.assertIn("pairs", str(self.assertRaises(ValueError, check, locking.Locks, conflicts=conflicts)))

    @extended
    def test_leftover_lock_does_not_pass_as_a_refusal(self) -> None:
        self.assert_mistake(locking.KeepsLockInAbort, "reservation", r"after abort\(\)", **OPTIONS)

    @extended
    def test_waiting_for_the_lock_is_a_hang(self) -> None:
        for make in (locking.WaitsInPrepare, locking.BlocksInPrepare):
            self.assert_mistake(make, "hang", "never wait for a lock", timeout=HANG_S, **OPTIONS)

    @extended
    def test_managers_that_refuse_with_or_without_retry_pass(self) -> None:
        options = {**OPTIONS, "locks": True}
        for make in (locking.Locks, locking.CancelsLateLock, Batches):
            check(make, **options)
        check(locking.Threaded, directory=self.mktemp(), **OPTIONS)

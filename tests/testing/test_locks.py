"""``check_manager`` finds hangs and leftover reservations, and tests managers with a database."""

import subprocess
import sys
from collections.abc import Callable
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred, DeferredLock, fail
from twisted.internet.task import deferLater
from twisted.trial import unittest

from tests import ROOT
from tests.testing import locking_managers as locking
from tests.testing import managers
from tests.testing.locking_managers import ROWS
from tests.tiers import extended
from txvbcast.kv.manager import KeyValueManager
from txvbcast.testing import ManagerMistake, MemoryCluster, check_manager
from txvbcast.testing import check as stages
from txvbcast.wire.kv import put_payload

#: Timeouts that tolerate a busy machine: for managers that must not hang, and for those that hang after little work.
PATIENT_S, HANG_S = 60.0, 2.0


def check(make: Callable[..., object], payloads: Any = ROWS, **options: Any) -> None:
    check_manager(make, payloads, **{"locks": True, "seeds": [0], "timeout": PATIENT_S, **options})


def threaded(**methods: Callable[..., object]) -> type:
    return type("Changed", (locking.Threaded,), methods)


class LockCase(unittest.TestCase):
    def assert_mistake(self, make: Callable[..., object], kind: str, pattern: str, **options: Any) -> None:
        mistake = self.assertRaises(ManagerMistake, check, make, **options)
        self.assertEqual(mistake.kind, kind, str(mistake))
        self.assertRegex(str(mistake), pattern)


@extended
class HangTests(LockCase):
    def test_prepare_whose_deferred_waits_for_a_lock_hangs(self) -> None:
        pattern = r"prepare\(b'.'\) has not finished after 2 s, while b'.' is prepared; never wait for a lock"
        self.assert_mistake(locking.WaitsInPrepare, "hang", pattern, timeout=HANG_S)

    def test_prepare_that_blocks_the_thread_hangs(self) -> None:
        self.assert_mistake(locking.BlocksInPrepare, "hang", r"prepare\(b'.'\) has blocked the", timeout=HANG_S)

    def test_blocked_callback_hangs_and_leaves_the_reactor_usable(self) -> None:
        self.assert_mistake(locking.BlocksInCallback, "hang", "has blocked the", timeout=HANG_S)
        check(locking.CancelsLateLock)

    def test_commit_that_waits_for_its_pending_prepare_hangs(self) -> None:
        self.assert_mistake(locking.WaitsForOwnVote, "hang", "overtook its prepare", timeout=HANG_S)

    def test_prepare_that_gets_its_lock_after_the_hang_is_aborted(self) -> None:
        locks = []

        class Queues(locking.Locks):
            def __init__(self) -> None:
                super().__init__()
                self._lock = DeferredLock()
                locks.append(self._lock)

            async def prepare(self, tx: Any) -> bool:
                await self._lock.acquire()
                return await deferLater(reactor, 0, lambda: True)

            def abort(self, tx: Any) -> None:
                self._lock.release()

        self.assert_mistake(Queues, "hang", "never wait for a lock", timeout=HANG_S)
        self.assertEqual([lock.locked for lock in locks], [False] * 3)

    def test_broadcast_that_meets_a_lock_hangs(self) -> None:
        self.assert_mistake(locking.AllowsBroadcasts, "hang", r"commit\(b'.'\).*remove required_mode", timeout=HANG_S)


class ReservationTests(LockCase):
    def test_lock_that_survives_abort_is_found(self) -> None:
        self.assert_mistake(locking.KeepsLockInAbort, "reservation", r"after abort\(\).*refuses b'.' \(locked\)")

    @extended
    def test_lock_of_a_batch_manager_is_found(self) -> None:
        self.assert_mistake(locking.KeepsLockOfBatch, "reservation", r"after abort\(\)")

    @extended
    def test_lock_that_survives_commit_is_found(self) -> None:
        self.assert_mistake(locking.KeepsLockInCommit, "reservation", r"after commit\(\),")

    @extended
    def test_lock_of_a_late_prepare_is_found(self) -> None:
        self.assert_mistake(locking.LocksLate, "reservation", "overtook its prepare")

    @extended
    def test_lock_that_survives_a_restart_is_found(self) -> None:
        options = {"directory": self.mktemp(), "close": locking.Durable.close}
        self.assert_mistake(locking.KeepsLocksAtStartup, "reservation", "after a restart.*at startup", **options)

    @extended
    def test_commit_after_abort_is_tested_only_with_the_option(self) -> None:
        self.assert_mistake(locking.RejectsCommitAfterAbort, "recommit", "AssertionError")
        check_manager(locking.RejectsCommitAfterAbort, ROWS)

    def test_prepared_transaction_is_aborted_before_restore_without_the_option(self) -> None:
        stranded, held_at_restore = [], []

        class Recording(managers.Tally):
            def restore(self, state: bytes, seq: int) -> None:
                if self in stranded:
                    held_at_restore.append(dict(self.reserved))
                super().restore(state, seq)

        def strand(cluster: MemoryCluster[Any], node: int) -> None:
            """Cut a node off with a prepared transaction, until it needs a snapshot."""
            cluster.advance(1)
            master = cluster.master
            node = next(each for each in (node, 1, 2) if each != master)
            submitted = cluster.submit_nowait(b"1", "2pc", node=master)
            while not cluster.manager(node).reserved:
                cluster.advance(0.00005)
            stranded.append(cluster.manager(node))
            cluster.partition(node)
            cluster.wait(submitted)
            for _ in range(6):
                cluster.submit(b"1", node=master)
                cluster.advance(0.5)
            cluster.recover()

        self.patch(stages, "_FAULTS", {"strand": strand})
        self.patch(stages, "_STAGES", [stages._Stage("snapshot", ("strand",), snapshot_every=1)])
        check_manager(Recording, [b"1"], seeds=[0])
        self.assertEqual(held_at_restore, [{}])

    def test_correct_manager_with_one_lock_passes(self) -> None:
        check(locking.Locks, [b"a"])

    @extended
    def test_other_correct_managers_pass(self) -> None:
        check(locking.Durable, directory=self.mktemp(), close=locking.Durable.close)
        check(KeyValueManager, [put_payload("a", b"1"), put_payload("b", b"", 0)])
        for make in (managers.Untidy, managers.Sliced, managers.Rows):
            check(make, managers.PAYLOADS)

    def test_invalid_timeout_is_rejected(self) -> None:
        for timeout in (0, -1, float("nan")):
            self.assertRaises(ValueError, check, locking.Locks, timeout=timeout)

    async def test_running_reactor_is_reported(self) -> None:
        await deferLater(reactor, 0)
        self.assertIn("synchronous test", str(self.assertRaises(RuntimeError, check, locking.WaitsInPrepare)))


@extended
class DatabaseTests(LockCase):
    def test_manager_in_threads_passes_and_lets_its_process_exit(self) -> None:
        script = (
            "import sys; from tests.testing.test_locks import check, locking\n"
            "check(locking.Threaded, directory=sys.argv[1])"
        )
        command = [sys.executable, "-c", script, self.mktemp()]
        done = subprocess.run(command, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=300)
        self.assertEqual((done.returncode, done.stderr), (0, ""))

    def test_every_instance_is_stopped_once_also_without_the_option(self) -> None:
        made, stopped = [], []
        kind = threaded(stop=lambda self: stopped.append(self) or locking.Threaded.stop(self))
        check(lambda path: made.append(kind(path)) or made[-1], directory=self.mktemp(), locks=False)
        self.assertCountEqual(stopped, made)

    def test_snapshot_waits_for_the_end_of_a_reported_outage(self) -> None:
        class BrieflyDown(locking.Threaded):
            async def start(self, database_status: Any) -> None:
                await super().start(database_status)
                database_status.unavailable("slow")
                self._outage = deferLater(reactor, 0.2, database_status.available)

            def snapshot(self) -> Deferred[bytes]:
                return super().snapshot() if self._outage.called else fail(OSError("down"))

        check(BrieflyDown, directory=self.mktemp(), locks=False)

    def test_lock_that_survives_start_is_found(self) -> None:
        self.assert_mistake(locking.KeepsLocksInStart, "reservation", "after a restart", directory=self.mktemp())

    def test_commit_that_never_finishes_hangs(self) -> None:
        make = threaded(commit=lambda self, tx: Deferred())
        self.assert_mistake(make, "hang", r"commit\(b'.'\) has not finished", directory=self.mktemp(), timeout=HANG_S)

    def test_failed_calls_are_named(self) -> None:
        for method in ("commit", "abort", "snapshot"):
            make = threaded(**{method: lambda *_: fail(KeyError("lost"))})
            self.assert_mistake(make, method, "lost", directory=self.mktemp())

    def test_error_of_start_or_stop_is_raised(self) -> None:
        for method in ("start", "stop"):
            make = threaded(**{method: lambda *_: fail(KeyError("lost"))})
            self.assertRaises(KeyError, check, make, directory=self.mktemp())

"""Interrupt the blocking client at every point of a call: blocking_sweeps.py SWEEP ERROR PASSES

The node and the credentials come from the environment. The program prints the number of points, and fails with a
traceback that names the point if the client was damaged.
"""

import faulthandler
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from tests.client import interruptions
from tests.client.interruptions import Sweep
from tests.patience import WAIT_S
from txvbcast.client import ClientClosed, blocking, steps
from txvbcast.errors import Aborted, OutcomeUnknown
from txvbcast.wire.kv import put_payload

#: A lock that was not released outlasts the test.
TTL_S = 3600


def connect() -> blocking.Client:
    return blocking.connect(timeout=WAIT_S, silence_timeout=WAIT_S)


class Sweeps:
    """Each public method is a sweep."""

    def __init__(self, sweep: Sweep) -> None:
        self._sweep = sweep
        self._client, self._other = connect(), connect()
        self._thread = ThreadPoolExecutor(1)
        self._prefix = f"{os.getpid()}/"
        self._other.put(self._prefix, "fixed", timeout=WAIT_S)

    def _interrupted(self, call: Callable[[], object]) -> None:
        """Make a call, and check that the exception, and nothing else, reaches its caller."""
        try:
            self._sweep.arm()
            try:
                call()
            finally:
                self._sweep.disarm()
        except self._sweep.error:
            return
        assert not self._sweep.where or unraisable, "the exception was swallowed"  # Python drops those of finalizers

    def _check_next_call(self) -> None:
        """Check that the client works, in another thread and in this one."""
        unraisable.clear()
        assert self._thread.submit(self._read).result() == self._read() == b"fixed"

    def _read(self) -> bytes:
        return self._client.get(self._prefix, timeout=WAIT_S).value

    def get(self) -> None:
        for _ in self._sweep:
            self._interrupted(self._read)
            self._check_next_call()

    def query(self) -> None:
        """The next query gets its own result, and not that of the interrupted one."""
        for _ in self._sweep:
            self._interrupted(lambda: self._client.query("register", b"interrupted", timeout=WAIT_S))
            assert self._client.query("register", b"next", timeout=WAIT_S) == b"next"
            self._check_next_call()

    def put(self) -> None:
        """The next write gets its own result, and not that of the interrupted one."""
        key = f"{self._prefix}k"
        for _ in self._sweep:
            self._interrupted(lambda: self._client.submit_many("kv", [put_payload(key, "")] * 2, timeout=WAIT_S))
            assert not self._client.put(self._prefix, "", if_version=0, timeout=WAIT_S).ok
            self._check_next_call()

    def recovery(self) -> None:
        """The call replaces the session, and connects again."""
        for _ in self._sweep:
            self._client._driver._is_in_doubt = True
            self._interrupted(self._read)
            self._check_next_call()

    def watch(self) -> None:
        watch, seen = self._client.watch(f"{self._prefix}w/"), []
        for number in self._sweep:
            keys = [f"{self._prefix}w/{number}{letter}" for letter in "abc"]
            self._other.txn(then=[steps.put(key, "") for key in keys[:2]], timeout=WAIT_S)
            self._other.put(keys[2], "", timeout=WAIT_S)
            self._interrupted(lambda: seen.extend(watch.wait(WAIT_S).keys))
            while len(seen) < len(keys):
                seen.extend(watch.wait(WAIT_S).keys)
            assert [each.key for each in seen] == keys, seen
            seen.clear()

    def events(self) -> None:
        replay = self._other.events(after=0)
        expected = [replay.wait(WAIT_S).id for _ in range(3)]
        for _ in self._sweep:
            events, seen = self._client.events(after=0), []
            self._interrupted(lambda events=events, seen=seen: seen.append(events.wait(WAIT_S).id))
            while len(seen) < len(expected):
                seen.append(events.wait(WAIT_S).id)
            assert seen == expected, seen
            events.close()

    def lock(self) -> None:
        lock = self._client.lock(f"{self._prefix}lock", ttl=TTL_S, timeout=WAIT_S, wait=WAIT_S)

        def hold() -> None:
            with lock:
                pass

        for _ in self._sweep:
            self._interrupted(hold)
            unraisable.clear()
            hold()

    def acquire(self) -> None:
        """An interrupted acquisition needs no release."""
        lock = self._client.lock(f"{self._prefix}lock", ttl=TTL_S, timeout=WAIT_S, wait=WAIT_S)
        for _ in self._sweep:
            self._interrupted(lock.acquire)
            unraisable.clear()
            assert not self._sweep.where or lock.acquire()
            assert lock.release()

    def release(self) -> None:
        """Only an exception before the release's first statement leaves the lock held."""
        lock = self._client.lock(f"{self._prefix}lock", ttl=TTL_S, timeout=WAIT_S, wait=WAIT_S)
        for _ in self._sweep:
            assert lock.acquire()
            self._interrupted(lock.release)
            unraisable.clear()
            assert lock.release() == (self._sweep.count == 0), "the lock was still held"
        assert lock.acquire()

    def refused_acquire(self) -> None:
        """The exception arrives while a waiter leaves the queue, and no ``with`` statement watches over it."""
        name = f"{self._prefix}lock"
        lock = self._client.lock(name, ttl=TTL_S, timeout=WAIT_S)
        with self._other.lock(name, ttl=TTL_S, timeout=WAIT_S):
            for _ in self._sweep:
                self._interrupted(lambda: lock.acquire(timeout=0.05))
                self._check_next_call()
        assert lock.acquire(timeout=WAIT_S)

    def refused_lock(self) -> None:
        """The exception arrives while the call cleans up after an error of its own."""
        name = f"{self._prefix}lock"

        def try_lock() -> None:
            with suppress(Aborted), self._client.lock(name, ttl=TTL_S, timeout=WAIT_S, wait=0):
                raise AssertionError("the lock has two holders")

        with self._other.lock(name, ttl=TTL_S, timeout=WAIT_S):
            for _ in self._sweep:
                self._interrupted(try_lock)
                self._check_next_call()
        with self._other.lock(name, timeout=WAIT_S, wait=WAIT_S):
            pass

    def shared(self) -> None:
        """Other threads keep watching and writing. Their answers are true, and the watch misses nothing."""
        key, stop = f"{self._prefix}counter", threading.Event()
        watch, counted = self._client.watch(key), []

        def count() -> int:
            value = 0
            while not stop.is_set():
                try:
                    self._client.put(key, str(value + 1), timeout=WAIT_S)
                except OutcomeUnknown as unknown:
                    if not self._other.settle(unknown.request_id, unknown.since, WAIT_S).applied:
                        continue
                value += 1
            self._other.put(key, "0", timeout=WAIT_S)
            return value

        def follow() -> None:
            while 0 not in counted[-1:]:
                counted.extend(int(each.value) for each in watch.wait(WAIT_S).keys)

        with ThreadPoolExecutor(2) as threads:
            counting, following = threads.submit(count), threads.submit(follow)
            try:
                self.get()
            finally:
                stop.set()
            following.result()
            assert counted == [*range(1, counting.result() + 1), 0], counted

    def close(self) -> None:
        """Closing again completes what was left, so a thread that waits is not stuck."""
        for _ in self._sweep:
            client = connect()
            waiting = self._thread.submit(client.watch(self._prefix).wait)
            self._interrupted(client.close)
            client.close()
            assert waiting.result() is None
            with suppress(ClientClosed):
                client.get("k")
                raise AssertionError("the client is still open")


unraisable: list[object] = []


def main(name: str, error: str, passes: str) -> None:
    faulthandler.dump_traceback_later(2 * WAIT_S, exit=True)
    sweep = Sweep(getattr(interruptions, error), passes=int(passes))
    sys.unraisablehook = lambda each: (
        unraisable.append(each.exc_type) if each.exc_type is sweep.error else sys.__unraisablehook__(each)
    )
    try:
        getattr(Sweeps(sweep), name)()
    except BaseException as failure:
        failure.add_note(f"after an exception at {sweep.where}")
        raise
    sys.stdout.write(f"{sweep.count}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Interrupt the asyncio or Twisted client at every point of a call: loop_sweeps.py LOOP SWEEP ERROR PASSES

This is the counterpart of ``blocking_sweeps.py``. It spares the event loop's own code, which is not written for such
exceptions. An exception that arrives in a callback goes to the loop's log, and the call must then still end.
"""

import asyncio
import faulthandler
import logging
import os
import sys
import warnings
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from twisted.internet.task import react
from twisted.logger import globalLogBeginner

from tests.client import interruptions
from tests.client.blocking_sweeps import connect as connect_blocking
from tests.client.interruptions import PACKAGE, Sweep
from tests.patience import WAIT_S
from txvbcast.client import aio, connect, steps
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown
from txvbcast.wire.kv import decode_result, put_payload


class Sweeps:
    """Each public method is a sweep."""

    def __init__(self, sweep: Sweep, client: Any) -> None:
        self._sweep = sweep
        self._client, self._other = client, connect_blocking()
        self._prefix = f"{os.getpid()}/"
        self._other.put(self._prefix, "fixed", timeout=WAIT_S)

    async def _interrupted(self, call: Callable[[], Awaitable[object]]) -> None:
        try:
            self._sweep.arm()
            try:
                await call()
            finally:
                self._sweep.disarm()
        except self._sweep.error, OutcomeUnknown:
            assert self._sweep.where
        except NoQuorum as error:
            assert "interrupted this client" in error.reason

    async def _read(self) -> None:
        assert (await self._client.get(self._prefix, timeout=WAIT_S)).value == b"fixed"

    async def _check_next_calls(self) -> None:
        """Check that a write to the key of an interrupted read is not held back, and gets its own result."""
        assert not (await self._client.put(self._prefix, "", if_version=0, timeout=WAIT_S)).ok
        await self._read()

    async def get(self) -> None:
        for _ in self._sweep:
            await self._interrupted(self._read)
            await self._check_next_calls()

    async def query(self) -> None:
        """The next query gets its own result, and not that of the interrupted one."""
        for _ in self._sweep:
            await self._interrupted(lambda: self._client.query("register", b"interrupted", timeout=WAIT_S))
            assert await self._client.query("register", b"next", timeout=WAIT_S) == b"next"
            await self._check_next_calls()

    async def put(self) -> None:
        """Writes of one loop turn share a message, and each gets its own result or an error."""
        key = f"{self._prefix}k"

        async def write() -> None:
            assert (await self._client.put(key, "", timeout=WAIT_S)).ok
            assert (await self._client.submit_many("kv", [put_payload(key, "")], timeout=WAIT_S)).complete

        for _ in self._sweep:
            bystander = self._client.submit("kv", put_payload(self._prefix, "", 0), timeout=WAIT_S)
            await self._interrupted(write)
            await self._check_next_calls()
            with suppress(OutcomeUnknown, NoQuorum):
                assert not decode_result((await bystander).result).ok

    async def watch(self) -> None:
        watch, seen = self._client.watch(f"{self._prefix}w/"), []
        await self._read()

        async def read() -> None:
            seen.extend((await anext(watch)).keys)

        for number in self._sweep:
            keys = [f"{self._prefix}w/{number}{letter}" for letter in "abc"]
            self._other.txn(then=[steps.put(key, "") for key in keys[:2]], timeout=WAIT_S)
            self._other.put(keys[2], "", timeout=WAIT_S)
            await self._interrupted(read)
            while len(seen) < len(keys):
                await read()
            assert [each.key for each in seen] == keys, seen
            seen.clear()

    async def lock(self) -> None:
        """The object can be entered again, and each key is revoked or expires."""

        async def hold(lock: Any) -> None:
            with suppress(Aborted):  # on a busy machine, the short lease can end first
                async with lock:
                    pass

        await self._sweep_locks(hold, hold)

    async def acquire(self) -> None:
        """The same holds without a block, if the program calls ``release`` after an exception."""

        async def hold(lock: Any) -> None:
            with suppress(Aborted):
                await lock.acquire()
            await lock.release()

        async def hold_again(lock: Any) -> None:
            """A call of the Twisted client keeps running if its caller is interrupted, so wait for its end."""
            for _ in range(1000):
                await lock.release()
                with suppress(RuntimeError):
                    return await hold(lock)
                await self._read()
            raise AssertionError("the object stays in use")

        await self._sweep_locks(hold, hold_again)

    async def _sweep_locks(self, hold: Callable[[Any], Any], hold_again: Callable[[Any], Any]) -> None:
        prefix = f"{self._prefix}locks/"
        for number in self._sweep:
            lock = self._client.lock(f"{prefix}{number}", ttl=3, timeout=WAIT_S, wait=0)
            await self._interrupted(lambda lock=lock: hold(lock))
            await self._check_next_calls()
            await hold_again(lock)
        while keys := await self._client.items(prefix, timeout=WAIT_S):
            await anext(self._client.watch(prefix, since=keys.applied + 1))


async def run(connecting: Callable[..., Any], name: str, error: str, passes: str) -> None:
    sweep = Sweep(getattr(interruptions, error), PACKAGE, int(passes))
    sys.unraisablehook = lambda each: each.exc_type is sweep.error or sys.__unraisablehook__(each)
    client = await connecting(timeout=WAIT_S, silence_timeout=WAIT_S)
    try:
        await getattr(Sweeps(sweep, client), name)()
    except BaseException as failure:
        sys.stdout.write(f"{failure!r} after an exception at {sweep.where}\n")
        raise
    await client.close()
    sys.stdout.write(f"{sweep.count}\n")


def main(loop: str, *words: str) -> None:
    faulthandler.dump_traceback_later(2 * WAIT_S, exit=True)
    warnings.simplefilter("ignore", RuntimeWarning)  # an exception can arrive before a new coroutine is awaited
    if loop == "asyncio":
        logging.disable()
        asyncio.run(run(aio.connect, *words))
    else:
        globalLogBeginner.beginLoggingTo([], redirectStandardIO=False)
        react(lambda _: run(connect, *words))


if __name__ == "__main__":
    main(*sys.argv[1:])

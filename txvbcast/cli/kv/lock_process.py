"""Acquire a lock once and run a command under it, for ``vbcast kv lock``.

This command does not retry, so its requests have no time limit of their own: each tries every node, and fails with that
node's error.
"""

import asyncio
import math
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.kv.locked_command import LockedCommand
from txvbcast.client import lock_recipes, lock_steps
from txvbcast.client.async_kv import Lease
from txvbcast.client.failures import LockNotFree
from txvbcast.client.holder import describe_holder
from txvbcast.client.keepalive import RETRY_DELAY_S
from txvbcast.client.lead_rules import RM, TIMEOUT_S
from txvbcast.config.units import format_duration
from txvbcast.errors import Aborted, Forbidden, SubmissionError


@attrs.frozen
class LockOutcome:
    """The result of a command that has run under a lock.

    :ivar code: the command's exit code.
    :ivar lost: the reason why the lock may have been lost before the command ended, or an empty string.
    """

    held: lock_steps.HeldLock
    code: int
    lost: str


class LockProcess(LockedCommand):
    """One run of ``vbcast kv lock``."""

    _BACKGROUND_ADVICE = "only --keep-background lets such processes outlive the lock"

    def run(self, name: str, ttl_s: int, wait_s: float | None) -> LockOutcome:
        """Wait for the lock for at most ``wait_s``, run the command, and release the lock.

        :raises LockNotFree: if the lock was not free in time.
        :raises CommandError: if the lock could not be acquired for another reason.
        :raises click.exceptions.Exit: if a terminating signal has arrived before the command's start.
        """
        self._signalled = asyncio.Event()
        self._requests.queue_limit_s = math.inf
        task = self._serve(self._lock_and_work(name, ttl_s, wait_s), self._signalled.set)
        try:
            outcome = task.result()
        except LockNotFree:
            raise
        except SubmissionError as error:
            if isinstance(error.__cause__, CommandError):
                raise error.__cause__ from None
            raise CommandError("aborted" if isinstance(error, Aborted) else "unreachable", error.reason) from error
        if outcome is None:
            assert self._code is not None
            raise click.exceptions.Exit(self._code)
        return outcome

    async def _lock_and_work(self, name: str, ttl_s: int, wait_s: float | None) -> LockOutcome | None:
        lease = self._requests.new_lease(ttl_s)
        claim = lock_steps.LockClaim(RM, name, lease.id, ttl_s, describe_holder())
        await self._interruptibly(self._requests.grant(lease, math.inf), lease)
        if self._signalled.is_set():
            return None
        lease._start_renewing()
        try:
            token = await self._interruptibly(self._acquire(claim, lease, wait_s), lease)
            if lease.lost:
                raise Aborted(f"cannot acquire lock {name!r}: {lease.lost}")
            if token is None:
                return None
            held = lease._held = lock_steps.HeldLock(claim, token)
            code = await self._interruptibly(self._work(held, lease), lease)
            return None if code is None else LockOutcome(held, code, await self._find_loss(held, lease))
        finally:
            await self._release(lease)

    async def _interruptibly[T](self, step: Coroutine[Any, Any, T], lease: Lease) -> T | None:
        """Run ``step``, and cancel it at a signal and at the loss of the lease. Return None if that has ended it."""
        task = self._loop.create_task(step)
        causes = [self._loop.create_task(self._signalled.wait()), self._loop.create_task(lease.when_lost())]
        for cause in causes:
            cause.add_done_callback(lambda _: task.cancel())
        await asyncio.wait([task])
        for cause in causes:
            cause.cancel()
        return None if task.cancelled() else task.result()

    async def _acquire(self, claim: lock_steps.LockClaim, lease: Lease, wait_s: float | None) -> int:
        until_s = time.monotonic() + (math.inf if wait_s is None else wait_s)
        acquiring = lock_recipes.acquire(claim, TIMEOUT_S, lambda: until_s - time.monotonic(), lambda: lease.lost)
        return await self._requests._run(acquiring)

    async def _find_loss(self, held: lock_steps.HeldLock, lease: Lease) -> str:
        """Return why the lock may have been lost by now. Only a read can reveal a loss since the last renewal."""
        if lease.lost:
            return lease.lost
        ended_s = time.monotonic()

        def may_have_expired() -> bool:
            return lease._schedule.stop_within_s(ended_s) is None

        async def read() -> str | None:
            while True:  # a renewal either ends the doubt, or gives up the lease and so cancels this
                with suppress(SubmissionError):
                    return lock_recipes.why_lost(held, await self._requests.read_key(held.claim, TIMEOUT_S, math.inf))
                if not may_have_expired():
                    return None
                await asyncio.sleep(RETRY_DELAY_S)

        reason = await self._interruptibly(read(), lease)
        if reason is not None:
            return reason
        return (lease.lost or f"lease {lease.id} may have expired") if may_have_expired() else ""

    async def _release(self, lease: Lease) -> None:
        lease._stop_renewing()
        if lease.lost:
            return  # the cluster may be unreachable, and the lease is gone or about to expire
        self._signalled.clear()  # only a further signal cuts the release short
        try:
            await self._interruptibly(self._requests.revoke(lease), lease)
            failure = "interrupted while releasing the lock" if self._signalled.is_set() else ""
        except SubmissionError as error:
            failure = "" if isinstance(error, Forbidden) else error.reason
        if failure:
            self._warn(f"{failure}; lease {lease.id} will expire within {format_duration(lease.ttl)}")

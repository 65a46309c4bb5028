"""Leases and locks as sans-I/O recipes that all clients share. See :mod:`txvbcast.client.recipes`.

The command line executes the steps of :func:`renew` and :func:`acquire` over HTTP.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from txvbcast.client import steps
from txvbcast.client.failures import ClientClosed, LockNotFree
from txvbcast.client.keepalive import ATTEMPT_S_MAX, RETRY_DELAY_S, LeaseKeepAlive
from txvbcast.client.kv_results import FoundKeys, KeyInfo, StepAnswer
from txvbcast.client.lock_steps import HeldLock, LockCheckStep, LockClaim, LockQueueStep
from txvbcast.client.recipes import Flow, QueryStep, SleepStep, execute, transact
from txvbcast.errors import Aborted, NoQuorum, SubmissionError
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import (
    GrantLease,
    RevokeLease,
)

#: The longest lock name. A lock's keys append a slash and up to 16 hex digits to it.
LOCK_CHARS_MAX: Final = KEY_CHARS_MAX - 17


# --- leases -----------------------------------------------------------------------------------------


def grant(rm: str, lease: int, ttl_s: int, timeout_s: float) -> Flow[None]:
    """Grant a lease, and renew it once to make sure that its timer is running."""
    yield from execute(rm, GrantLease(lease, ttl_s), timeout_s)
    yield from keep_alive(rm, lease, timeout_s)


def keep_alive(rm: str, lease: int, timeout_s: float) -> Flow[None]:
    """Renew a lease for its full TTL.

    :raises Aborted: the lease does not exist.
    """
    response: wire.LeaseLeft = yield QueryStep(wire.AskLease(1, rm, lease, True, 1), timeout_s)
    if not response.full_s:
        raise Aborted(f"lease {lease} has expired or was revoked")


def renew(
    rm: str, lease: int, schedule: LeaseKeepAlive, now_s: Callable[[], float], held: HeldLock | None = None
) -> Flow[None]:
    """Make the renewal attempt that is due, or give the lease up, and record the outcome in ``schedule``.

    :param held: the lock whose key to check after the renewal. That read ends before the next renewal is due.
    """
    asked_s = now_s()
    timeout_s = schedule.begin_attempt(asked_s)
    if timeout_s is None:
        return
    try:
        yield from keep_alive(rm, lease, timeout_s)
    except (Aborted, ClientClosed) as error:
        schedule.on_gone(error.reason)
    except SubmissionError as error:
        schedule.on_failed(asked_s, error.reason)
    else:
        schedule.on_renewed(asked_s)
        if held is not None and (spare_s := schedule.pause_s(now_s())) > 0:
            yield from check_key(held, schedule, min(spare_s, ATTEMPT_S_MAX))


def revoke(rm: str, lease: int, timeout_s: float) -> Flow[None]:
    """Revoke a lease, which deletes its keys."""
    yield from execute(rm, RevokeLease(lease), timeout_s)


# --- locks --------------------------------------------------------------------------------------------


def lock_name(name: object) -> str:
    """Validate a lock name, and return it.

    :raises TypeError: the name is not a str.
    :raises ValueError: the name is empty, too long or not valid Unicode.
    """
    text = arguments.text("name", name)
    if not 1 <= len(text) <= LOCK_CHARS_MAX:
        raise ValueError(f"lock name must be 1 to {LOCK_CHARS_MAX} characters, got {len(text)}")
    return text


def check_key(held: HeldLock, schedule: LeaseKeepAlive, timeout_s: float) -> Flow[None]:
    """Record a loss in ``schedule`` if a lock's key was deleted. A read that fails is no loss."""
    with suppress(SubmissionError):
        if not (yield LockCheckStep(held, timeout_s)):
            schedule.on_gone(key_deleted(held.claim))


def key_deleted(claim: LockClaim) -> str:
    """Return the reason for the loss of a lock whose key is missing."""
    return f"the key {claim.key!r} was deleted, or lease {claim.lease} has expired or was revoked"


def why_key_is_gone(claim: LockClaim, timeout_s: float) -> Flow[str]:
    """Find out whether a waiter's key was deleted or has ended with its lease. A holder has no time for this."""
    try:
        yield from keep_alive(claim.rm, claim.lease, timeout_s)
    except Aborted as error:
        return error.reason
    except SubmissionError:
        return key_deleted(claim)
    return f"the key {claim.key!r} was deleted"


def lock_check(step: LockCheckStep) -> Flow[bool]:
    """Execute a :class:`LockCheckStep` as a read-only transaction."""
    is_held = steps.when(step.held.claim.key, create_revision=step.held.token)
    return (yield from transact(step.held.claim.rm, [is_held], (), (), step.timeout_s)).succeeded


def acquire(
    claim: LockClaim, timeout_s: float, left_s: Callable[[], float | None], lost: Callable[[], str]
) -> Flow[int]:
    """Wait until ``claim`` holds the lock, and return the fencing token: the create revision of the claim's key.

    Once the claim is in the queue, it keeps its place while there is no quorum, until its lease is lost.

    :param left_s: returns the remaining time to wait, or None for no limit.
    :param lost: returns the reason why the claim's lease was lost, or an empty string.
    :raises Aborted: the lock could not be acquired in time, or the lease was lost.
    """
    seq, queue = yield LockQueueStep(claim, True, timeout_s)
    while not lost():
        token, before = _queue_position(claim, queue)
        if not token:
            cause = yield from why_key_is_gone(claim, timeout_s)
            raise Aborted(f"cannot acquire lock {claim.name!r}: {cause}")
        if before is None:
            return token
        wait_s = left_s()
        if wait_s is not None and wait_s <= 0:
            who = before.value.decode(errors="replace") or f"the key {before.key}"
            error = LockNotFree(f"the lock {claim.name!r} is not free: {who} is ahead in the queue")
            error.holder = who
            raise error
        longest_s = claim.ttl_s if wait_s is None else min(wait_s, claim.ttl_s)  # by then, the lease may have expired
        yield from await_change(claim.rm, before.key, seq + 1, longest_s)
        try:
            seq, queue = yield LockQueueStep(claim, False, timeout_s)
        except ClientClosed:
            raise
        except NoQuorum:
            yield SleepStep(RETRY_DELAY_S)
    raise Aborted(f"cannot acquire lock {claim.name!r}: {lost()}")


def lock_queue(step: LockQueueStep) -> Flow[tuple[int, StepAnswer]]:
    """Execute a :class:`LockQueueStep` as a transaction."""
    claim, listing = step.claim, steps.items(f"{step.claim.name}/")
    join = [steps.put(claim.key, claim.holder, claim.lease)] if step.joins else []
    is_new = steps.when(claim.key, version=0)
    done = yield from transact(claim.rm, [is_new], [*join, listing], [listing], step.timeout_s)
    return done.seq, done.results[-1]


def _queue_position(claim: LockClaim, found: FoundKeys) -> tuple[int, KeyInfo | None]:
    """Return a lock claim's fencing token, and the key just ahead of the claim in the lock's queue.

    The key is None if the claim holds the lock. The token is 0 if the claim is not in the queue.
    """
    if found.more:
        raise Aborted(f"too many clients are waiting for the lock {claim.name!r}")
    token = next((each.create_revision for each in found.keys if each.key == claim.key), 0)
    earlier = [each for each in found.keys if each.create_revision < token]
    return token, max(earlier, key=lambda each: each.create_revision, default=None)


def join_queue(claim: LockClaim, timeout_s: float, only_if_empty: bool) -> Flow[bool]:
    """Add a claim's key to its lock's queue, and return whether it was added."""
    conditions = [steps.when(prefix=f"{claim.name}/", create_revision=0)] if only_if_empty else []
    join = steps.put(claim.key, claim.holder, claim.lease)
    return (yield from transact(claim.rm, conditions, [join], (), timeout_s)).succeeded


def read_queue(rm: str, name: str, timeout_s: float) -> Flow[tuple[int, list[KeyInfo]]]:
    """Return the seq of a linearizable read, and the keys that a lock's queue had then, oldest first."""
    done = yield from transact(rm, (), [steps.items(f"{name}/")], (), timeout_s)
    (found,) = done.results
    assert isinstance(found, FoundKeys)
    if found.more:
        raise Aborted(f"too many clients are waiting for the lock {name!r}")
    return done.seq, sorted(found.keys, key=lambda each: each.create_revision)


def await_change(rm: str, prefix: str, first: int, longest_s: float) -> Flow[None]:
    """Wait for a change to a key with ``prefix`` in log entry ``first`` or later, for at most ``longest_s``."""
    try:
        yield QueryStep(wire.AskChanges(1, rm, prefix, first), longest_s)
    except ClientClosed:
        raise
    except NoQuorum:
        return  # timed out

"""Leases and locks as sans-I/O recipes that all clients share. See :mod:`txvbcast.client.recipes`.

The command line executes the steps of :func:`renew` and :func:`acquire` over HTTP.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import attrs

from txvbcast.client import steps
from txvbcast.client.failures import ClientClosed, LockNotFree
from txvbcast.client.keepalive import ATTEMPT_S_MAX, RETRY_DELAY_S, LeaseKeepAlive
from txvbcast.client.kv_results import FoundKeys, KeyInfo, key_info
from txvbcast.client.lock_steps import (
    HeldLock,
    JoinCondition,
    LockCheckStep,
    LockClaim,
    LockQueue,
    LockQueueStep,
    contenders_among,
)
from txvbcast.client.recipes import Flow, QueryStep, SleepStep, SubmitStep, execute, transact
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, SubmissionError
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import GrantLease, RevokeLease, TxnCommand, decode_outcome, encode_command

#: The longest lock name. A lock's keys append a slash and up to 16 hex digits to it.
LOCK_CHARS_MAX: Final = KEY_CHARS_MAX - 17
#: The number of conditional joins of an attempt that cannot wait, a rough choice. Each costs a log entry. More than two
#: are made only if the keys under the lock's name exceed one page, and keep changing.
CONDITIONAL_JOINS_MAX: Final = 8
#: How often a listing of several pages starts, if the key history keeps dropping its position. A rough choice.
LISTING_ATTEMPTS_MAX: Final = 3
#: The part of a key from its first byte that is not UTF-8. A watch's prefix must be text.
_BINARY_TAIL: Final = re.compile(r"[\udc80-\udcff].*", re.DOTALL)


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
        raise Aborted(_lease_gone(lease))


def _lease_gone(lease: int) -> str:
    return f"lease {lease} has expired or was revoked"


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


def time_to_wait(blocking: object, timeout: object, default_s: float | None) -> float | None:
    """Validate the arguments of a lock's ``acquire``, and return the time to wait, or None for no limit.

    :raises TypeError: an argument has the wrong type.
    :raises ValueError: the timeout is NaN, or is given for an attempt that does not block.
    """
    if not isinstance(blocking, bool):
        raise TypeError(f"blocking must be True or False, got {type(blocking).__name__}; give a time as timeout=")
    if timeout is None:
        return default_s if blocking else 0.0
    if not blocking:
        raise ValueError("an attempt with blocking=False does not wait; omit the timeout")
    return arguments.wait("timeout", timeout)


def acquire(
    claim: LockClaim, timeout_s: float, left_s: Callable[[], float | None], lost: Callable[[], str]
) -> Flow[int]:
    """Wait until ``claim`` holds the lock, and return the fencing token: the create revision of the claim's key.

    Once the claim is in the queue, it keeps its place while there is no quorum, until its lease is lost.

    :param left_s: returns the remaining time to wait, or None for no limit.
    :param lost: returns the reason why the claim's lease was lost, or an empty string.
    :raises LockNotFree: the lock was not free in time.
    :raises Aborted: the claim's key or lease was lost.
    """
    wait_s = left_s()
    queue = yield from join_queue(claim, timeout_s, only_if_empty=wait_s is not None and wait_s <= 0)
    if not queue.has_joined:
        raise _not_free(queue)
    while not lost():
        position = next((offset for offset, each in enumerate(queue.contenders) if claim.owns(each)), None)
        if position is None:
            cause = yield from why_key_is_gone(claim, timeout_s)
            raise Aborted(f"cannot acquire lock {claim.name!r}: {cause}")
        if position == 0:
            return queue.contenders[0].create_revision
        wait_s = left_s()
        if wait_s is not None and wait_s <= 0:
            raise _not_free(queue)
        longest_s = claim.ttl_s if wait_s is None else min(wait_s, claim.ttl_s)  # by then, the lease may have expired
        ahead = _BINARY_TAIL.sub("", queue.contenders[position - 1].key)
        yield from await_changes(wire.AskChanges(1, claim.rm, ahead, queue.next_seq), longest_s)
        try:
            queue = yield LockQueueStep(claim.rm, claim.name, timeout_s)
        except ClientClosed:
            raise
        except NoQuorum:
            yield SleepStep(RETRY_DELAY_S)
    raise Aborted(f"cannot acquire lock {claim.name!r}: {lost()}")


def _not_free(queue: LockQueue) -> LockNotFree:
    first = queue.contenders[0]
    who = first.value.decode(errors="replace") or f"the key {first.key}"
    error = LockNotFree(f"the lock {queue.name!r} is not free: {who} is ahead in the queue")
    error.holder = who
    return error


def join_queue(claim: LockClaim, timeout_s: float, only_if_empty: bool) -> Flow[LockQueue]:
    """Add a claim's key to its lock's queue, and return the queue. It has a contender even if the claim stayed out.

    :param only_if_empty: stay out of a queue that has a contender. A claim that cannot wait would otherwise turn others
        away from a free lock until it has left. A condition cannot tell contenders from the keys of longer names, so
        the claim joins in the ordinary way if those keep arriving.
    """
    condition = JoinCondition("lease", "=", 0)
    for attempt in range(CONDITIONAL_JOINS_MAX if only_if_empty else 0):
        queue: LockQueue = yield LockQueueStep(claim.rm, claim.name, timeout_s, claim, condition)
        if queue.has_joined or queue.contenders:
            return queue
        if attempt and queue.is_atomic:
            break
        condition = JoinCondition("create_revision", "<", queue.revision + 1)
    queue = yield LockQueueStep(claim.rm, claim.name, timeout_s, claim)
    return queue


def await_changes(question: wire.AskChanges, longest_s: float) -> Flow[wire.Changes | None]:
    """Wait for the response to a watch, for at most ``longest_s``. Return None if there was none."""
    try:
        changes: wire.Changes = yield QueryStep(question, longest_s)
    except ClientClosed:
        raise
    except NoQuorum:
        return None  # timed out
    return changes


def holder(rm: str, name: str, timeout_s: float) -> Flow[KeyInfo | None]:
    """Return the key of a lock's holder, or None if the lock is free."""
    queue: LockQueue = yield LockQueueStep(rm, name, timeout_s)
    return next(iter(queue.contenders), None)


def release(held: HeldLock, schedule: LeaseKeepAlive, timeout_s: float) -> Flow[bool]:
    """Revoke a lock's lease, and return whether the lock was still held. Record a loss in ``schedule``.

    :raises SubmissionError: no loss is known, and the check or the revocation has failed.
    """
    lease, doubt = held.claim.lease, ""
    if not schedule.lost:
        try:
            schedule.lost = why_lost(held, (yield LockCheckStep(held.claim, timeout_s)))
        except SubmissionError as error:
            doubt = error.reason
    request_id = f"release-{lease:x}" if doubt else None  # for the error below
    try:
        committed: Committed = yield SubmitStep(
            held.claim.rm, encode_command(RevokeLease(lease)), timeout_s, request_id
        )
    except SubmissionError:
        if schedule.lost:
            return False
        raise
    if decode_outcome(committed.result).failure:
        schedule.lost = schedule.lost or _lease_gone(lease)
    elif doubt:
        reason = f"the lock {held.claim.name!r} was released, but it is unknown whether it was still held: {doubt}"
        raise OutcomeUnknown(reason, request_id=request_id)
    return not schedule.lost


# --- losses ---


def check_key(held: HeldLock, schedule: LeaseKeepAlive, timeout_s: float) -> Flow[None]:
    """Record a loss in ``schedule`` if a lock's key was deleted or has lost its lease. A read that fails is no loss."""
    with suppress(SubmissionError):
        if reason := why_lost(held, (yield LockCheckStep(held.claim, timeout_s))):
            schedule.on_gone(reason)


def why_lost(held: HeldLock, key: KeyInfo | None) -> str:
    """Return why a lock is lost, given the current state of its key, or an empty string if it is still held."""
    if key is None or key.create_revision != held.token:
        return f"the key {held.claim.key!r} was deleted, or {_lease_gone(held.claim.lease)}"
    return "" if held.claim.owns(key) else _key_detached(held.claim)


def _key_detached(claim: LockClaim) -> str:
    return f"the key {claim.key!r} was written without its lease"


def key_gone(claim: LockClaim) -> str:
    """Return every possible reason why a claim's key has left the queue."""
    return f"the key {claim.key!r} was deleted or written without its lease, or {_lease_gone(claim.lease)}"


def why_key_is_gone(claim: LockClaim, timeout_s: float) -> Flow[str]:
    """Find out why a waiter's key has left the queue. A holder has no time for this."""
    try:
        yield from keep_alive(claim.rm, claim.lease, timeout_s)
        key: KeyInfo | None = yield LockCheckStep(claim, timeout_s)
    except Aborted as error:
        return error.reason
    except SubmissionError:
        return key_gone(claim)
    return f"the key {claim.key!r} was deleted" if key is None or claim.owns(key) else _key_detached(claim)


# --- the steps on the native protocol ---


def lock_check(step: LockCheckStep) -> Flow[KeyInfo | None]:
    """Execute a :class:`LockCheckStep`."""
    read = steps.get(step.claim.key)
    page = yield from _read_page(step.claim.rm, wire.KeySpan(read.key, read.end), step.timeout_s)
    return key_info(page.keys[0]) if page.keys else None


def lock_queue(step: LockQueueStep) -> Flow[LockQueue]:
    """Execute a :class:`LockQueueStep`."""
    claim, prefix = step.joining, f"{step.name}/"
    if claim is None:
        return (yield from _read_queue(step))
    conditions = []
    if step.only_if is not None:
        compared: dict[str, Any] = {step.only_if.attribute: step.only_if.operand}
        conditions.append(steps.when(prefix=prefix, relation=step.only_if.relation, **compared))
    join, listing = steps.put(claim.key, claim.holder, claim.lease), steps.items(prefix)
    done = yield from transact(step.rm, conditions, [join, listing], [listing], step.timeout_s)
    found = done.results[-1]
    assert isinstance(found, FoundKeys)
    if found.more:
        return attrs.evolve((yield from _read_queue(step)), has_joined=done.succeeded, is_atomic=False)
    return LockQueue(step.name, contenders_among(step.name, found.keys), done.seq, done.revision, done.succeeded)


def _read_queue(step: LockQueueStep) -> Flow[LockQueue]:
    """List a lock's queue as of one position in the key history, however many other keys are under its name."""
    keys = steps.items(f"{step.name}/")
    first = wire.ReadSpans(1, step.rm, (wire.KeySpan(keys.key, keys.end),), 1, encode_command(TxnCommand((keys,))))
    for _ in range(LISTING_ATTEMPTS_MAX):
        response: wire.Spans = yield QueryStep(first, step.timeout_s)
        result, (page,), found = decode_outcome(response.result or b""), response.spans, list[KeyInfo]()
        assert result.done is not None
        while not page.forgotten:
            found += contenders_among(step.name, map(key_info, page.keys))
            if not page.more:
                return LockQueue(step.name, contenders_among(step.name, found), response.applied + 1, result.revision)
            child, is_nested, _rest = page.keys[-1].key.removeprefix(keys.key).partition(b"/")
            start = keys.key + child + (b"0" if is_nested else b"\0")  # "0" follows "/", and skips the rest of a folder
            page = yield from _read_page(step.rm, wire.KeySpan(start, keys.end, result.done.place), step.timeout_s)
    raise Aborted(
        f"cannot list the queue of lock {step.name!r}, because the key history is trimmed faster than the keys under "
        "that name can be read; use a name without other keys, or raise kv.history_changes and kv.history_bytes"
    )


def _read_page(rm: str, span: wire.KeySpan, timeout_s: float) -> Flow[wire.SpanRead]:
    response: wire.Spans = yield QueryStep(wire.ReadSpans(1, rm, (span,), 1), timeout_s)
    return response.spans[0]

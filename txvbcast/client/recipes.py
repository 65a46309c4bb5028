"""Calls that take several steps, without I/O: each client carries out what they want in its own way.

A flow is a generator.  It yields what it wants, and is sent the answer, or thrown the SubmissionError that has come
instead.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from itertools import chain
from reprlib import repr as shortened
from typing import Any, Final, TypeVar, Union

import attrs

from txvbcast.client import steps
from txvbcast.client.failures import BadRequest, ClientClosed
from txvbcast.client.kv_results import FoundKeys, KeyInfo, StepAnswer, TxnResult, state_of
from txvbcast.client.query import Question
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, SubmissionError
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.kv import KEY_CHARS_MAX, decode_result
from txvbcast.wire.kv_operations import (
    OPERATIONS_MAX,
    Command,
    CommandResult,
    Compare,
    DeleteRangeOp,
    GrantLease,
    PutOp,
    RangeOp,
    RevokeLease,
    Txn,
    TxnCommand,
    decode_outcome,
    encode_command,
    not_yet,
    why,
)

T = TypeVar("T")


@attrs.frozen
class SubmitStep:
    """A transaction to hand in; answered by Committed."""

    rm: str
    payload: bytes
    timeout_s: float
    request_id: str | None = None


@attrs.frozen
class QueryStep:
    """A question to a node; with the timeout None it waits for ever."""

    question: Question
    timeout_s: float | None


@attrs.frozen
class SleepStep:
    """Time that has to pass."""

    delay_s: float


Wanted = Union[SubmitStep, QueryStep, SleepStep]
Flow = Generator[Wanted, Any, T]
#: Behind the name of a lock its keys have a slash and up to 16 digits.
LOCK_CHARS_MAX: Final = KEY_CHARS_MAX - 17
KeyStep = Union[PutOp, RangeOp, DeleteRangeOp]
_STEPS: Final = (PutOp, RangeOp, DeleteRangeOp)


# --- transactions ---------------------------------------------------------------------------------


def perform(
    rm: str, command: Command, timeout_s: float, request_id: str | None = None
) -> Flow[tuple[int, CommandResult]]:
    """Have the store perform a command: its entry in the log, and what came of it.

    :raises Aborted: it has changed nothing.
    :raises BadRequest: ``rm`` is no key-value store.
    """
    committed: Committed = yield SubmitStep(rm, encode_command(command), timeout_s, request_id)
    return committed.seq, _result(rm, committed.result)


def _look(rm: str, transaction: TxnCommand, timeout_s: float) -> Flow[tuple[int, CommandResult]]:
    """What comes of a transaction that changes nothing, without an entry in the log: the seq of the state, and that."""
    told: wire.Spans = yield QueryStep(wire.ReadSpans(1, rm, (), 1, encode_command(transaction)), timeout_s)
    return told.applied, _result(rm, told.result or b"")


def _result(rm: str, told: bytes) -> CommandResult:
    """:raises Aborted: the command has changed nothing; BadRequest: ``rm`` is no key-value store."""
    try:
        result = decode_outcome(told)
    except ValueError:
        raise _not_performed(rm, told) from None
    if result.failure:
        raise Aborted(why(result.failure))
    return result


def _not_performed(rm: str, result: bytes) -> SubmissionError:
    """Why a store has not understood a command, if it is one."""
    try:
        decode_result(result)
    except ValueError:
        return BadRequest(f"the resource manager {rm!r} does not answer as a key-value store does")
    return Aborted(not_yet("leases and transactions on several keys"))


def transact(
    rm: str,
    conditions: Sequence[Compare],
    then: Sequence[KeyStep],
    otherwise: Sequence[KeyStep],
    timeout_s: float,
    request_id: str | None = None,
) -> Flow[TxnResult]:
    """Compare, and do one thing or another; then ask what was read, which follows from the history of the store.

    :raises TypeError: something else is among the conditions, or the steps.
    :raises ValueError: there are too many, or one makes no sense.
    """
    transaction = _transaction(conditions, then, otherwise)
    if transaction.changes_nothing:
        seq, result = yield from _look(rm, transaction, timeout_s)
    else:
        seq, result = yield from perform(rm, transaction, timeout_s, request_id)
    assert result.done is not None
    (chosen,) = result.done.steps
    done = tuple(zip(transaction.chosen(chosen.succeeded), chosen.steps, strict=True))
    spans = [wire.KeySpan(step.key, step.end, told.place) for step, told in done if isinstance(step, RangeOp)]
    try:
        found = iter((yield from _read(rm, spans, timeout_s)) if spans else ())
    except SubmissionError as error:
        if transaction.changes_nothing:
            raise
        reason = f"the transaction is committed as entry {seq}, but what it has read is not known: {error.reason}"
        raise OutcomeUnknown(reason, error.who, request_id) from error
    results = tuple(_answer(step, told.count, found) for step, told in done)
    return TxnResult(chosen.succeeded, seq, result.revision, results)


def _transaction(conditions: Sequence[Compare], then: Sequence[KeyStep], otherwise: Sequence[KeyStep]) -> TxnCommand:
    compares = _all("conditions", conditions, (Compare,), "when()")
    steps = [
        _all(name, given, _STEPS, "put(), get(), items(), delete() and delete_prefix()")
        for name, given in (("then", then), ("otherwise", otherwise))
    ]
    transaction = TxnCommand((Txn(compares, *map(len, steps)), *chain(*steps)))
    transaction.check()
    return transaction


def _all(name: str, given: object, kinds: tuple[type, ...], makers: str) -> tuple[Any, ...]:
    """``given``, which must be a sequence of what these functions of :mod:`txvbcast.client.steps` make."""
    many = tuple(given) if isinstance(given, Iterable) else (None,)
    if not all(isinstance(each, kinds) for each in many):
        raise TypeError(f"{name} must be a list of what {makers} of txvbcast.client.steps give, got {shortened(given)}")
    if len(many) > OPERATIONS_MAX:
        raise ValueError(f"{name} must be at most {OPERATIONS_MAX}, got {len(many)}")
    return many


def _read(rm: str, spans: Sequence[wire.KeySpan], timeout_s: float) -> Flow[list[FoundKeys]]:
    found: list[wire.SpanRead] = []
    while len(found) < len(spans):
        answer: wire.Spans = yield QueryStep(wire.ReadSpans(1, rm, tuple(spans[len(found) :]), 1), timeout_s)
        found += answer.spans
    if any(span.forgotten for span in found):
        raise Aborted("it was performed so long ago that the history of the store does not go back to it")
    return [FoundKeys(tuple(map(state_of, span.keys)), span.more) for span in found]


def _answer(step: object, count: int, found: Any) -> StepAnswer:
    if isinstance(step, RangeOp):
        keys: FoundKeys = next(found)
        is_single = step.end == step.key + b"\0"
        return keys if not is_single else keys.keys[0] if keys.keys else None
    return count if isinstance(step, DeleteRangeOp) else None


# --- leases -----------------------------------------------------------------------------------------


def grant(rm: str, lease: int, ttl_s: int, timeout_s: float) -> Flow[None]:
    """Begin a lease, and see that somebody counts its time."""
    yield from perform(rm, GrantLease(lease, ttl_s), timeout_s)
    yield from keep(rm, lease, timeout_s)


def keep(rm: str, lease: int, timeout_s: float) -> Flow[None]:
    """Give a lease its full time anew.

    :raises Aborted: there is none of that id.
    """
    told: wire.LeaseLeft = yield QueryStep(wire.AskLease(1, rm, lease, True, 1), timeout_s)
    if not told.full_s:
        raise Aborted(f"lease {lease} has ended")


def revoke(rm: str, lease: int, timeout_s: float) -> Flow[None]:
    """End a lease, and delete its keys."""
    yield from perform(rm, RevokeLease(lease), timeout_s)


# --- locks --------------------------------------------------------------------------------------------


def lock_name(name: object) -> str:
    """``name``, which can be that of a lock.

    :raises TypeError: it is not a str.
    :raises ValueError: it is too short or too long, or no Unicode text.
    """
    text = arguments.text("name", name)
    if not 1 <= len(text) <= LOCK_CHARS_MAX:
        raise ValueError(f"the name of a lock has 1 to {LOCK_CHARS_MAX} characters, this one has {len(text)}")
    return text


@attrs.frozen
class LockClaim:
    """A key with a lease, below the name of a lock: who was created first has it.

    ``etcdctl lock`` and ``vbcast kv lock`` have the same keys, so all respect each other.

    :ivar ttl_s: the full time of the lease.
    :ivar holder: what others are told of who has it.
    """

    rm: str
    name: str
    lease: int
    ttl_s: float
    holder: str

    @property
    def key(self) -> str:
        """Its own."""
        return f"{self.name}/{self.lease:x}"


def take(claim: LockClaim, timeout_s: float, left_s: Callable[[], float | None]) -> Flow[int]:
    """Wait for a lock; the revision at which its key was created.

    :param left_s: how long it may still take; None: for ever.
    :raises Aborted: somebody else has it, or the lease has ended.
    """
    look = steps.items(f"{claim.name}/")
    put = steps.put(claim.key, claim.holder, claim.lease)
    done = yield from transact(claim.rm, [steps.when(claim.key, version=0)], [put, look], [look], timeout_s)
    while True:
        token, before = _place(claim, done.results[-1])
        if before is None:
            return token
        wait_s = left_s()
        if wait_s is not None and wait_s <= 0:
            who = before.value.decode(errors="replace") or f"the key {before.key}"
            raise Aborted(f"the lock {claim.name!r} is not free: {who} is before")
        yield from _wait(claim, before.key, done.seq + 1, wait_s)
        done = yield from transact(claim.rm, (), [look], (), timeout_s)


def _place(claim: LockClaim, found: StepAnswer) -> tuple[int, KeyInfo | None]:
    """The token of a claim, and who has to go before."""
    assert isinstance(found, FoundKeys)
    if found.more:
        raise Aborted(f"too many wait for the lock {claim.name!r}")
    token = next((each.create_revision for each in found.keys if each.key == claim.key), None)
    if token is None:
        raise Aborted(f"the lock {claim.name!r} was not got: lease {claim.lease} has ended")
    earlier = [each for each in found.keys if each.create_revision < token]
    return token, max(earlier, key=lambda each: each.create_revision, default=None)


def _wait(claim: LockClaim, key: str, first: int, wait_s: float | None) -> Flow[None]:
    """Until something may have become of ``key``, the time is over, or the claim's own lease may have ended."""
    longest_s = claim.ttl_s if wait_s is None else min(wait_s, claim.ttl_s)
    try:
        yield QueryStep(wire.AskChanges(1, claim.rm, key, first), longest_s)
    except ClientClosed:
        raise
    except NoQuorum:
        return  # it has taken as long as it may

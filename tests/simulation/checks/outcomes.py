"""Invariants 3, 4 and 5 from the clients' side: every reported outcome matches the log."""

from collections import Counter, defaultdict
from collections.abc import Sequence

from txvbcast.errors import Aborted, Committed, NoQuorum, Overloaded
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.base.violations import Violation


def check_outcomes(outcomes: Sequence[Outcome], applied: Sequence[tuple[int, bytes]]) -> None:
    """Compare the outcomes that clients received with the transactions that were applied.

    :param applied: the (seq, payload) pairs that an up-to-date node has applied.
    :raises Violation: if a committed transaction is missing or at a different seq, a rejected one was applied, or a
        payload or request was applied twice.
    """
    seqs: dict[bytes, int] = {payload: seq for seq, payload in applied}
    twice = [payload for payload, count in Counter(payload for _, payload in applied).items() if count > 1]
    if twice:
        raise Violation(f"invariant 5: transactions were applied more than once: {twice[:3]}")
    attempts: dict[object, list[Outcome]] = defaultdict(list)
    for outcome in outcomes:
        attempts[outcome.request_id or outcome.payload].append(outcome)
        if isinstance(outcome.answer, (Aborted, NoQuorum, Overloaded)) and outcome.payload in seqs:
            raise Violation(
                f"invariant 4: {outcome.payload!r} was reported as {outcome.kind} but was applied at seq "
                f"{seqs[outcome.payload]}"
            )
    for request, tries in attempts.items():
        _check_request(request, tries, seqs)


def _check_request(request: object, attempts: Sequence[Outcome], seqs: dict[bytes, int]) -> None:
    """Check that a retried request was applied at most once, and that every successful attempt reports the same seq."""
    there = [seqs[attempt.payload] for attempt in attempts if attempt.payload in seqs]
    if len(there) > 1:
        raise Violation(f"invariant 5: request {request!r} was applied {len(there)} times, at seqs {there}")
    for attempt in attempts:
        if isinstance(attempt.answer, Committed) and [attempt.answer.seq] != there:
            raise Violation(
                f"invariant 3: {attempt.payload!r} was reported as committed at seq {attempt.answer.seq} but was "
                f"applied at seqs {there}"
            )

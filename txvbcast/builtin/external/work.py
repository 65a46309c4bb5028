"""Build the responses to an external resource manager's polls: vote requests, decisions and snapshot chunks."""

from typing import Final

from msgspec import UNSET

from txvbcast.builtin.external.outbox import ExternalOutbox
from txvbcast.builtin.external.registration import Registration
from txvbcast.builtin.external.snapshot import ExternalSnapshot
from txvbcast.wire.client_messages import AskWork, TxName, Work

#: Approximate maximum size of the transactions or snapshot chunks in one response.
WORK_BYTES: Final = 4 << 20


def needs_snapshot(query: AskWork, outbox: ExternalOutbox, snapshot: ExternalSnapshot) -> bool:
    """Return whether a client is too far behind for the outbox, or has applied nothing and may lack initial data."""
    if snapshot.first_seq:
        return not (query.applied or query.skips_first)
    return query.applied < snapshot.seq and not outbox.reaches(query.applied)


def snapshot_for(registration: Registration, query: AskWork, snapshot: ExternalSnapshot) -> Work:
    """Return the next snapshot chunks for a client that needs the snapshot."""
    begin = end = _begin(query, snapshot)
    size_bytes = 0
    while end < len(snapshot.chunks) and size_bytes < WORK_BYTES:
        size_bytes += len(snapshot.chunks[end])
        end += 1
    return Work(
        query=query.query,
        life=registration.life,
        applied=query.applied,
        state_seq=snapshot.covered_seq,
        pieces=tuple(snapshot.chunks[begin:end]),
        more=end < len(snapshot.chunks),
        is_first=bool(snapshot.first_seq) or UNSET,
    )


def starts_download(query: AskWork, snapshot: ExternalSnapshot) -> bool:
    """Return whether the client has not received any chunk of the current snapshot yet."""
    return not _begin(query, snapshot)


def _begin(query: AskWork, snapshot: ExternalSnapshot) -> int:
    return query.pieces if query.state_seq == snapshot.covered_seq else 0


def work_for(
    registration: Registration,
    query: AskWork,
    applied: int,
    outbox: ExternalOutbox,
    snapshot: ExternalSnapshot,
    bytes_max: int | None = None,
) -> Work | None:
    """Return the vote requests, aborts and committed transactions for a client's poll, or None if there are none yet.

    :param applied: the seq of the last log entry that this node has applied.
    :param bytes_max: replaces ``WORK_BYTES``.
    """
    registration.acknowledge(query.heard if registration.life == query.life else 0)
    if registration.is_preparing_decided:
        return None  # the decision would overtake an asynchronous prepare, whose reservation would then outlast it
    transactions, covered = outbox.since(query.applied, applied, bytes_max or WORK_BYTES)
    instructions, newest = registration.sendable(covered)
    is_full = snapshot.is_wanted(snapshot.keep_bytes)
    is_first = not is_full and bool(query.offers_first) and snapshot.is_first_wanted
    wants_snapshot = (is_full or is_first) and registration.round != (snapshot.round, is_first)
    is_behind = registration.life != query.life or query.applied < snapshot.seq
    if not (is_behind or registration.empty_responses or instructions or transactions or wants_snapshot):
        return None
    if wants_snapshot:
        registration.round = snapshot.round, is_first
    registration.empty_responses = max(0, registration.empty_responses - 1)
    registration.was_sent_all = covered >= applied
    registration.sent = max(registration.sent, newest)
    return Work(
        query=query.query,
        life=registration.life,
        applied=covered,
        newest=newest,
        given_up=tuple(
            TxName(instruction.vote.tx.flight, instruction.vote.tx.index)
            for instruction in instructions
            if instruction.is_aborted
        ),
        performed=tuple(transactions),
        asked=tuple(instruction.vote.tx for instruction in instructions if not instruction.is_aborted),
        state_above=snapshot.keep_bytes if wants_snapshot and is_full else 0,
        wants_first=(wants_snapshot and is_first) or UNSET,
    )

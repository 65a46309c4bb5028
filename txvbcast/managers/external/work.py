"""Puts together what a program has to do next."""

from __future__ import annotations

from typing import Final

from txvbcast.managers.external.backlog import ExternalBacklog
from txvbcast.managers.external.snapshot import ExternalSnapshot
from txvbcast.managers.external.votes import Registration
from txvbcast.wire.client_messages import AskWork, TxName, Work

#: One answer holds transactions, or pieces of a state, of about so many bytes.
WORK_BYTES: Final = 4 << 20


def state_for(engagement: Registration, query: AskWork, state: ExternalSnapshot) -> Work:
    """The next pieces of the state, for a program that has missed what the backlog does not have any more."""
    begin = end = _begin(query, state)
    size_bytes = 0
    while end < len(state.pieces) and size_bytes < WORK_BYTES:
        size_bytes += len(state.pieces[end])
        end += 1
    return Work(
        query=query.query,
        life=engagement.life,
        applied=query.applied,
        state_seq=state.seq,
        pieces=tuple(state.pieces[begin:end]),
        more=end < len(state.pieces),
    )


def begins_state(query: AskWork, state: ExternalSnapshot) -> bool:
    """Whether a program has nothing of the state yet."""
    return not _begin(query, state)


def _begin(query: AskWork, state: ExternalSnapshot) -> int:
    return query.pieces if query.state_seq == state.seq else 0


def work_for(
    engagement: Registration, query: AskWork, applied: int, backlog: ExternalBacklog, state: ExternalSnapshot
) -> Work | None:
    """What a program has to do that has asked; None: nothing yet.

    :param applied: the last entry of the log that this node has performed.
    """
    if engagement.life == query.life:
        engagement.on_heard(query.heard)
    orders = engagement.orders
    performed = tuple(backlog.since(query.applied, WORK_BYTES))
    wants_state = state.is_wanted(state.keep_bytes) and engagement.round != state.round
    is_behind = engagement.life != query.life or query.applied < state.seq
    if not (is_behind or orders or performed or wants_state):
        return None
    if wants_state:
        engagement.round = state.round
    is_all = not performed or performed[-1].seq == backlog.newest_seq
    return Work(
        query=query.query,
        life=engagement.life,
        applied=max(applied, query.applied) if is_all else performed[-1].seq,
        newest=engagement.newest,
        given_up=tuple(TxName(order.vote.tx.flight, order.vote.tx.index) for order in orders if order.is_given_up),
        performed=performed,
        asked=tuple(order.vote.tx for order in orders if not order.is_given_up),
        state_above=state.keep_bytes if wants_state else 0,
    )

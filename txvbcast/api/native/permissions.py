"""What a client has to be allowed for each kind of query."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from txvbcast.api.native.kv import Store
from txvbcast.security.access import Access, Right, Visitor
from txvbcast.security.requirements import (
    ANY,
    ASK_LEASE,
    NOTHING,
    READ_KEYS,
    WRITE_ALL,
    Need,
    check_keeping,
    check_operation,
)
from txvbcast.wire import client_messages as m
from txvbcast.wire.key_names import span_of
from txvbcast.wire.key_range import EVERYTHING, Span, with_prefix
from txvbcast.wire.kv import decode_operation

NEEDS: Final[Mapping[type, Need]] = {
    m.GetKeys: READ_KEYS,
    m.ListKeys: READ_KEYS,
    m.ReadSpans: READ_KEYS,
    m.AskChanges: READ_KEYS,
    m.AskLease: ASK_LEASE,
    m.AskOutcome: ANY,
    m.AskStatus: ANY,
    m.Follow: ANY,
    m.Unfollow: NOTHING,
    m.AskWork: WRITE_ALL,
    m.CastVotes: WRITE_ALL,
}


def check_query(access: Access, visitor: Visitor, query: Any, stores: Mapping[str, Store]) -> None:
    """Whether a client may ask that.

    :raises Forbidden: it may not.
    """
    NEEDS[type(query)].check(access, visitor)
    match query:
        case m.GetKeys():
            for key in query.keys:
                access.check(visitor, Right.READ, Span(*span_of(key.encode())))
        case m.ListKeys() | m.AskChanges():
            access.check(visitor, Right.READ, with_prefix(query.prefix.encode()))
        case m.ReadSpans():
            for span in query.spans:
                access.check(visitor, Right.READ, Span(span.key, span.end))
            if query.transaction is not None:
                check_operation(access, visitor, decode_operation(query.transaction), lambda lease: ())
        case m.AskLease(renews=True) if query.rm in stores:
            check_keeping(access, visitor, stores[query.rm].keys_of(query.lease))


def lasting(query: Any) -> tuple[Right | None, Span] | None:
    """What a client has to be allowed for as long as it waits for the answers; None: for a moment only."""
    match query:
        case m.AskChanges():
            return Right.READ, with_prefix(query.prefix.encode())
        case m.AskWork():
            return Right.WRITE, EVERYTHING
        case m.Follow():
            return None, EVERYTHING
    return None

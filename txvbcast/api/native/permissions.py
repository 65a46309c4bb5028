"""The permissions that each kind of native query requires."""

from collections.abc import Mapping
from typing import Any, Final

from txvbcast.kv.service import KeyValueService
from txvbcast.security.access import Access, Action, AuthContext
from txvbcast.security.requirements import (
    ANY,
    ASK_LEASE,
    NOTHING,
    OUTCOME,
    READ_ALL,
    READ_KEYS,
    SETTLE,
    WRITE_ALL,
    Requirement,
    check_operation,
    check_renewal,
    check_settlement,
)
from txvbcast.wire import client_messages as m
from txvbcast.wire.key_names import range_of
from txvbcast.wire.key_range import EVERYTHING, KeyRange, with_prefix
from txvbcast.wire.kv import decode_operation

REQUIREMENTS: Final[Mapping[type, Requirement]] = {
    m.GetKeys: READ_KEYS,
    m.ListKeys: READ_KEYS,
    m.ReadSpans: READ_KEYS,
    m.AskChanges: READ_KEYS,
    m.AskManager: READ_ALL,
    m.AskLease: ASK_LEASE,
    m.AskOutcome: OUTCOME,
    m.Settle: SETTLE,
    m.AskStatus: ANY,
    m.Follow: ANY,
    m.Unfollow: NOTHING,
    m.AskWork: WRITE_ALL,
    m.CastVotes: WRITE_ALL,
    m.AskLastSeq: WRITE_ALL,
}


def check_query(access: Access, auth: AuthContext, query: Any, stores: Mapping[str, KeyValueService]) -> None:
    """Check that the caller has the permissions for a query.

    :raises Forbidden: if a permission is missing.
    """
    REQUIREMENTS[type(query)].check(access, auth)
    match query:
        case m.GetKeys():
            for key in query.keys:
                access.check(auth, Action.READ, KeyRange(*range_of(key.encode())))
        case m.ListKeys() | m.AskChanges():
            access.check(auth, Action.READ, with_prefix(query.prefix.encode()))
        case m.ReadSpans():
            for span in query.spans:
                access.check(auth, Action.READ, KeyRange(span.key, span.end))
            if query.transaction is not None:
                check_operation(access, auth, decode_operation(query.transaction), lambda lease: ())
        case m.AskLease(renews=True) if query.rm in stores:
            check_renewal(access, auth, stores[query.rm].lease_keys(query.lease))
        case m.Settle():
            check_settlement(access, auth, bool(stores))


def held_permission(query: Any) -> tuple[Action | None, KeyRange] | None:
    """Return the action and key range for which a query needs permission for as long as it is open.

    That concerns long polls, subscriptions and reads of a manager. Return None for other queries, whose permissions are
    checked only once.
    """
    match query:
        case m.AskChanges():
            return Action.READ, with_prefix(query.prefix.encode())
        case m.AskManager():
            return Action.READ, EVERYTHING
        case m.AskWork():
            return Action.WRITE, EVERYTHING
        case m.Follow():
            return None, EVERYTHING
    return None

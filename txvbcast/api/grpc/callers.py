"""Who calls: whom the connection names, or a token that is sent with a call."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from txvbcast.api.grpc.calls import CallError, Code, Method
from txvbcast.api.listeners.authentication import Paused
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.security.access import WITHOUT_TLS, AuthContext, Unauthenticated
from txvbcast.security.requirements import NOTHING

#: What each call fails with that came without TLS to a port that wants it.
TLS_WANTED: Final = CallError(
    Code.FAILED_PRECONDITION,
    "this port speaks TLS alone: use https://, as in etcdctl --endpoints=https://HOST:PORT --cacert=ca.pem",
)

#: etcd's own words: its clients get themselves another token when they hear them.
BAD_TOKEN: Final = CallError(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")

_BEARER: Final = "Bearer "

#: Finds out whose token that is, given it and the address from which it came.
ByToken = Callable[[str, str], AuthContext]


def identified(method: Method, caller: CallInfo, by_token: ByToken) -> CallInfo:
    """``caller`` as the one whose token is in the metadata, if there is one.

    :raises CallError: it is nobody's; or nothing is done for whoever calls.
    """
    if caller.auth.may_everything:
        return caller
    if caller.auth == WITHOUT_TLS:
        raise TLS_WANTED
    if method.need is NOTHING:  # whoever logs in anew may still send the token from before
        return caller
    token = caller.metadata.get("token") or caller.metadata.get("authorization", "").removeprefix(_BEARER)
    if not token:
        return caller
    try:
        return attrs.evolve(caller, auth=by_token(token, caller.peer.rpartition(":")[0]))
    except Paused as error:
        raise CallError(Code.RESOURCE_EXHAUSTED, str(error)) from error
    except Unauthenticated:
        raise BAD_TOKEN from None

"""Authenticate the caller of a gRPC call, by its connection or by a token in the call's metadata."""

from collections.abc import Callable
from typing import Final

import attrs

from txvbcast.api.grpc.calls import CallStatus, Code, Method
from txvbcast.api.grpc.dispatch import as_call_error
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.errors import NoQuorum
from txvbcast.security.access import WITHOUT_TLS, AuthContext, Unauthenticated
from txvbcast.security.requirements import NOTHING

#: The error for every plaintext call to a port that requires TLS.
TLS_REQUIRED: Final = CallStatus(
    Code.FAILED_PRECONDITION,
    "this port is TLS-only; use https://, as in etcdctl --endpoints=https://HOST:PORT --cacert=ca.pem",
)

#: etcd's exact message, which makes its clients fetch a new token.
BAD_TOKEN: Final = CallStatus(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")

_BEARER: Final = "Bearer "

#: Authenticates a caller, given the token and the client's address.
ByToken = Callable[[str, str], AuthContext]


def authenticate(method: Method, caller: CallInfo, by_token: ByToken) -> CallInfo:
    """Return ``caller``, authenticated by the token in the call's metadata if there is one.

    :raises CallError: if the token is invalid, or the connection lacks the required TLS.
    """
    auth, metadata = caller.auth, caller.metadata
    if auth.trust is WITHOUT_TLS.trust:
        raise TLS_REQUIRED.error()
    token = metadata.get("token") or metadata.get("authorization", "").removeprefix(_BEARER)
    if not token or auth.has_all_permissions or auth.is_admitted:
        return caller
    if method.requirement is NOTHING:  # a client that logs in again may still send its old token
        return caller
    try:
        return attrs.evolve(caller, auth=by_token(token, caller.peer.rpartition(":")[0]))
    except Unauthenticated:  # even if the address is throttled: no other error makes clients log in again
        raise BAD_TOKEN.error() from None
    except NoQuorum as error:
        raise as_call_error(method, error) from None

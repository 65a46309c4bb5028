"""Send writes with ``since``, so that no late attempt is applied after the cluster has forgotten its request ID."""

from __future__ import annotations

from collections.abc import Callable

from txvbcast.admin_client import http_client
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.connection.credentials import has_login
from txvbcast.cli.connection.failover import Failover
from txvbcast.wire.problems import FailureCode

#: How often a write starts over with a later seq on one node.
RESTARTS_MAX = 3
#: The share of its timeout, and the longest time, that a single write waits for its node's applied seq. Both are small,
#: because a silent node delays the command's failure by this much.
SEQ_WAIT_SHARE = 0.1
SEQ_WAIT_S_MAX = 0.5


def write_once(api: Api, send: Callable[[int | None], ApiResponse], timeout_s: float) -> ApiResponse:
    """Call ``send`` with a recent seq of a node as ``since``, and start over if that is refused as too old.

    :raises CommandError: if the write fails. After a lost connection, its document has the seq, unless that is 0.
    """
    since = _applied_seq(api, timeout_s)
    for _ in range(RESTARTS_MAX):
        try:
            return send(since)
        except CommandError as failed:
            if failed.code is ExitCode.UNKNOWN and since and not failed.document.keys() & {"since", "code"}:
                raise failed.with_detail(failed.message, since=since) from failed
            if failed.document.get("code") != FailureCode.SESSION_FORGOTTEN:
                raise
            later = failed.document.get("applied")
        if not isinstance(later, int) or later <= since:
            break
        since = later
    return send(None)  # the node is so far behind that it knows no seq that the cluster accepts


def _applied_seq(api: Api, timeout_s: float) -> int:
    """Return a node's applied seq, or 0, which is always safe, if the node does not give it in time."""
    limit_s = min(SEQ_WAIT_SHARE * timeout_s, SEQ_WAIT_S_MAX)
    try:
        if has_login():
            # The node caches a password only after hashing it, so giving up early would make the write hash it again.
            api.readiness(limit_s)
            limit_s = timeout_s
        return api.get("/v1/status", wait_s=limit_s - http_client.GRACE_S).field("applied", int)
    except CommandError as failed:
        if failed.kind == "unauthenticated":  # the write would count as a second failed login
            raise
        return 0


class Resender:
    """Sends each attempt of a write with a seq from before its first attempt. Threads may share it.

    :ivar committed: a seq that is known to be committed. A stale value only causes a refusal.
    """

    def __init__(self, committed: int = 0) -> None:  # loading attrs would slow down every write command
        self.committed = committed

    def write(self, nodes: Failover, send: Callable[[Api, int], ApiResponse]) -> ApiResponse:
        """Call ``send`` with each node in turn and the value for ``since``, as :meth:`Failover.call` does."""
        since, is_in_doubt = self.committed, False

        def attempt(api: Api, restarts: int = RESTARTS_MAX) -> ApiResponse:
            nonlocal since, is_in_doubt
            try:
                return send(api, since)
            except CommandError as failed:
                is_refused = failed.document.get("code") == FailureCode.SESSION_FORGOTTEN
                is_in_doubt |= failed.code is ExitCode.UNKNOWN and not is_refused
                self._learn(failed.document.get("applied" if is_refused else "seq"))
                if is_in_doubt or not is_refused or not restarts:
                    raise
            since = self.committed
            return attempt(api, restarts - 1)

        response = nodes.call(attempt)
        self._learn(response.to_json().get("seq"))
        return response

    def _learn(self, seq: object) -> None:
        if isinstance(seq, int):
            self.committed = max(self.committed, seq)

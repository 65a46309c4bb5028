"""Send writes with ``since``, so that no late attempt is applied after the cluster has forgotten its request ID."""

import time
from collections.abc import Callable

from txvbcast.admin_client import http_client
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.connection.credentials import has_login
from txvbcast.cli.connection.failover import RETRY_S, Failover
from txvbcast.wire.problems import FailureCode

#: How often a write starts over with a later seq on one node.
RESTARTS_MAX = 3
#: The share of its timeout, and the longest time, that a single write waits for its node's applied seq. Both are small,
#: because a silent node delays the command's failure by this much.
SEQ_WAIT_SHARE = 0.1
SEQ_WAIT_S_MAX = 0.5


def write_once(api: Api, send: Callable[[int], ApiResponse], timeout_s: float) -> ApiResponse:
    """Call ``send`` with a recent seq of a node as ``since``, and start over if that is refused as too old.

    :raises CommandError: if the write fails. If its outcome is unknown, the document has a ``since`` or a ``code``.
    """
    since = _applied_seq(api, timeout_s)
    for _ in range(1 + RESTARTS_MAX):
        try:
            return send(since)
        except CommandError as failed:
            if failed.code is ExitCode.UNKNOWN and not failed.document.keys() & {"since", "code"}:
                raise failed.with_detail(failed.message, since=since) from failed
            if failed.document.get("code") != FailureCode.SESSION_FORGOTTEN:
                raise
            later = failed.document.get("applied")
        if isinstance(later, int) and later > since:
            since = later
        else:
            time.sleep(RETRY_S)  # an absent node learns later seqs from the master's heartbeats
    raise CommandError(
        "not-ready",
        f"the write had no effect, because {api.url} is too far behind the cluster, at seq {since}; "
        "try again, or use another node",
    )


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
        return nodes.call(self.attempts(send))

    def attempts(self, send: Callable[[Api, int], ApiResponse]) -> Callable[[Api], ApiResponse]:
        """Return a function that sends one write to a node. It may be called again before an attempt has ended."""
        since, in_doubt = self.committed, list[Api]()

        def attempt(api: Api, restarts: int = RESTARTS_MAX) -> ApiResponse:
            nonlocal since
            in_doubt.append(api)
            try:
                response = send(api, since)
            except CommandError as failed:
                is_refused = failed.document.get("code") == FailureCode.SESSION_FORGOTTEN
                if is_refused or failed.code is not ExitCode.UNKNOWN:
                    in_doubt.remove(api)
                self.learn(failed.document.get("applied" if is_refused else "seq"))
                later = self.committed  # read first, so that it precedes an attempt that another thread begins
                if in_doubt or not is_refused or not restarts:
                    raise
                since = later
                return attempt(api, restarts - 1)
            self.learn(response.to_json().get("seq"))
            return response

        return attempt

    def learn(self, seq: object) -> None:
        """Note the ``seq`` of a response, if it has one."""
        if isinstance(seq, int):
            self.committed = max(self.committed, seq)

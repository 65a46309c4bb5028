"""Resend writes to other nodes, so that none is applied twice even if the cluster has forgotten its request ID."""

from __future__ import annotations

from collections.abc import Callable

import attrs

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.connection.failover import Failover
from txvbcast.wire.problems import FailureCode

#: How often a write starts over with a later seq on one node.
RESTARTS_MAX = 3


@attrs.define(eq=False)
class Resender:
    """Sends each attempt of a write with a seq from before its first attempt. Threads may share it.

    :ivar committed: a seq that is known to be committed. A stale value only causes a refusal.
    """

    committed: int = 0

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

"""Submit HTTP clients' transactions to the node, and convert failures to HTTP errors."""

from __future__ import annotations

import attrs

from txvbcast.api.http.problems import Problem, problem_from
from txvbcast.api.interfaces import ApiHost
from txvbcast.errors import Committed, SubmissionError
from txvbcast.wire.messages import Mode


@attrs.frozen
class Submitter:
    """Wraps a node's ``submit`` method to limit the payload size and report failures as HTTP errors."""

    node: ApiHost
    payload_bytes_max: int

    async def submit(
        self, rm: str, payload: bytes, mode: Mode, timeout_s: float, request_id: str | None, field: str
    ) -> Committed:
        """Submit a transaction and wait for it to commit.

        :param field: the request field to name in the error if the payload is too large.
        :raises Problem: if the transaction is too large or invalid, failed, or has an unknown outcome.
        """
        if len(payload) > self.payload_bytes_max:
            limit = self.payload_bytes_max
            raise Problem("too-large", f"{field}: the payload is {len(payload)} bytes, but the limit is {limit}")
        try:
            return await self.node.submit(rm, payload, mode, timeout_s, request_id)
        except SubmissionError as error:
            problem = problem_from(error)
            if request_id is not None:
                problem.extensions["request_id"] = request_id
            raise problem from error
        except ValueError as error:
            raise Problem("bad-request", str(error)) from error

"""Hands transactions of HTTP clients to the node; what comes of them is told as a problem if it is none."""

from __future__ import annotations

import attrs

from txvbcast.api.http.problems import Problem, of_submission
from txvbcast.api.interfaces import ApiHost
from txvbcast.errors import Committed, SubmissionError
from txvbcast.wire.messages import Mode


@attrs.frozen
class Submitter:
    """Submits to ``node`` what has no more than ``payload_bytes_max``."""

    node: ApiHost
    payload_bytes_max: int

    async def submit(
        self, rm: str, payload: bytes, mode: Mode, timeout_s: float, request_id: str | None, field: str
    ) -> Committed:
        """Submit; ``field`` is what the client would have to make smaller.

        :raises Problem: it is too large, cannot be understood, or has not been committed.
        """
        if len(payload) > self.payload_bytes_max:
            limit = self.payload_bytes_max
            raise Problem("too-large", f"{field}: the payload has {len(payload)} bytes, the limit is {limit}")
        try:
            return await self.node.submit(rm, payload, mode, timeout_s, request_id)
        except SubmissionError as error:
            problem = of_submission(error)
            if request_id is not None:
                problem.facts["request_id"] = request_id
            raise problem from error
        except ValueError as error:
            raise Problem("bad-request", str(error)) from error

"""The HTTP handler that reads a resource manager through its ``query`` method."""

from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.kv import is_local
from txvbcast.api.http.large_responses import within_budget
from txvbcast.api.http.parsing import bytes_field, either, read_body, read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import body_of, recheck, respond
from txvbcast.data_node import DataNode
from txvbcast.errors import Aborted
from txvbcast.security.requirements import READ_ALL


class QueryRequests:
    """The handler of ``/v1/query``."""

    def __init__(self, node: DataNode) -> None:
        self._node = node

    @route("POST", "/v1/query", READ_ALL)
    async def query(self, request: Request) -> bytes | None:
        """Pass a payload to a resource manager's ``query``, and return its result."""
        read_query(request.uri)
        body = read_body(body_of(request), parsing.QueryBody)
        payload = either("payload", body.payload, body.payload_b64)
        is_linearizable = not is_local({"consistency": body.consistency})
        try:
            result = await self._node.query(body.rm, payload, is_linearizable, body.timeout_ms / 1000)
        except ValueError as error:
            is_witness = self._node.view.config.witness
            raise Problem("bad-request", str(error), {"witness": True} if is_witness else None) from error
        except Aborted:
            recheck(request)  # the manager's reason can reveal its data too
            raise
        recheck(request)

        async def build() -> bytes:
            return respond(request, bytes_field("result", result))

        return await within_budget(request, len(result), build)

"""The HTTP handlers for corruption checks and configuration reloads."""

from collections.abc import Callable

from twisted.internet.defer import Deferred
from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.parsing import read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import respond
from txvbcast.config.reloading import Reloaded
from txvbcast.errors import ConfigError
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.requirements import OPERATE

#: Default time to wait for the checksums of a corruption check.
CHECK_TIMEOUT_MS = 60_000


class OperationRequests:
    """The handlers that run maintenance tasks.

    :param reload: reloads the configuration, given whether to drop a CA that members need; None without a file.
    """

    def __init__(self, node: AdminNode, reload: Callable[[bool], Deferred[Reloaded]] | None) -> None:
        self._node = node
        self._reload = reload

    @route("POST", "/v1/corruption-check", OPERATE)
    async def check_corruption(self, request: Request) -> bytes:
        """Run a corruption check and return each member's result."""
        timeout_s = parsing.timeout_s({"timeout_ms": str(CHECK_TIMEOUT_MS), **read_query(request.uri, "timeout_ms")})
        return respond(request, await self._node.check_corruption(timeout_s))

    @route("POST", "/v1/reload", OPERATE)
    async def reload(self, request: Request) -> bytes:
        """Reload this node's configuration."""
        drop_ca = parsing.choice(
            "drop_ca", read_query(request.uri, "drop_ca").get("drop_ca", "false"), ("true", "false")
        )
        if self._reload is None:
            raise Problem("not-found", "this node has no configuration file to reload")
        try:
            found = await self._reload(drop_ca == "true")
        except ConfigError as error:
            raise Problem("aborted", str(error), is_whole=True) from error
        return respond(request, {"changed": list(found.changed), "waiting": list(found.waiting)})

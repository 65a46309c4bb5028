"""The HTTP handlers for the dashboard: its static files and its update stream."""

from importlib.resources import files
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.web.server import Request

from txvbcast.api.dashboard.live import LiveFeed
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http.dashboard_stream import Viewer
from txvbcast.api.http.parsing import choice, read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import auth_of
from txvbcast.api.http.sse import CONTENT_TYPE
from txvbcast.api.interfaces import HttpLimits
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.access import Access, Unauthenticated
from txvbcast.security.requirements import NOTHING, WATCH
from txvbcast.security.visibility import Visibility
from txvbcast.wire.key_range import EVERYTHING

_CONTENT_TYPES: Final = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}

#: The dashboard may run only this node's scripts and connect only to the cluster's nodes, and cannot parse strings as
#: HTML.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'{others}; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types"
)


class DashboardRequests:
    """The handlers that serve a node's dashboard."""

    def __init__(
        self,
        node: AdminNode,
        node_id: int,
        limits: HttpLimits,
        clock: IReactorTime,
        access: Access,
        tokens: ViewerTokens,
    ) -> None:
        self.live = LiveFeed(node, node_id, clock)
        self._limits = limits
        self._clock = clock
        self._access = access
        self._tokens = tokens
        self._viewers: set[Viewer] = set()
        folder = files("txvbcast.api.dashboard") / "static"
        self._files = {each.name: each.read_bytes() for each in folder.iterdir()}

    def close(self) -> None:
        """Stop recording the timeline, and close all viewers' streams."""
        self.live.stop()
        for viewer in tuple(self._viewers):
            viewer.close()

    @route("GET", "/", NOTHING)
    def index(self, request: Request) -> bytes:
        """Serve the dashboard's page, which has no data of its own."""
        return self.file(request, "index.html")

    @route("GET", "/page/<name>", NOTHING)
    def file(self, request: Request, name: str) -> bytes:
        """Serve a static file of the dashboard.

        :raises Problem: if there is no such file.
        """
        read_query(request.uri)
        body = self._files.get(name)
        if body is None:
            raise Problem("not-found", f"the dashboard has no file {name[:80]!r}", {"field": "path"})
        others = self._tokens.sources()
        request.setHeader(b"Content-Type", _CONTENT_TYPES[name[name.rindex(".") :]])
        request.setHeader(b"Content-Length", b"%d" % len(body))
        request.setHeader("Content-Security-Policy", _POLICY.format(others=others and f" {others}"))
        request.setHeader(b"Referrer-Policy", b"no-referrer")
        return body

    @route("GET", "/page/live", WATCH)
    async def watch(self, request: Request) -> bytes | None:
        """Stream dashboard updates as server-sent events.

        :raises Problem: if there are too many viewers, or the viewer token is invalid.
        :raises Forbidden: if the caller may not view the dashboard.
        """
        query = read_query(request.uri, "follow", "pass")
        follow = choice("follow", query.get("follow", "1"), ("0", "1")) == "1"
        token = query.get("pass")
        auth = auth_of(request)
        if token is not None:
            request.setHeader(b"Access-Control-Allow-Origin", b"*")  # or the dashboard could not read a refusal
            try:
                auth = self._tokens.verify(token, auth)
            except Unauthenticated as error:
                if self._tokens.is_authentic(token):
                    raise Problem("unauthenticated", "the session has ended; log in again") from None
                raise Problem("forbidden", str(error), {"field": "pass"}) from None
        if len(self._viewers) >= self._limits.viewers_max:
            raise Problem("overloaded", f"too many dashboard viewers ({len(self._viewers)}); use another node")
        visibility = Visibility(self._access, auth)
        keep_alive_s, is_home = self._limits.keep_alive_s, token is None
        viewer = Viewer(request, self.live, self._tokens, visibility, keep_alive_s, self._clock, is_home)
        release = self._access.hold(auth, None, EVERYTHING, lambda error: viewer.close())
        if request.method == b"HEAD":
            release()
            request.setHeader(b"Content-Type", CONTENT_TYPE)
            return b""
        self._viewers.add(viewer)
        try:
            viewer.start(follow)
            await viewer.done
        finally:
            release()
            self._viewers.discard(viewer)
        return None

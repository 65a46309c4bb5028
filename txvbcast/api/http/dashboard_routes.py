"""What browsers ask for: the page, its files, and the stream that keeps it up to date."""

from __future__ import annotations

from importlib.resources import files
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.web.server import Request

from txvbcast.api.dashboard.live import LiveFeed
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http.dashboard_stream import Viewer
from txvbcast.api.http.parsing import choice, read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.site import auth_of
from txvbcast.api.http.sse import KIND
from txvbcast.api.interfaces import ApiHost, HttpLimits
from txvbcast.security.access import Access, Action, Unauthenticated
from txvbcast.wire.key_range import EVERYTHING

_KINDS: Final = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}

#: The page runs what this node serves, asks the cluster's nodes alone, and makes no text into elements.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'{others}; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types"
)


class DashboardRequests:
    """Those of one node's page."""

    def __init__(
        self, node: ApiHost, node_id: int, limits: HttpLimits, clock: IReactorTime, access: Access, pages: ViewerTokens
    ) -> None:
        self.live = LiveFeed(node, node_id, clock)
        self._limits = limits
        self._clock = clock
        self._access = access
        self._pages = pages
        self._viewers: set[Viewer] = set()
        folder = files("txvbcast.api.dashboard") / "static"
        self._files = {each.name: each.read_bytes() for each in folder.iterdir()}

    def close(self) -> None:
        """End every stream."""
        self.live.stop()
        for viewer in tuple(self._viewers):
            viewer.close()

    def file(self, request: Request, name: str) -> bytes:
        """One of the page's files.

        :raises Problem: there is none of that name.
        """
        read_query(request.uri)
        body = self._files.get(name)
        if body is None:
            raise Problem("not-found", f"the page has no file {name[:80]!r}", {"field": "path"})
        others = self._pages.sources()
        request.setHeader(b"Content-Type", _KINDS[name[name.rindex(".") :]])
        request.setHeader(b"Content-Length", b"%d" % len(body))
        request.setHeader("Content-Security-Policy", _POLICY.format(others=others and f" {others}"))
        request.setHeader(b"Referrer-Policy", b"no-referrer")
        return body

    async def watch(self, request: Request) -> bytes | None:
        """All that the page shows, as it comes.

        :raises Problem: there are too many who watch, or it is not known who asks.
        :raises Forbidden: he may not.
        """
        query = read_query(request.uri, "follow", "pass")
        follow = choice("follow", query.get("follow", "1"), ("0", "1")) == "1"
        shown = query.get("pass")
        auth = auth_of(request)
        if shown is not None:
            try:
                auth = self._pages.holder(shown, auth)
            except Unauthenticated as error:
                raise Problem("forbidden", str(error), {"field": "pass"}) from None
            request.setHeader(b"Access-Control-Allow-Origin", b"*")
        if len(self._viewers) >= self._limits.viewers_max:
            raise Problem("overloaded", f"{len(self._viewers)} browsers have the page of this node open already")

        def may_operate() -> bool:
            return self._access.may(auth, Action.OPERATE)

        viewer = Viewer(request, self.live, self._pages, auth, may_operate, self._limits.keep_alive_s, self._clock)
        let_go = self._access.hold(auth, None, EVERYTHING, lambda error: viewer.close())
        if request.method == b"HEAD":
            let_go()
            request.setHeader(b"Content-Type", KIND)
            return b""
        self._viewers.add(viewer)
        try:
            viewer.start(follow)
            await viewer.done
        finally:
            let_go()
            self._viewers.discard(viewer)
        return None

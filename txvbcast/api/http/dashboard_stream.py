"""One browser that has the page open."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.web.server import Request

from txvbcast.api.dashboard.live import LiveFeed, frame
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http.sse import ServerSentEvents
from txvbcast.config import CHANGE_KINDS
from txvbcast.security.access import AuthContext

#: Of the stream: a page goes on only at a node whose stream has the same one.
VERSION: Final = 1

#: Passes are given anew long before they end.
PASSES_S: Final = 600.0


class Viewer(ServerSentEvents):
    """Writes what is new; to one that does not read fast enough, everything anew once it does.

    :param may_operate: whether he may do more than watch, as it is now.
    """

    def __init__(
        self,
        request: Request,
        live: LiveFeed,
        pages: ViewerTokens,
        auth: AuthContext,
        may_operate: Callable[[], bool],
        keep_alive_s: float,
        clock: IReactorTime,
    ) -> None:
        super().__init__(request, keep_alive_s, clock)
        self._live = live
        self._pages = pages
        self._auth = auth
        self._may_operate = may_operate
        self._clock = clock
        self._is_behind = True
        self._greeting: tuple[Any, ...] = ()
        self._greeted_s = float("-inf")

    def _begin(self) -> None:
        self._greet()

    def _greet(self) -> None:
        """Say where the others are and what the viewer may do, if that is new or the passes get old."""
        greeting = (dict(self._pages.others()), self._may_operate())
        now_s = self._clock.seconds()
        if greeting == self._greeting and now_s < self._greeted_s + PASSES_S:
            return
        self._greeting, self._greeted_s = greeting, now_s
        said = {
            "version": VERSION,
            "may_operate": greeting[1],
            "kinds": CHANGE_KINDS,
            "others": self._pages.passes(self._auth),
        }
        self._request.write(frame("here", said))

    def _pump(self) -> None:
        if self._is_behind and self._may_write():
            self._is_behind = False
            self._request.write(self._live.whole())
            if not self._follow:
                self.close()

    def _subscribe(self) -> Callable[[], None]:
        return self._live.subscribe(self._on_news)

    def _on_news(self, told: bytes) -> None:
        if self._is_behind or not self._may_write():
            self._is_behind = True
            return
        self._greet()
        self._request.write(told)

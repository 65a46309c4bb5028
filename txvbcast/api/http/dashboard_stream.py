"""The update stream of one open dashboard."""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.web.server import Request

from txvbcast.api.dashboard.live import LiveFeed, frame
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http.sse import ServerSentEvents
from txvbcast.config import CHANGE_KINDS
from txvbcast.security.access import Action
from txvbcast.security.visibility import Visibility

#: The version of the stream format.  A dashboard fails over only to a node with the same version.
VERSION: Final = 1

#: The interval at which viewer tokens are reissued, well before they expire.
TOKEN_RENEWAL_S: Final = 600.0


class Viewer(ServerSentEvents):
    """A stream of incremental dashboard updates to one browser.

    If the browser reads too slowly, updates are skipped, and the full state is sent once it resumes reading.

    :param visibility: the viewer's identity and permissions.
    :param is_home: whether the viewer has logged in to this node. A viewer token must not yield one that can do more.
    """

    def __init__(
        self,
        request: Request,
        live: LiveFeed,
        tokens: ViewerTokens,
        visibility: Visibility,
        keep_alive_s: float,
        clock: IReactorTime,
        is_home: bool,
    ) -> None:
        super().__init__(request, keep_alive_s, clock)
        self._live = live
        self._tokens = tokens
        self._visibility = visibility
        self._clock = clock
        self._is_home = is_home
        self._is_behind = True
        self._greeting: tuple[Any, ...] = ()
        self._greeted_s = float("-inf")

    def _begin(self) -> None:
        self._greet()

    def _greet(self) -> None:
        """Send the other nodes' addresses, their viewer tokens and the viewer's permissions to the browser.

        Nothing is sent unless the addresses or permissions have changed, or the tokens are due for renewal.
        """
        access, auth = self._visibility.access, self._visibility.auth
        may_operate = access.may(auth, Action.OPERATE)
        may_end = [member for member in self._live.member_ids if may_operate or access.may_announce(auth, member)]
        greeting = (dict(self._tokens.others()), may_operate, may_end)
        now_s = self._clock.seconds()
        if greeting == self._greeting and now_s < self._greeted_s + TOKEN_RENEWAL_S:
            return
        self._greeting, self._greeted_s = greeting, now_s
        message = {
            "version": VERSION,
            "may_operate": may_operate,
            "may_end": may_end,
            "kinds": CHANGE_KINDS,
            "others": self._tokens.issue(auth, may_end=self._is_home and bool(may_end)),
            "pass": "" if self._is_home else self._tokens.renew(auth),
        }
        self._request.write(frame("here", message))

    def _pump(self) -> None:
        if self._is_behind and self._may_write():
            self._is_behind = False
            self._request.write(self._live.full_state(self._visibility.sees_all_keys))
            if not self._follow:
                self.close()

    def _subscribe(self) -> Callable[[], None]:
        return self._live.subscribe(self._on_update)

    def _on_update(self, encode: Callable[[bool], bytes]) -> None:
        if self._is_behind or not self._may_write():
            self._is_behind = True
            return
        self._greet()
        self._request.write(encode(self._visibility.sees_all_keys))

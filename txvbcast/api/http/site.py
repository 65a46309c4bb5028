"""The HTTP server below the routes: bounded bodies, no cross-site writes, answers as JSON."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import unquote_to_bytes

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.resource import IResource
from twisted.web.server import Request, Site

from txvbcast.api.http.problems import RETRY_AFTER_S, Problem
from txvbcast.api.listeners.authentication import Authenticator, Paused
from txvbcast.api.listeners.http_channel import REQUEST_S, ApiChannel, ConnectionLimiter
from txvbcast.api.listeners.http_request import BoundedRequest, other_site
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.errors import Overloaded
from txvbcast.security.access import OPEN, WITHOUT_TLS, AuthContext, Open, Unauthenticated

_log = Logger()

#: How much of a client's own words goes into a text.
_QUOTED_CHARS_MAX: Final = 80

#: What programs ask for; the other paths are the operators', who always find a place.
_OF_PROGRAMS = (b"/v1/tx", b"/v1/kv", b"/v1/leases", b"/v1/events")

_PROBLEM_KIND = b"application/problem+json"
_SAFE_METHODS = frozenset({b"GET", b"HEAD", b"OPTIONS"})
_HEADERS = {
    b"Server": b"txvbcast",
    b"Cache-Control": b"no-store",
    b"X-Content-Type-Options": b"nosniff",
}

#: Identifies a caller from the value of the ``Authorization`` header and the client's address.
Authenticate = Callable[[str, str], Awaitable[AuthContext]]


def encode(document: object) -> bytes:
    """``document`` as JSON with a line end."""
    return msgspec.json.encode(document) + b"\n"


class ApiRequest(BoundedRequest):
    """A request that cannot come from a page of another site.

    :ivar auth: who asks.
    """

    auth: AuthContext = OPEN
    _client_has_left = False

    def too_large(self) -> tuple[bytes, bytes]:
        """What a client is told whose body is too large: content type and body."""
        return _PROBLEM_KIND, encode(self._too_large().to_json())

    def _too_large(self) -> Problem:
        return Problem("too-large", f"the body is larger than {self.bytes_max} bytes")

    # --- the request, once it is there ---

    def process(self) -> None:
        """Refuse what no route should see, find out who asks, then route."""
        if self.is_cut_off:
            return
        channel: Any = self.channel
        self.auth = channel.auth
        if self.auth == WITHOUT_TLS and self._is_browser():
            self.redirect(f"https://{self.field('host') or ''}/".encode("latin-1"))  # type: ignore[no-untyped-call]
            self.finish()  # type: ignore[no-untyped-call]
            return
        try:
            self._screen()
        except Problem as problem:
            self._refuse(problem)
            return
        said = None if self.auth.may_everything else self.field("authorization")
        if said is None:
            super().process()  # type: ignore[no-untyped-call]
        else:
            self.notifyFinish().addErrback(self._on_client_left)
            Deferred.fromCoroutine(self._identify(said, channel.site)).addErrback(self._failed)

    def _on_client_left(self, failure: Failure) -> None:
        self._client_has_left = True

    def _is_browser(self) -> bool:
        """Whether somebody has typed the node's address, and is to see the page."""
        return self.path == b"/" and self.method in _SAFE_METHODS and "text/html" in (self.field("accept") or "")

    async def _identify(self, said: str, site: ApiSite) -> None:
        """Route the request of whom ``Authorization`` names."""
        client: Any = self.getClientAddress()  # type: ignore[no-untyped-call]
        try:
            self.auth = await site.by_authorization(said, str(client.host))
        except (Unauthenticated, Overloaded) as error:
            if not self._client_has_left:
                self._refuse(_unknown(error))
            return
        if not self._client_has_left:
            super().process()  # type: ignore[no-untyped-call]

    def _failed(self, failure: Failure) -> None:
        _log.failure("finding out who asks failed", failure)
        if not self._client_has_left:
            self._refuse(Problem("internal-error", "it could not be found out who asks"))

    def _refuse(self, problem: Problem) -> None:
        answer_problem(self, problem)
        self.finish()  # type: ignore[no-untyped-call]

    def _screen(self) -> None:
        channel: Any = self.channel
        host = self.field("host") or ""
        if self.auth == WITHOUT_TLS:
            place = host[:_QUOTED_CHARS_MAX] or "HOST:PORT"
            raise Problem("bad-request", f"this port speaks HTTP with TLS alone: use https://{place}")
        if host and not channel.site.is_own_name(host):
            raise Problem(
                "forbidden",
                f"the request is for {host[:_QUOTED_CHARS_MAX]!r}, and this node's certificate has no such name: use "
                "one that it has, or an address, or have the name put into it (vbcast cert renew --host)",
            )
        if self.path.startswith(_OF_PROGRAMS) and channel.site.places.are_taken:
            raise Problem("overloaded", "as many requests as this node takes wait for their answers: ask another node")
        if self.is_too_large:
            raise self._too_large()
        try:
            unquote_to_bytes(self.path).decode()
        except UnicodeDecodeError:
            raise Problem("bad-request", "the path is not UTF-8", {"field": "path"}) from None
        site = other_site(self.field("origin"), host)
        if site is not None and self.method not in _SAFE_METHODS:
            raise Problem("forbidden", f"the request comes from a page of {site}, not of this node")

    def getRequestHostname(self) -> bytes:
        """The same for every request: no route depends on the name by which the client knows this node."""
        return b"node"

    def write(self, data: bytes) -> None:
        """Write a piece of the answer; the first takes the headers along."""
        if not self.startedWriting:
            for name, value in _HEADERS.items():
                self.setHeader(name, value)  # type: ignore[no-untyped-call]
        super().write(data)  # type: ignore[no-untyped-call]


class ApiSite(Site):
    """Serves ``resource``; keeps no access log, the log of the node has reasons.

    :param body_bytes_max: of one request.
    :param requests_max: that programs may wait for at once.
    :ivar by_authorization: finds out whom the field ``Authorization`` names, given its value and the address from which
        it came; raises :class:`~txvbcast.security.access.Unauthenticated`.
    :ivar is_own_name: whether a client may know this node by that name and port.
    """

    protocol = ApiChannel  # type: ignore[assignment]  # Twisted's own chooses between this and HTTP/2
    requestFactory = ApiRequest

    def __init__(
        self,
        resource: IResource,
        body_bytes_max: int,
        requests_max: int,
        reactor: IReactorTime,
        *,
        by_authorization: Authenticate | None = None,
        is_own_name: Callable[[str], bool] = lambda host: True,
    ) -> None:
        super().__init__(  # type: ignore[no-untyped-call]
            resource, parsePOSTFormSubmission=False, timeout=REQUEST_S, reactor=reactor
        )
        self.body_bytes_max = body_bytes_max
        self.places = ConnectionLimiter(requests_max)
        self.room = ReceiveBudget(reactor)
        self.by_authorization = by_authorization or Authenticator(Open(), reactor).by_field
        self.is_own_name = is_own_name

    def stopFactory(self) -> None:
        """Twisted's: no port is left. The process may go on, and clients must not ask the node that was."""
        super().stopFactory()
        self.places.close()

    def log(self, request: object) -> None:
        """Nothing: hundreds of transactions a second would bury what operators look for."""


def auth_of(request: Any) -> AuthContext:
    """Who has sent a request."""
    auth: AuthContext = request.auth
    return auth


def shows_password(request: Any, name: str) -> bool:
    """Whether whoever has sent a request is that user, and has just shown his password."""
    said = request.field("authorization") or ""
    return auth_of(request).user == name and said.strip().lower().startswith("basic ")


def body_of(request: Request) -> bytes:
    """The whole body of a request."""
    content: Any = request.content
    return bytes(content.read())


def cut_off(request: Request) -> None:
    """End the connection of ``request`` without sending what waits."""
    channel: Any = request.channel
    channel.transport.abortConnection()


def answer(request: Request, document: object, status: int = 200, headers: Mapping[str, int] | None = None) -> bytes:
    """Set status and headers for the JSON ``document``.

    :returns: the body, for the route to return.
    """
    return _answer(request, encode(document), b"application/json", status, headers or {})


def answer_bytes(request: Request, body: bytes, headers: Mapping[str, int]) -> bytes:
    """Set status and headers for ``body``, which is a client's own and may be anything.

    :returns: the body, for the route to return.
    """
    return _answer(request, body, b"application/octet-stream", 200, headers)


def answer_text(request: Request, body: bytes, kind: str) -> bytes:
    """Set status and headers for ``body``, which is text of that content type.

    :returns: the body, for the route to return.
    """
    return _answer(request, body, kind.encode(), 200, {})


def _answer(request: Request, body: bytes, kind: bytes, status: int, headers: Mapping[str, Any]) -> bytes:
    request.setResponseCode(status, HTTPStatus(status).phrase.encode())  # Twisted lacks some
    request.setHeader(b"Content-Type", kind)
    request.setHeader(b"Content-Length", b"%d" % len(body))
    for name, value in headers.items():
        request.setHeader(name.encode(), str(value).encode())
    return body


def problem_body(request: Request, problem: Problem) -> bytes:
    """Set status and headers for a problem document.

    :returns: the body, for the route to return.
    """
    retry_s = problem.facts.get("retry_after_s", RETRY_AFTER_S.get(problem.kind))
    headers = {} if retry_s is None else {"Retry-After": retry_s}
    if problem.status == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = 'Basic realm="txvbcast", charset="UTF-8"'
    return _answer(request, encode(problem.to_json()), _PROBLEM_KIND, problem.status, headers)


def _unknown(error: Unauthenticated | Overloaded) -> Problem:
    """What somebody hears who has not said who he is."""
    if isinstance(error, Overloaded):
        return Problem("overloaded", str(error))
    if isinstance(error, Paused):
        return Problem("overloaded", str(error), {"retry_after_s": error.wait_s})
    return Problem("unauthenticated", str(error))


def answer_problem(request: Request, problem: Problem) -> None:
    """Write a problem document without the help of a route; the caller finishes the request."""
    request.write(problem_body(request, problem))

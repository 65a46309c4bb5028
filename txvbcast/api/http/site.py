"""The HTTP server, with body size limits, authentication, cross-site protection and response helpers."""

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple, override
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
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.errors import NoQuorum, Overloaded
from txvbcast.security.access import OPEN, WITHOUT_TLS, Access, Action, AuthContext, Open, Unauthenticated
from txvbcast.security.audit import AuditTrail
from txvbcast.security.requirements import Requirement
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.problems import ProblemCode

_log = Logger()

#: Maximum length of a client's string that is quoted in a message.
_QUOTED_CHARS_MAX: Final = 80

#: The paths that count as client traffic, which is rejected under overload. All other paths are for operators, and are
#: always served.
_CLIENT_PATHS = (b"/v1/tx", b"/v1/settlements", b"/v1/query", b"/v1/kv", b"/v1/leases", b"/v1/events")

#: The only path to which another site may post. Its handler requires a token from such a site.
CROSS_SITE_PATH: Final = "/page/end-absence"

_PROBLEM_KIND = b"application/problem+json"
_SAFE_METHODS = frozenset({b"GET", b"HEAD", b"OPTIONS"})
#: The headers that make a request conditional. No route evaluates them.
_PRECONDITIONS = ("If-Match", "If-None-Match", "If-Unmodified-Since")
_HEADERS = {
    b"Server": b"txvbcast",
    b"Cache-Control": b"no-store",
    b"X-Content-Type-Options": b"nosniff",
}

#: Identifies a caller from the value of the ``Authorization`` header and the client's address.
Authenticate = Callable[[str, str], Awaitable[AuthContext]]


def encode(document: object) -> bytes:
    """Encode ``document`` as JSON with a trailing newline."""
    return msgspec.json.encode(document) + b"\n"


class Permit(NamedTuple):
    """The requirement of a request's route, and the permissions with which its caller has met it."""

    access: Access
    need: Requirement
    granted: object


class ApiRequest(BoundedRequest):
    """An HTTP request that is validated and authenticated before it is routed.  Cross-site writes are rejected.

    :ivar auth: the authenticated caller.
    :ivar document: the JSON value of the response, if ``is_audited`` is set.
    """

    auth: AuthContext = OPEN
    is_audited = False
    permit: Permit | None = None
    document: object = None
    _client_has_left = False

    def too_large(self) -> tuple[bytes, bytes]:
        """Return the content type and body of the response to an oversized request."""
        return _PROBLEM_KIND, encode(self._too_large().to_json())

    def _too_large(self) -> Problem:
        return Problem("too-large", f"the body is larger than {self.bytes_max} bytes")

    # --- processing a complete request ---

    @override
    def process(self) -> None:
        """Validate the request, authenticate the caller, and route it."""
        if self.is_cut_off:
            return
        channel: Any = self.channel
        self.auth = channel.auth
        if self.auth == WITHOUT_TLS and self._is_browser():
            self.redirect(f"https://{self.field('host') or ''}/".encode("latin-1"))  # type: ignore[no-untyped-call]
            self.finish()  # type: ignore[no-untyped-call]
            return
        try:
            self._validate()
        except Problem as problem:
            self._reject(problem)
            return
        header = None if self.auth.has_all_permissions else self.field("authorization")
        if header is None:
            super().process()  # type: ignore[no-untyped-call]
        else:
            self.notifyFinish().addErrback(self._on_client_left)
            Deferred.fromCoroutine(self._identify(header, channel.site)).addErrback(self._failed)

    def _on_client_left(self, failure: Failure) -> None:
        self._client_has_left = True

    def _is_browser(self) -> bool:
        """Return whether this is a browser's request for the dashboard."""
        return self.path == b"/" and self.method in _SAFE_METHODS and "text/html" in (self.field("accept") or "")

    async def _identify(self, header: str, site: ApiSite) -> None:
        """Authenticate the caller by the ``Authorization`` header, then route the request."""
        client: Any = self.getClientAddress()  # type: ignore[no-untyped-call]
        try:
            self.auth = await site.by_authorization(header, str(client.host))
        except (Unauthenticated, Overloaded, NoQuorum) as error:
            if not self._client_has_left:
                self._reject(_authentication_problem(error))
            return
        if self._client_has_left:
            return
        if self.method == b"GET":  # a backup or a stream can last long; a change may withdraw its own credential
            release = site.access.on_withdrawal(self.auth, lambda: abort_connection(self))
            self.notifyFinish().addBoth(lambda _: release())
        super().process()  # type: ignore[no-untyped-call]

    def _failed(self, failure: Failure) -> None:
        _log.failure("unexpected error while authenticating an HTTP request", failure)
        if not self._client_has_left:
            self._reject(Problem("internal-error", "unexpected error during authentication; see this node's log"))

    def _reject(self, problem: Problem) -> None:
        respond_problem(self, problem)
        self.finish()  # type: ignore[no-untyped-call]

    def _validate(self) -> None:
        channel: Any = self.channel
        host = self.field("host") or ""
        if self.auth == WITHOUT_TLS:
            address = host[:_QUOTED_CHARS_MAX] or "HOST:PORT"
            detail = f"this port requires TLS; use https://{address}"
            raise Problem("bad-request", detail, {"code": ProblemCode.TLS_REQUIRED})
        if host and not channel.site.is_own_name(host):
            raise Problem(
                "forbidden",
                f"host {host[:_QUOTED_CHARS_MAX]!r} is not in this node's certificate; use a name from the certificate "
                "or an IP address, or add the name with vbcast cert renew --host",
            )
        if self.path.startswith(_CLIENT_PATHS) and channel.site.limiter.is_overloaded:
            raise Problem("overloaded", "too many outstanding requests; use another node")
        if self.is_too_large:
            raise self._too_large()
        try:
            unquote_to_bytes(self.path).decode()
        except UnicodeDecodeError:
            raise Problem("bad-request", "the path is not UTF-8", {"field": "path"}) from None
        site = other_site(self.field("origin"), host)
        if site is not None and self.method not in _SAFE_METHODS and self.path != CROSS_SITE_PATH.encode():
            raise Problem("forbidden", f"cross-site request rejected: origin {site} is not this node")
        for header in () if self.method in _SAFE_METHODS else _PRECONDITIONS:
            if self.requestHeaders.hasHeader(header):
                detail = f"the header {header} is not supported; to write a key conditionally, use ?if_version=N"
                raise Problem("bad-request", detail, {"field": header})

    @override
    def getRequestHostname(self) -> bytes:
        """Return a fixed host name, because no route depends on the name that the client used."""
        return b"node"

    @override
    def write(self, data: bytes) -> None:
        """Write part of the response, adding the standard headers before the first part."""
        if not self.startedWriting:
            for name, value in _HEADERS.items():
                self.setHeader(name, value)  # type: ignore[no-untyped-call]
        super().write(data)  # type: ignore[no-untyped-call]


class _Channel(ApiChannel):
    """A channel that tells a native client, which may have only this port's address, where to connect instead."""

    _is_first_line = True

    @override
    def lineReceived(self, line: bytes) -> None:
        is_native = self._is_first_line and line.startswith(b"\0\0")  # the length of a ClientHello frame
        self._is_first_line = False
        if is_native and (address := self.site.native_address()):
            self.transport.write(b"HTTP/1.1 400 Bad Request\r\nVbcast-Client-Address: %b\r\n\r\n" % address.encode())
            self.loseConnection()  # type: ignore[no-untyped-call]
        else:
            super().lineReceived(line)


class ApiSite(Site):
    """The site that serves the HTTP API.  It writes no access log.

    :param body_bytes_max: the maximum size of a request body.
    :param requests_max: the maximum number of outstanding client requests.
    :ivar responses: the node's memory budget for large responses.
    :ivar by_authorization: identifies a caller from the ``Authorization`` header and the client's address, or raises
        :class:`~txvbcast.security.access.Unauthenticated`.
    :ivar access: reports when a credential is withdrawn.
    :ivar is_own_name: returns whether a ``Host`` header is valid for this node.
    :ivar native_address: returns the ``HOST:PORT`` of the native port.
    """

    protocol = _Channel  # type: ignore[assignment]  # Twisted's default would also negotiate HTTP/2
    requestFactory = ApiRequest
    noisy = False

    def __init__(
        self,
        resource: IResource,
        body_bytes_max: int,
        requests_max: int,
        reactor: IReactorTime,
        *,
        by_authorization: Authenticate | None = None,
        is_own_name: Callable[[str], bool] = lambda host: True,
        responses: ResponseBudget | None = None,
    ) -> None:
        super().__init__(  # type: ignore[no-untyped-call]
            resource, parsePOSTFormSubmission=False, timeout=REQUEST_S, reactor=reactor
        )
        self.body_bytes_max = body_bytes_max
        self.limiter = ConnectionLimiter(requests_max)
        self.budget = ReceiveBudget(reactor)
        self.responses = responses or ResponseBudget(reactor)
        self.by_authorization = by_authorization or Authenticator(Open(), reactor).by_header
        self.access: Access = Open()
        self.trail = AuditTrail()
        self.is_own_name = is_own_name
        self.native_address: Callable[[], str] = lambda: ""

    @override
    def stopFactory(self) -> None:
        """Close all connections, so that clients cannot reach the stopped node even if the process keeps running."""
        super().stopFactory()
        self.limiter.close()

    @override
    def log(self, request: object) -> None:
        """Skip the access log, because hundreds of transactions per second would bury the important messages."""


def auth_of(request: Any) -> AuthContext:
    """Return the authenticated caller of a request."""
    auth: AuthContext = request.auth
    return auth


def has_lost_permission(request: Any) -> bool:
    """Return whether the caller has lost any permission since the request was routed."""
    permit: Permit | None = request.permit
    return permit is not None and permit.access.has_lost(request.auth, permit.granted)


def recheck(request: Any, key_range: KeyRange | None = None) -> None:
    """Check a read again after a wait, during which the node may have applied a change of users and newer data.

    :param key_range: the keys that the caller must be permitted to read, besides the route's requirement.
    :raises Forbidden: if the caller has lost a required permission.
    """
    if has_lost_permission(request):
        access, need, _ = request.permit
        need.check(access, request.auth)
        if key_range is not None:
            access.check(request.auth, Action.READ, key_range)


def presents_password(request: Any, name: str) -> bool:
    """Return whether the caller is user ``name`` and authenticated this request with a password."""
    header = request.field("authorization") or ""
    return auth_of(request).user == name and header.strip().lower().startswith("basic ")


def body_of(request: Request) -> bytes:
    """Read the whole body of a request."""
    content: Any = request.content
    return bytes(content.read())


def abort_connection(request: Request) -> None:
    """Abort the connection of ``request``, discarding unsent data."""
    channel: Any = request.channel
    channel.transport.abortConnection()


def respond(request: Request, document: object, status: int = 200, headers: Mapping[str, int] | None = None) -> bytes:
    """Set status and headers for the JSON ``document``.

    :returns: the body, for the route to return.
    """
    return _respond_json(request, document, b"application/json", status, headers or {})


def respond_bytes(request: Request, body: bytes, headers: Mapping[str, int]) -> bytes:
    """Set status and headers for ``body``, which is arbitrary binary data stored by a client.

    :returns: the body, for the route to return.
    """
    return _respond(request, body, b"application/octet-stream", 200, headers)


def respond_text(request: Request, body: bytes, kind: str) -> bytes:
    """Set status and headers for a text ``body`` of content type ``kind``.

    :returns: the body, for the route to return.
    """
    return _respond(request, body, kind.encode(), 200, {})


def _respond_json(request: Any, document: object, kind: bytes, status: int, headers: Mapping[str, Any]) -> bytes:
    if request.is_audited:  # other documents can be large, and would outlive their encoding
        request.document = document
    return _respond(request, encode(document), kind, status, headers)


def _respond(request: Request, body: bytes, kind: bytes, status: int, headers: Mapping[str, Any]) -> bytes:
    request.setResponseCode(status, HTTPStatus(status).phrase.encode())  # Twisted lacks some reason phrases
    request.setHeader(b"Content-Type", kind)
    request.setHeader(b"Content-Length", b"%d" % len(body))
    for name, value in headers.items():
        request.setHeader(name.encode(), str(value).encode())
    return body


def problem_body(request: Request, problem: Problem) -> bytes:
    """Set status and headers for a problem document.

    :returns: the body, for the route to return.
    """
    retry_s = problem.extensions.get("retry_after_s", RETRY_AFTER_S.get(problem.kind))
    headers = {} if retry_s is None else {"Retry-After": retry_s}
    if problem.status == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = 'Basic realm="txvbcast", charset="UTF-8"'
    return _respond_json(request, problem.to_json(), _PROBLEM_KIND, problem.status, headers)


def _authentication_problem(error: Unauthenticated | Overloaded | NoQuorum) -> Problem:
    """Convert an authentication failure to an HTTP :class:`Problem`."""
    if isinstance(error, Overloaded):
        return Problem("overloaded", str(error))
    if isinstance(error, NoQuorum):
        return Problem("no-quorum", str(error))
    if isinstance(error, Paused):
        return Problem("overloaded", str(error), {"retry_after_s": error.wait_s})
    return Problem("unauthenticated", str(error))


def respond_problem(request: Request, problem: Problem) -> None:
    """Write a problem document outside a route.  The caller finishes the request."""
    request.write(problem_body(request, problem))

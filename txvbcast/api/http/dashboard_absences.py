"""The HTTP handler for the dashboard's button that ends an absence."""

from typing import Final, cast

from twisted.web.server import Request

from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http.members import member_id
from txvbcast.api.http.parsing import read_query
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import CROSS_SITE_PATH, ApiRequest, body_of, respond
from txvbcast.api.listeners.http_request import other_site
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.access import Access, Action, AuthContext, Unauthenticated
from txvbcast.security.requirements import ANNOUNCE, NOTHING, Requirement
from txvbcast.wire.absence_sources import ANY_SOURCE

#: The handler checks the permission, because the body may identify the caller.
END: Final = Requirement(ANNOUNCE.description, NOTHING.check, is_administrative=True)


class EndAbsenceRequests:
    """Ends absences for this node's dashboard, and for one that has failed over to this node."""

    def __init__(self, node: AdminNode, access: Access, tokens: ViewerTokens) -> None:
        self._node = node
        self._access = access
        self._tokens = tokens

    @route("POST", CROSS_SITE_PATH, END)
    def end(self, request: Request) -> bytes:
        """End those planned absences of ``member`` that the caller may change, whoever has announced them."""
        auth = self._identify(cast(ApiRequest, request))
        is_operator = self._access.may(auth, Action.OPERATE)
        if not is_operator:
            self._access.check_announce(auth, None)
        member = member_id(self._node, read_query(request.uri, "member").get("member", ""), "member")
        if not is_operator:
            self._access.check_announce(auth, member)
        try:
            ended = self._node.absences.end_from(member, ANY_SOURCE, "done", "" if is_operator else auth.user)
        except ValueError as error:
            raise bad_field("member", str(error)) from error
        return respond(request, {"member": member, "ended": ended})

    def _identify(self, request: ApiRequest) -> AuthContext:
        """Authenticate a cross-site request by the token in its body, which only another node's dashboard has."""
        if other_site(request.field("origin"), request.field("host") or "") is None:
            return request.auth
        request.setHeader(b"Access-Control-Allow-Origin", b"*")  # type: ignore[no-untyped-call]
        try:
            auth = request.auth = self._tokens.verify(body_of(request).decode("latin-1"), request.auth, may_end=True)
        except Unauthenticated as error:
            raise Problem("forbidden", f"cross-site request rejected: {error}") from None
        return auth

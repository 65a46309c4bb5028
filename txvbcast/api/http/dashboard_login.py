"""The HTTP handlers for the dashboard's login form.

The browser keeps the session token in its storage for this origin, and sends it as a bearer token. A cookie would also
be sent to every other port of the node's host.
"""

from typing import Final

from twisted.web.server import Request

from txvbcast.api.http.parsing import read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import auth_of, presents_password, respond
from txvbcast.node.user_admin import NotChanged, UserAdmin
from txvbcast.security.access import Access, AuthContext, CredentialKind
from txvbcast.security.requirements import ANY, Requirement
from txvbcast.wire.users import EndSession


def _check_user(access: Access, auth: AuthContext) -> None:
    if auth.user:
        access.check_known(auth)


def _check_identified(access: Access, auth: AuthContext) -> None:
    if not auth.user:
        access.check_known(auth)


SESSION: Final = Requirement("nothing for an anonymous caller, and any permission for a user", _check_user)
OWN_SESSION: Final = Requirement("the session's token", _check_identified)


class LoginRequests:
    """The handlers that begin, describe and end a dashboard session."""

    def __init__(self, users: UserAdmin | None) -> None:
        self._users = users

    @route("GET", "/page/session", SESSION)
    def describe_session(self, request: Request) -> bytes:
        """Tell the dashboard who its user is, and whether it has to show the login form.

        An anonymous caller also gets status 200, because 401 would open the browser's own password dialog.
        """
        read_query(request.uri)
        auth = auth_of(request)
        return respond(request, {"user": auth.user, "needs_login": not auth.user and not auth.has_all_permissions})

    @route("POST", "/page/session", ANY)
    async def log_in(self, request: Request) -> bytes:
        """Exchange the password in the ``Authorization`` header for a session token.

        :raises Problem: if the caller was authenticated in another way.
        """
        read_query(request.uri)
        name = auth_of(request).user
        if self._users is None or not name or not presents_password(request, name):
            raise Problem("bad-request", "logging in needs TLS, and Basic authorization with a user name and password")
        token = await self._users.begin_session(auth_of(request))
        if token is None:
            raise Problem("unauthenticated", "the password has just been changed; log in with the new one")
        return respond(request, {"token": token})

    @route("DELETE", "/page/session", OWN_SESSION)
    async def log_out(self, request: Request) -> bytes:
        """End the session whose token authenticates the request, on all nodes.

        :raises Problem: if the caller was authenticated in another way.
        """
        read_query(request.uri)
        auth = auth_of(request)
        session = auth.credential
        if self._users is None or session is None or session.kind is not CredentialKind.SESSION:
            raise Problem("bad-request", "logging out needs TLS, and Bearer authorization with the session's token")
        try:
            await self._users.execute(EndSession(auth.user, session.digest, session.begun_ms))
        except NotChanged as error:
            raise Problem("aborted", str(error)) from error
        return respond(request, {"user": auth.user})

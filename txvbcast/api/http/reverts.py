"""The HTTP handler by which a hypervisor reports that it has reverted a member's VM."""

from twisted.logger import Logger
from twisted.web.server import Request

from txvbcast.api.http.members import NoBody
from txvbcast.api.http.parsing import read_body, read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import auth_of, body_of, respond
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.access import Access, Action
from txvbcast.security.requirements import ANNOUNCE

log = Logger()


class RevertRequests:
    """The handler for reports of reverts. A report can only take a member's vote until it is re-admitted."""

    def __init__(self, node: AdminNode, access: Access) -> None:
        self._node = node
        self._access = access

    @route("POST", "/v1/members/<int:member>/reverted", ANNOUNCE)
    def report(self, request: Request, member: int) -> bytes:
        """Distrust a member's disk, because its VM was reverted to a VM snapshot."""
        read_query(request.uri)
        read_body(body_of(request) or b"{}", NoBody)
        auth = auth_of(request)
        if not self._access.may(auth, Action.OPERATE):
            self._access.check_announce(auth, member)
        reporter = f"user {auth.user}" if auth.user else "a client"
        try:
            self._node.report_revert(member, f"{reporter} reported a revert of its VM")
        except ValueError as error:
            raise Problem("not-found", str(error), {"member": member}) from error
        log.warn(
            "{reporter} reported a revert of node {member}; distrusting its disk", reporter=reporter, member=member
        )
        return respond(request, {"member": member})

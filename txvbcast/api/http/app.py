"""A node's HTTP API: the assembly of its handlers, and the responses to their errors.

Each handler declares its route with :func:`~txvbcast.api.http.routing.route`, validates its input with
:mod:`txvbcast.api.http.parsing`, and reports errors by raising :class:`~txvbcast.api.http.problems.Problem`.
"""

from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from werkzeug.exceptions import HTTPException, MethodNotAllowed

from txvbcast.actions.service import ActionService
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http.absences import AbsenceRequests
from txvbcast.api.http.actions import ActionRequests
from txvbcast.api.http.backup import BackupRequests
from txvbcast.api.http.dashboard_absences import EndAbsenceRequests
from txvbcast.api.http.dashboard_keys import KeyBrowser
from txvbcast.api.http.dashboard_login import LoginRequests
from txvbcast.api.http.dashboard_routes import DashboardRequests
from txvbcast.api.http.enrolment import EnrolmentRequests
from txvbcast.api.http.events import EventRequests
from txvbcast.api.http.health import HealthRequests
from txvbcast.api.http.kv import KeyRequests
from txvbcast.api.http.leases import LeaseRequests
from txvbcast.api.http.members import MemberRequests
from txvbcast.api.http.metrics import Metrics
from txvbcast.api.http.operations import OperationRequests
from txvbcast.api.http.problems import Problem, problem_from
from txvbcast.api.http.queries import QueryRequests
from txvbcast.api.http.reverts import RevertRequests
from txvbcast.api.http.revocations import RevocationRequests
from txvbcast.api.http.routing import Routes, Unavailable
from txvbcast.api.http.site import ApiSite, Authenticate, auth_of, problem_body
from txvbcast.api.http.submit import Submitter
from txvbcast.api.http.support import Support
from txvbcast.api.http.transactions import TransactionRequests
from txvbcast.api.http.users import UserRequests
from txvbcast.api.interfaces import BackupProvider, HttpLimits
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.config.reloading import Reloaded
from txvbcast.errors import Forbidden, SubmissionError
from txvbcast.kv.service import KeyValueService
from txvbcast.node.interfaces import AdminNode
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import Access, Open

_log = Logger()


class HttpApi:
    """The HTTP API of one node.

    :param stalled: returns why the node makes no progress, or an empty string.
    :ivar site: the protocol factory to listen with.
    """

    routes = Routes(
        AbsenceRequests,
        ActionRequests,
        BackupRequests,
        DashboardRequests,
        EndAbsenceRequests,
        EnrolmentRequests,
        EventRequests,
        HealthRequests,
        KeyBrowser,
        KeyRequests,
        LeaseRequests,
        LoginRequests,
        MemberRequests,
        OperationRequests,
        QueryRequests,
        RevertRequests,
        RevocationRequests,
        Support,
        TransactionRequests,
        UserRequests,
    )

    def __init__(
        self,
        node: AdminNode,
        node_id: int,
        clock: IReactorTime,
        kv: KeyValueService | None = None,
        *,
        limits: HttpLimits | None = None,
        backups: BackupProvider | None = None,
        access: Access | None = None,
        users: UserAdmin | None = None,
        actions: ActionService | None = None,
        enrolment: EnrolmentRequests | None = None,
        reload: Callable[[bool], Deferred[Reloaded]] | None = None,
        viewer_tokens: ViewerTokens | None = None,
        support: Support | None = None,
        by_authorization: Authenticate | None = None,
        is_own_name: Callable[[str], bool] = lambda host: True,
        responses: ResponseBudget | None = None,
        stalled: Callable[[], str] = str,
        timeouts: IReactorTime | None = None,
    ) -> None:
        self.access = access = access or Open()
        limits = limits or HttpLimits()
        submitter = Submitter(node, limits.payload_bytes_max, access)
        self._backups = BackupRequests(node, backups, limits, timeouts or clock, access)
        viewer_tokens = viewer_tokens or ViewerTokens()
        self._dashboard = DashboardRequests(node, node_id, limits, clock, access, viewer_tokens)
        self._events = EventRequests(node, limits, clock, access)
        self._health = HealthRequests(node, Metrics(node, clock), access, stalled)
        self._keys = KeyRequests(node, kv, submitter, limits, clock, access)
        self.handlers: Mapping[type, object] = {
            AbsenceRequests: AbsenceRequests(node, access),
            ActionRequests: ActionRequests(node, actions, access),
            BackupRequests: self._backups,
            DashboardRequests: self._dashboard,
            EndAbsenceRequests: EndAbsenceRequests(node, access, viewer_tokens),
            EnrolmentRequests: enrolment or Unavailable("this node has no configuration, so it cannot enrol hosts"),
            EventRequests: self._events,
            HealthRequests: self._health,
            KeyBrowser: KeyBrowser(self._keys, access),
            KeyRequests: self._keys,
            LeaseRequests: LeaseRequests(self._keys, submitter, access),
            LoginRequests: LoginRequests(users),
            MemberRequests: MemberRequests(node),
            OperationRequests: OperationRequests(node, reload),
            QueryRequests: QueryRequests(node),
            RevertRequests: RevertRequests(node, access),
            RevocationRequests: RevocationRequests(node, users) if users else Unavailable("this node stores no users"),
            Support: support or Unavailable("this node has no configuration to include in a diagnostic bundle"),
            TransactionRequests: TransactionRequests(node, kv, submitter, access),
            UserRequests: UserRequests(node, users),
        }
        self.site = ApiSite(
            self.routes.resource(self),
            limits.body_bytes_max,
            limits.requests_max,
            timeouts or clock,
            by_authorization=by_authorization,
            is_own_name=is_own_name,
            responses=responses,
        )
        self.site.access = access

    def start(self) -> None:
        """Start recording the dashboard's timeline."""
        self._dashboard.live.start()

    def leave(self, reason: str) -> None:
        """Report the node as not ready because it is shutting down.  Requests are still served."""
        self._health.leaving = reason

    def close(self) -> None:
        """End all streams and backups.  The caller stops the listening port."""
        self._keys.close()
        self._dashboard.close()
        self._events.close()
        self._backups.close()

    # --- errors ---

    @routes.handle_errors(Forbidden)
    def on_forbidden(self, request: Any, failure: Failure) -> bytes:
        """Respond to a caller that lacks a permission or is not authenticated."""
        if auth_of(request).user:
            return problem_body(request, Problem("forbidden", failure.getErrorMessage()))
        return problem_body(request, Problem("unauthenticated", failure.getErrorMessage()))

    @routes.handle_errors(Problem)
    def on_problem(self, request: Any, failure: Failure) -> bytes:
        """Respond with the problem document for an error that a handler raised."""
        problem = failure.value
        assert isinstance(problem, Problem)
        return problem_body(request, problem)

    @routes.handle_errors(SubmissionError)
    def on_submission_error(self, request: Any, failure: Failure) -> bytes:
        """Respond to a request that the cluster could not complete."""
        error = failure.value
        assert isinstance(error, SubmissionError)
        return problem_body(request, problem_from(error))

    @routes.handle_errors(HTTPException)
    def on_no_route(self, request: Any, failure: Failure) -> bytes:
        """Respond to an unknown path or an unsupported method."""
        path = request.path.decode("latin-1")
        if isinstance(failure.value, MethodNotAllowed):
            allowed = ", ".join(sorted(failure.value.valid_methods or ()))
            request.setHeader("Allow", allowed)
            detail = f"{request.method.decode('latin-1')} is not allowed for {path}; expected one of {allowed}"
            return problem_body(request, Problem("method-not-allowed", detail))
        return problem_body(request, Problem("not-found", f"unknown path {path}", {"field": "path"}))

    @routes.handle_errors(Exception)
    def on_unexpected_error(self, request: Any, failure: Failure) -> bytes:
        """Log an unexpected error with its traceback, and respond without the details."""
        _log.failure(
            "unexpected error while handling {method} {path}", failure, method=request.method, path=request.path
        )
        return problem_body(request, Problem("internal-error", "unexpected error; see this node's log"))

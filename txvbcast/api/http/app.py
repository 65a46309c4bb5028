"""The routes of a node's HTTP API, each with the permission that it requires.

Handlers validate their input with :mod:`txvbcast.api.http.parsing` and respond with JSON.  They report errors by
raising :class:`~txvbcast.api.http.problems.Problem`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.server import Request
from werkzeug.exceptions import HTTPException, MethodNotAllowed
from werkzeug.routing import BaseConverter

from txvbcast.actions.service import ActionService
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http import parsing
from txvbcast.api.http.absences import AbsenceRequests
from txvbcast.api.http.actions import ActionRequests
from txvbcast.api.http.backup import BackupStream
from txvbcast.api.http.dashboard_keys import READ_SOME, KeyBrowser
from txvbcast.api.http.dashboard_login import SESSION, describe_session, log_in
from txvbcast.api.http.dashboard_routes import DashboardRequests
from txvbcast.api.http.enrolment import EnrolmentRequests
from txvbcast.api.http.events import EventStream
from txvbcast.api.http.kv import WITNESS, KeyRequests
from txvbcast.api.http.large_responses import within_budget
from txvbcast.api.http.leases import LeaseRequests
from txvbcast.api.http.members import MemberRequests
from txvbcast.api.http.metrics import Metrics
from txvbcast.api.http.parsing import bytes_field, read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field, problem_from
from txvbcast.api.http.routing import Routes
from txvbcast.api.http.site import ApiSite, Authenticate, auth_of, body_of, problem_body, respond, respond_text
from txvbcast.api.http.sse import CONTENT_TYPE, last_event_id
from txvbcast.api.http.submit import Submitter
from txvbcast.api.http.support import Support
from txvbcast.api.http.users import UserRequests
from txvbcast.api.interfaces import ApiHost, BackupProvider, HttpLimits
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.config.reloading import Reloaded
from txvbcast.errors import Committed, ConfigError, Forbidden, NoQuorum, SubmissionError
from txvbcast.kv.service import KeyValueService
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import Access, Open
from txvbcast.security.requirements import (
    ADMIN,
    ANY,
    INVITED,
    KEEP,
    KEYS,
    NODE,
    NOTHING,
    OPERATE,
    OUTCOME,
    OWN_PASSWORD,
    READ_KEYS,
    RUN,
    SEE_RUNS,
    TRANSACTION,
    WATCH,
    WRITE_KEYS,
    WRITE_SOME,
    check_manager,
    check_transaction,
)
from txvbcast.security.visibility import Visibility
from txvbcast.wire.key_range import EVERYTHING
from txvbcast.wire.messages import U64_MAX

_log = Logger()

#: Default time to wait for the checksums of a corruption check.
CHECK_TIMEOUT_MS = 60_000

#: The reason that ``/readyz`` gives for each state other than normal.
_NOT_NORMAL = {
    "leaving": "this node is announcing an absence; use another node until it returns",
    "inactive": "this node is inactive for an announced absence; use another node until it returns",
    "returning": "this node is returning from an absence and checking for missed entries; use another node",
    "catching_up": "this node is catching up after an absence; use another node",
}


class _Anything(BaseConverter):
    """A URL converter that matches the rest of the path, including slashes and newlines."""

    part_isolating = False
    regex = "(?s:.+)"


class HttpApi:
    """The HTTP API of one node.

    :param stalled: returns why the node makes no progress, or an empty string.
    :ivar site: the protocol factory to listen with.
    """

    route = Routes()
    app = route.app
    app.url_map.converters["anything"] = _Anything

    def __init__(
        self,
        node: ApiHost,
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
        reload: Callable[[], Reloaded] | None = None,
        pages: ViewerTokens | None = None,
        support: Support | None = None,
        by_authorization: Authenticate | None = None,
        is_own_name: Callable[[str], bool] = lambda host: True,
        responses: ResponseBudget | None = None,
        stalled: Callable[[], str] = str,
    ) -> None:
        self.access = access or Open()
        self._node = node
        self._node_id = node_id
        self._metrics = Metrics(node, clock)
        self._clock = clock
        self._limits = limits or HttpLimits()
        self._submitter = Submitter(node, self._limits.payload_bytes_max, self.access)
        self._kv = kv
        self._keys = KeyRequests(node, kv, self._submitter, self._limits, clock, self.access)
        self._leases = LeaseRequests(self._keys, self._submitter, self.access)
        self._users = UserRequests(node, users)
        self._actions = ActionRequests(node, actions, self.access)
        self._absences = AbsenceRequests(node)
        self._members = MemberRequests(node)
        self._optional_enrolment = enrolment
        self._dashboard = DashboardRequests(node, node_id, self._limits, clock, self.access, pages or ViewerTokens())
        self._key_browser = KeyBrowser(self._keys, self.access)
        self._user_admin = users
        self._backups = backups
        self._reload = reload
        self._support = support
        self._streams: set[EventStream] = set()
        self._backup_streams: set[BackupStream] = set()
        self._leaving = ""
        self._stalled = stalled
        self.site = ApiSite(
            self.app.resource(),
            self._limits.body_bytes_max,
            self._limits.requests_max,
            clock,
            by_authorization=by_authorization,
            is_own_name=is_own_name,
            responses=responses,
        )

    def start(self) -> None:
        """Start recording the dashboard's timeline."""
        self._dashboard.live.start()

    def leave(self, reason: str) -> None:
        """Report the node as not ready because it is shutting down.  Requests are still served."""
        self._leaving = reason

    def close(self) -> None:
        """End all streams and backups.  The caller stops the listening port."""
        self._keys.close()
        self._dashboard.close()
        for stream in tuple(self._streams):
            stream.close()
        for backup in tuple(self._backup_streams):
            backup.close()

    def _visibility(self, request: Request) -> Visibility:
        return Visibility(self.access, auth_of(request))

    # --- dashboard ---

    @route("GET", "/", NOTHING)
    def get_page(self, request: Request) -> bytes:
        """Serve the dashboard's page, which has no data of its own."""
        return self._dashboard.file(request, "index.html")

    @route("GET", "/page/<name>", NOTHING)
    def get_page_file(self, request: Request, name: str) -> bytes:
        """Serve a static file of the dashboard."""
        return self._dashboard.file(request, name)

    @route("GET", "/page/live", WATCH)
    async def get_page_stream(self, request: Request) -> bytes | None:
        """Stream updates to the dashboard.  The format is internal and may change in any version."""
        return await self._dashboard.watch(request)

    @route("GET", "/page/session", SESSION)
    def get_page_session(self, request: Request) -> bytes:
        """Tell the dashboard who is logged in."""
        return describe_session(request)

    @route("POST", "/page/session", ANY)
    def post_page_session(self, request: Request) -> bytes:
        """Log in to the dashboard."""
        return log_in(request, self._user_admin)

    @route("GET", "/page/keys", READ_SOME)
    async def get_page_keys(self, request: Request) -> bytes:
        """List one page of keys for the dashboard."""
        return await self._key_browser.list_keys(request)

    @route("GET", "/page/key", READ_KEYS)
    async def get_page_key(self, request: Request) -> bytes:
        """Return one key for the dashboard."""
        return await self._key_browser.get(request)

    # --- status and health ---

    @route("GET", "/v1/status", ANY)
    def get_status(self, request: Request) -> bytes:
        """Return this node's view of the cluster."""
        read_query(request.uri)
        return respond(request, self._visibility(request).status(self._node.status()))

    @route("GET", "/metrics", ANY)
    async def get_metrics(self, request: Request) -> bytes:
        """Return the metrics for Prometheus."""
        read_query(request.uri)
        return respond_text(request, *await self._metrics.render(request.getHeader("accept") or ""))

    @route("GET", "/healthz", NOTHING)
    def get_health(self, request: Request) -> bytes:
        """Report that the process is alive."""
        read_query(request.uri)
        return respond(request, {"alive": True})

    @route("GET", "/readyz", NOTHING)
    def get_readiness(self, request: Request) -> bytes:
        """Report whether the node is ready: its standing is ``normal``, and it has a master and a quorum.

        If it is not ready, respond with 503 and the reason.
        """
        read_query(request.uri)
        reason = self._leaving or self._stalled() or _why_not_ready(self._node.status())
        return respond(request, {"ready": not reason, "reason": reason}, 503 if reason else 200)

    # --- transactions ---

    @route("POST", "/v1/tx", TRANSACTION)
    async def post_tx(self, request: Request) -> bytes | None:
        """Submit a transaction and wait for its outcome."""
        read_query(request.uri)
        body = read_body(body_of(request), parsing.SubmitBody)
        mode, payload = parsing.mode(body.mode), parsing.payload(body)
        try:
            check_manager(body.rm)
        except ValueError as error:
            raise bad_field("rm", str(error)) from error
        auth = auth_of(request)
        if not auth.has_all_permissions:
            is_kv = self._kv is not None and body.rm == self._kv.name
            check_transaction(self.access, auth, payload, self._keys.lease_keys if is_kv else None)
        committed = await self._submitter.submit(
            request, body.rm, payload, mode, body.timeout_ms / 1000, body.request_id, "payload"
        )
        return await _respond_committed(request, committed, {"mode": self._node.commit_mode(body.rm, mode).value})

    @route("GET", "/v1/tx/<anything:request_id>", OUTCOME)
    async def get_tx(self, request: Request, request_id: str) -> bytes | None:
        """Look up the outcome of a transaction by its request ID."""
        read_query(request.uri)
        committed = self._node.outcome(request_id, self._visibility(request).limited_user)
        if committed is None:
            raise Problem(
                "not-found",
                "this node knows of no committed transaction with that request_id; the transaction may still be "
                "in progress, or its result may have been discarded or belong to another user",
                {"request_id": request_id},
            )
        return await _respond_committed(request, committed, {"request_id": request_id, "outcome": "committed"})

    # --- keys and values ---

    @route("GET", "/v1/kv", READ_KEYS)
    async def get_kv_items(self, request: Request) -> bytes | None:
        """List the keys that start with ``prefix``, or stream their changes if ``watch`` is given."""
        return await self._keys.list_or_watch(request)

    @route("POST", "/v1/kv", KEYS)
    async def post_kv(self, request: Request) -> bytes | None:
        """Run a transaction on several keys."""
        return await self._keys.transact(request)

    @route("GET", "/v1/kv/<anything:key>", READ_KEYS)
    async def get_kv(self, request: Request, key: str) -> bytes | None:
        """Return the value of ``key``."""
        return await self._keys.get(request, key)

    @route("PUT", "/v1/kv/<anything:key>", WRITE_KEYS)
    async def put_kv(self, request: Request, key: str) -> bytes:
        """Set ``key`` to the request body."""
        return await self._keys.put(request, key)

    @route("DELETE", "/v1/kv/<anything:key>", WRITE_KEYS)
    async def delete_kv(self, request: Request, key: str) -> bytes:
        """Delete ``key``.  Respond with not-found if it does not exist."""
        return await self._keys.delete(request, key)

    # --- leases ---

    @route("GET", "/v1/leases", ANY)
    async def get_leases(self, request: Request) -> bytes | None:
        """List the leases that the caller may see."""
        return await self._leases.list(request)

    @route("POST", "/v1/leases", WRITE_SOME)
    async def post_lease(self, request: Request) -> bytes:
        """Grant a lease."""
        return await self._leases.grant(request)

    @route("GET", "/v1/leases/<int:lease>", READ_KEYS)
    async def get_lease(self, request: Request, lease: int) -> bytes | None:
        """Return a lease's remaining time and its keys."""
        return await self._leases.look_up(request, lease)

    @route("POST", "/v1/leases/<int:lease>/keep", KEEP)
    async def post_keep(self, request: Request, lease: int) -> bytes:
        """Renew a lease."""
        return await self._leases.keep(request, lease)

    @route("DELETE", "/v1/leases/<int:lease>", WRITE_KEYS)
    async def delete_lease(self, request: Request, lease: int) -> bytes:
        """Revoke a lease and delete its keys."""
        return await self._leases.revoke(request, lease)

    # --- absences ---

    @route("GET", "/v1/inactive", ANY)
    def get_changes(self, request: Request) -> bytes:
        """List this node's absences, newest last."""
        return self._absences.list_all(request)

    @route("POST", "/v1/inactive", OPERATE)
    async def post_change(self, request: Request) -> bytes:
        """Announce an absence and wait for the cluster's response, or only check whether it would be safe."""
        return await self._absences.announce(request)

    @route("GET", "/v1/inactive/history", ANY)
    def get_history(self, request: Request) -> bytes:
        """List past absences, including those before a restart, with the accuracy of their duration estimates."""
        return self._absences.history(request)

    @route("PATCH", "/v1/inactive/<int:change_id>", OPERATE)
    def patch_change(self, request: Request, change_id: int) -> bytes:
        """Set the expected remaining time of an absence."""
        return self._absences.estimate(request, change_id)

    @route("DELETE", "/v1/inactive/<int:change_id>", OPERATE)
    def delete_change(self, request: Request, change_id: int) -> bytes:
        """End an absence."""
        return self._absences.end(request, change_id)

    # --- actions ---

    @route("GET", "/v1/actions", ANY)
    async def get_actions(self, request: Request) -> bytes:
        """List the actions, with each host's pending runs and failures."""
        return await self._actions.list_actions(request)

    @route("POST", "/v1/actions/<name>/runs", RUN)
    async def post_run(self, request: Request, name: str) -> bytes:
        """Start a run of an action."""
        return await self._actions.start(request, name)

    @route("POST", "/v1/actions/<name>/dismiss", RUN)
    async def post_dismiss(self, request: Request, name: str) -> bytes:
        """Stop reporting the failures of a removed action."""
        return await self._actions.dismiss(request, name)

    @route("GET", "/v1/runs", SEE_RUNS)
    async def get_runs(self, request: Request) -> bytes:
        """List the recent runs of actions."""
        return await self._actions.list_runs(request)

    @route("GET", "/v1/runs/<run>", SEE_RUNS)
    async def get_run(self, request: Request, run: str) -> bytes:
        """Return a run, with each host's results."""
        return await self._actions.look_up(request, run)

    @route("POST", "/v1/runs/<run>/retry", RUN)
    async def post_retry(self, request: Request, run: str) -> bytes:
        """Repeat a run on the hosts where it has failed."""
        return await self._actions.retry(request, run)

    # --- operations ---

    @route("POST", "/v1/master", OPERATE)
    async def post_master(self, request: Request) -> bytes:
        """Hand mastership over to another node."""
        return await self._members.move_master(request)

    @route("POST", "/v1/corruption-check", OPERATE)
    async def post_corruption_check(self, request: Request) -> bytes:
        """Run a corruption check and return each member's result."""
        timeout_s = parsing.timeout_s({"timeout_ms": str(CHECK_TIMEOUT_MS), **read_query(request.uri, "timeout_ms")})
        return respond(request, await self._node.check_corruption(timeout_s))

    @route("POST", "/v1/reload", OPERATE)
    def post_reload(self, request: Request) -> bytes:
        """Reload this node's configuration."""
        read_query(request.uri)
        if self._reload is None:
            raise Problem("not-found", "this node has no configuration file to reload")
        try:
            found = self._reload()
        except ConfigError as error:
            raise Problem("aborted", str(error)) from error
        return respond(request, {"changed": list(found.changed), "waiting": list(found.waiting)})

    @route("GET", "/v1/support", ADMIN)
    async def get_support(self, request: Request) -> bytes:
        """Return this node's data for a diagnostic bundle."""
        read_query(request.uri)
        if self._support is None:
            raise Problem("not-found", "this node has no configuration to include in a diagnostic bundle")
        return respond(request, await self._support.to_json())

    # --- members ---

    @route("GET", "/v1/members", ANY)
    def get_members(self, request: Request) -> bytes:
        """List the members, with the settings that a joining node needs."""
        return self._members.list_all(request)

    @route("POST", "/v1/members", ADMIN)
    async def post_member(self, request: Request) -> bytes:
        """Add a member."""
        return await self._members.add(request)

    @route("PATCH", "/v1/members/<int:member>", ADMIN)
    async def patch_member(self, request: Request, member: int) -> bytes:
        """Change a member's peer address."""
        return await self._members.set_address(request, member)

    @route("DELETE", "/v1/members/<int:member>", ADMIN)
    async def delete_member(self, request: Request, member: int) -> bytes:
        """Remove a member permanently."""
        return await self._members.remove(request, member)

    @route("POST", "/v1/members/<int:member>/promote", ADMIN)
    async def post_promotion(self, request: Request, member: int) -> bytes:
        """Promote a learner to a voter."""
        return await self._members.promote(request, member)

    @route("POST", "/v1/members/<int:member>/replace", ADMIN)
    async def post_replacement(self, request: Request, member: int) -> bytes:
        """Declare a member's disk lost, so that the member can rejoin with a new one."""
        return await self._members.replace_disk(request, member)

    # --- invitations and certificates ---

    @property
    def _enrolment(self) -> EnrolmentRequests:
        if self._optional_enrolment is None:
            raise Problem("not-found", "this node has no configuration, so it cannot enrol hosts")
        return self._optional_enrolment

    @route("GET", "/v1/settings", ADMIN)
    def get_settings(self, request: Request) -> bytes:
        """Return the cluster-wide settings, for a joining node."""
        return self._enrolment.settings(request)

    @route("GET", "/v1/invitations", ADMIN)
    async def get_invitations(self, request: Request) -> bytes:
        """List the invitations."""
        return await self._enrolment.list_all(request)

    @route("POST", "/v1/invitations", ADMIN)
    async def post_invitation(self, request: Request) -> bytes:
        """Invite a host."""
        return await self._enrolment.invite(request)

    @route("DELETE", "/v1/invitations/<int:member>", ADMIN)
    async def delete_invitation(self, request: Request, member: int) -> bytes:
        """Revoke an invitation."""
        return await self._enrolment.revoke(request, member)

    @route("GET", "/v1/ca", NOTHING)
    def get_authorities(self, request: Request) -> bytes:
        """Return the cluster's CA certificates."""
        return self._enrolment.authorities(request)

    @route("POST", "/v1/join", INVITED)
    async def post_join(self, request: Request) -> bytes:
        """Admit an invited host."""
        return await self._enrolment.join(request)

    @route("POST", "/v1/certificates", NODE)
    async def post_certificate(self, request: Request) -> bytes:
        """Renew the calling member's certificate."""
        return await self._enrolment.renew(request)

    # --- backups ---

    @route("GET", "/v1/backup", OPERATE)
    async def get_backup(self, request: Request) -> bytes | None:
        """Stream a backup of everything that this node has applied."""
        read_query(request.uri)
        if self._backups is None:
            raise Problem("not-found", "cannot back up: this node has no data directory")
        try:
            await self._node.read_barrier(self._limits.backup_quorum_s)
        except NoQuorum:
            without_quorum = True
        else:
            without_quorum = False
        if not self._node.applied:
            raise Problem(
                "not-found",
                "this node has not applied any entries yet, so there is nothing to back up; use another node",
            )
        if without_quorum and not self._node.has_caught_up:
            raise NoQuorum("this node has a new disk, and has fetched only a part of the data; use another node")
        if len(self._backup_streams) >= self._limits.backups_max:
            raise Problem("overloaded", f"too many backups in progress ({len(self._backup_streams)}); retry later")
        request.setHeader(b"Content-Type", b"application/octet-stream")
        request.setHeader(b"Vbcast-Applied", b"%d" % self._node.applied)
        request.setHeader(b"Vbcast-Quorum", b"false" if without_quorum else b"true")
        if request.method == b"HEAD":
            return b""
        stream = BackupStream(request, self._backups.begin(without_quorum), self._limits.backup_stall_s, self._clock)
        self._backup_streams.add(stream)
        try:
            stream.start()
            await stream.done
        finally:
            self._backup_streams.discard(stream)
        return None

    # --- events ---

    @route("GET", "/v1/events", ANY)
    async def get_events(self, request: Request) -> bytes | None:
        """Stream events, starting at ``from``, or after ``Last-Event-ID``, or with the next event."""
        query = read_query(request.uri, "from", "follow")
        follow = parsing.choice("follow", query.get("follow", "1"), ("0", "1")) == "1"
        last_id = self._last_id(request, query)
        if len(self._streams) >= self._limits.event_streams_max:
            raise Problem("overloaded", f"too many event streams ({len(self._streams)}); use another node")
        if request.method == b"HEAD":
            request.setHeader(b"Content-Type", CONTENT_TYPE)
            return b""
        stream = EventStream(request, self._node.events, last_id, self._limits, self._clock, self._visibility(request))
        release = self.access.hold(auth_of(request), None, EVERYTHING, lambda error: stream.close())
        self._streams.add(stream)
        try:
            stream.start(follow)
            await stream.done
        finally:
            release()
            self._streams.discard(stream)
        return None

    def _last_id(self, request: Request, query: dict[str, str]) -> int:
        """Return the ID of the event after which the stream starts."""
        first = parsing.number(query, "from", 0, U64_MAX)
        if first == 0:
            return max(self._node.events.oldest_id - 1, 0)
        if first is not None:
            return first - 1
        last = last_event_id(request)
        return self._node.events.newest_id if last is None else last

    # --- users and roles ---

    @route("GET", "/v1/users", ADMIN)
    async def get_users(self, request: Request) -> bytes:
        """List all users."""
        return await self._users.list_users(request)

    @route("POST", "/v1/users", ADMIN)
    async def post_user(self, request: Request) -> bytes:
        """Add a user."""
        return await self._users.add_user(request)

    @route("GET", "/v1/users/<anything:name>", ADMIN)
    async def get_user(self, request: Request, name: str) -> bytes:
        """Return one user."""
        return await self._users.look_up_user(request, name)

    @route("PUT", "/v1/users/<anything:name>", OWN_PASSWORD)
    async def put_user(self, request: Request, name: str) -> bytes:
        """Grant or revoke a user's roles, or set the password."""
        return await self._users.change_user(request, name)

    @route("DELETE", "/v1/users/<anything:name>", ADMIN)
    async def delete_user(self, request: Request, name: str) -> bytes:
        """Remove a user."""
        return await self._users.remove_user(request, name)

    @route("POST", "/v1/tokens", ADMIN)
    async def post_token(self, request: Request) -> bytes:
        """Create a token for a user."""
        return await self._users.add_token(request)

    @route("DELETE", "/v1/tokens/<token_id>", ADMIN)
    async def delete_token(self, request: Request, token_id: str) -> bytes:
        """Remove a token."""
        return await self._users.remove_token(request, token_id)

    @route("GET", "/v1/roles", ADMIN)
    async def get_roles(self, request: Request) -> bytes:
        """List all roles with their permissions."""
        return await self._users.list_roles(request)

    @route("POST", "/v1/roles", ADMIN)
    async def post_role(self, request: Request) -> bytes:
        """Add a role."""
        return await self._users.add_role(request)

    @route("GET", "/v1/roles/<anything:name>", ADMIN)
    async def get_role(self, request: Request, name: str) -> bytes:
        """Return a role's permissions."""
        return await self._users.look_up_role(request, name)

    @route("PUT", "/v1/roles/<anything:name>", ADMIN)
    async def put_role(self, request: Request, name: str) -> bytes:
        """Grant or revoke a role's permissions."""
        return await self._users.change_role(request, name)

    @route("DELETE", "/v1/roles/<anything:name>", ADMIN)
    async def delete_role(self, request: Request, name: str) -> bytes:
        """Remove a role."""
        return await self._users.remove_role(request, name)

    # --- errors ---

    @app.handle_errors(Forbidden)
    def on_forbidden(self, request: Any, failure: Failure) -> bytes:
        """Respond to a caller that lacks a permission or is not authenticated."""
        if auth_of(request).user:
            return problem_body(request, Problem("forbidden", failure.getErrorMessage()))
        return problem_body(request, Problem("unauthenticated", failure.getErrorMessage()))

    @app.handle_errors(Problem)
    def on_problem(self, request: Any, failure: Failure) -> bytes:
        """Respond with the problem document for an error that a handler raised."""
        problem = failure.value
        assert isinstance(problem, Problem)
        return problem_body(request, problem)

    @app.handle_errors(SubmissionError)
    def on_submission_error(self, request: Any, failure: Failure) -> bytes:
        """Respond to a request that the cluster could not complete."""
        error = failure.value
        assert isinstance(error, SubmissionError)
        return problem_body(request, problem_from(error))

    @app.handle_errors(HTTPException)
    def on_no_route(self, request: Any, failure: Failure) -> bytes:
        """Respond to an unknown path or an unsupported method."""
        path = request.path.decode("latin-1")
        if isinstance(failure.value, MethodNotAllowed):
            allowed = ", ".join(sorted(failure.value.valid_methods or ()))
            request.setHeader("Allow", allowed)
            detail = f"{request.method.decode('latin-1')} is not allowed for {path}; expected one of {allowed}"
            return problem_body(request, Problem("method-not-allowed", detail))
        return problem_body(request, Problem("not-found", f"unknown path {path}", {"field": "path"}))

    @app.handle_errors(Exception)
    def on_unexpected_error(self, request: Any, failure: Failure) -> bytes:
        """Log an unexpected error with its traceback, and respond without the details."""
        _log.failure(
            "unexpected error while handling {method} {path}", failure, method=request.method, path=request.path
        )
        return problem_body(request, Problem("internal-error", "unexpected error; see this node's log"))


def _why_not_ready(status: dict[str, Any]) -> str:
    if status["witness"]:
        return WITNESS
    if status["quorum"]["hindrance"]:
        return str(status["quorum"]["hindrance"])
    if status["master"] is None:
        return "this node knows of no master"
    if not status["quorum"]["ok"]:
        return "no quorum: cannot reach a majority of the voters"
    return _NOT_NORMAL.get(status["state"], "")


async def _respond_committed(request: Request, committed: Committed, fields: dict[str, Any]) -> bytes | None:
    async def build() -> bytes:
        result = bytes_field("result", committed.result)
        return respond(request, {"seq": committed.seq, "index": committed.index, **result, **fields})

    return await within_budget(request, len(committed.result), build)

"""The HTTP handlers for actions and their runs."""

from typing import Final

import msgspec
from twisted.web.server import Request

from txvbcast.actions.service import ActionService
from txvbcast.api.http import parsing
from txvbcast.api.http.kv import is_local
from txvbcast.api.http.parsing import TIMEOUT_MS_DEFAULT, TimeoutMs, either, read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field, problem_from
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import auth_of, body_of, recheck, respond
from txvbcast.config.actions import ACTION_NAME, ACTION_NAME_WANTED
from txvbcast.errors import SubmissionError
from txvbcast.node.interfaces import AdminNode
from txvbcast.runtime.randomness import fresh_bytes
from txvbcast.security.access import Access, Action
from txvbcast.security.requirements import ANY, RUN, SEE_RUNS
from txvbcast.wire.actions import INPUT_BYTES_MAX, RunRecord, RunRequest
from txvbcast.wire.problems import FailureCode

#: The maximum number of runs in a listing, which must not block the node for long.
RUNS_LISTED_MAX: Final = 300


class RunBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/actions/NAME/runs``."""

    id: str | None = None
    input: str | None = None
    input_b64: str | None = None
    args: dict[str, str] = {}
    dry_run: bool = False
    timeout_ms: TimeoutMs = TIMEOUT_MS_DEFAULT

    def request(self, action: str) -> RunRequest:
        """Convert the body to a request for a run of ``action``.

        :raises Problem: if the ID or the input is invalid.
        """
        if self.id is not None and not ACTION_NAME.match(self.id):
            raise bad_field("id", f"expected {ACTION_NAME_WANTED}, got {self.id[:80]!r}")
        has_input = self.input is not None or self.input_b64 is not None
        content = either("input", self.input, self.input_b64) if has_input else b""
        if len(content) > INPUT_BYTES_MAX:
            raise Problem("too-large", f"input: the input is {len(content)} bytes, but the limit is {INPUT_BYTES_MAX}")
        args = tuple(sorted(self.args.items()))
        return RunRequest(self.id or fresh_bytes(6).hex(), action, content, args, self.dry_run)


class ActionRequests:
    """The handlers that start, retry and show the runs of actions.

    :param actions: None if this node has no actions service.
    """

    def __init__(self, node: AdminNode, actions: ActionService | None, access: Access) -> None:
        self._node = node
        self._optional_actions = actions
        self._access = access

    @property
    def _actions(self) -> ActionService:
        if self._optional_actions is None:
            raise Problem("not-found", "this node does not serve actions; use another node")
        return self._optional_actions

    async def _wait_until_current(self, request: Request, *parameters: str) -> dict[str, str]:
        """Wait for a read barrier unless the request is a local read, and return the request's query."""
        query = read_query(request.uri, "consistency", "timeout_ms", *parameters)
        is_local_read, timeout_s = is_local(query), parsing.timeout_s(query)
        if not (is_local_read and self._node.serves_local_reads):
            await self._node.read_barrier(timeout_s)
            recheck(request)
        return query

    def _may_see(self, request: Request, action: str) -> bool:
        auth = auth_of(request)
        return self._access.may(auth, Action.OPERATE) or self._access.may_run(auth, action)

    def _run(self, run_id: str) -> RunRecord:
        run = self._actions.state.runs.get(run_id)
        if run is None:
            detail = f"run {run_id[:80]} does not exist, or is no longer kept; see 'vbcast action history'"
            raise Problem("not-found", detail, {"id": run_id})
        return run

    @route("GET", "/v1/actions", ANY)
    async def list_actions(self, request: Request) -> bytes:
        """List the actions, with each host's pending runs and failures."""
        await self._wait_until_current(request)
        return respond(request, {"actions": self._actions.to_json()})

    @route("GET", "/v1/runs", SEE_RUNS)
    async def list_runs(self, request: Request) -> bytes:
        """List the latest runs that the caller may see, oldest first, without the commands' results."""
        query = await self._wait_until_current(request, "action")
        state = self._actions.state
        wanted = query.get("action")
        if wanted is not None and not self._may_see(request, wanted):
            self._access.check_run(auth_of(request), wanted)
        if wanted is not None and wanted not in (*state.actions, *self._actions.configs()):
            raise self._no_such_action(wanted)
        names = [name for name in state.actions if wanted in (None, name) and self._may_see(request, name)]
        runs = sorted((run for name in names for run in state.runs_of(name)), key=lambda run: run.seq)
        listed = [self._actions.run_to_json(run, has_results=False) for run in runs[-RUNS_LISTED_MAX:]]
        return respond(request, {"runs": listed})

    @route("GET", "/v1/runs/<run>", SEE_RUNS)
    async def look_up(self, request: Request, run: str) -> bytes:
        """Return a run, with the exit status and output of each host's commands."""
        await self._wait_until_current(request)
        record = self._run(run)
        if not self._may_see(request, record.action):
            self._access.check_run(auth_of(request), record.action)
        return respond(request, self._actions.run_to_json(record))

    @route("POST", "/v1/actions/<name>/runs", RUN)
    async def start(self, request: Request, name: str) -> bytes:
        """Propose a run, and respond as soon as the proposal has committed."""
        read_query(request.uri)
        auth = auth_of(request)
        self._access.check_run(auth, name)
        body = read_body(body_of(request), RunBody)
        config = self._actions.configs().get(name)
        if config is None:
            raise self._no_such_action(name)
        if problem := config.argument_problem(body.args):
            raise bad_field("args", problem)
        wanted, timeout_s = body.request(name), body.timeout_ms / 1000
        try:
            await self._actions.propose(wanted, config, auth.user, timeout_s)
        except SubmissionError as error:
            failure = problem_from(error)
            failure.extensions["id"] = wanted.id
            if error.code == FailureCode.RESULT_DROPPED:
                failure.extensions["code"] = error.code
            raise failure from error
        except ValueError as error:
            raise Problem("too-large", f"input: {error}") from error
        return respond(request, self._actions.run_to_json(self._run(wanted.id)))

    @route("POST", "/v1/runs/<run>/retry", RUN)
    async def retry(self, request: Request, run: str) -> bytes:
        """Repeat a run on the hosts where it has failed, and respond as soon as the retry has committed."""
        query = read_query(request.uri, "timeout_ms", "hosts")
        timeout_s, only = parsing.timeout_s(query), query["hosts"].split(",") if "hosts" in query else ()
        await self._node.read_barrier(timeout_s)
        self._access.check_run(auth_of(request), self._run(run).action)
        await self._actions.retry(run, timeout_s, only)
        return respond(request, self._actions.run_to_json(self._run(run)))

    @route("POST", "/v1/actions/<name>/dismiss", RUN)
    async def dismiss(self, request: Request, name: str) -> bytes:
        """Stop reporting the failures of an action that was removed from the configuration, or of former hosts."""
        timeout_s = parsing.timeout_s(read_query(request.uri, "timeout_ms"))
        self._access.check_run(auth_of(request), name)
        await self._node.read_barrier(timeout_s)
        if name not in self._actions.state.alarms:
            raise Problem("not-found", f"action {name[:80]} has no failures; see 'vbcast action list'")
        await self._actions.dismiss(name, timeout_s)
        return respond(request, {"action": name})

    def _no_such_action(self, name: str) -> Problem:
        known = ", ".join(self._actions.configs()) or "none"
        detail = f"this node has no action {name[:80]} (it has: {known}); add it to 'actions' on every node, and reload"
        return Problem("not-found", detail, {"action": name})

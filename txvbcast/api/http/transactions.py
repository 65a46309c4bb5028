"""The HTTP handlers for transactions of any resource manager, under ``/v1/tx`` and ``/v1/settlements``."""

from typing import Any

from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.large_responses import within_budget
from txvbcast.api.http.parsing import bytes_field, read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field, problem_from
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import auth_of, body_of, has_lost_permission, respond
from txvbcast.api.http.submit import Submitter
from txvbcast.errors import PERMISSIONS_CHANGED, Committed, OutcomeUnknown, SubmissionError
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watches.cursor import ENTRY
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.access import Access
from txvbcast.security.requirements import (
    OUTCOME,
    SETTLE,
    TRANSACTION,
    check_manager,
    check_settlement,
    check_transaction,
)
from txvbcast.security.visibility import Visibility


class TransactionRequests:
    """The handlers that submit transactions, and look up or settle their outcomes."""

    def __init__(self, node: AdminNode, kv: KeyValueService | None, submitter: Submitter, access: Access) -> None:
        self._node = node
        self._kv = kv
        self._submitter = submitter
        self._access = access

    @route("POST", "/v1/tx", TRANSACTION)
    async def submit(self, request: Request) -> bytes | None:
        """Submit a transaction and wait for its outcome."""
        read_query(request.uri)
        body = read_body(body_of(request), parsing.SubmitBody)
        mode, payload = parsing.mode(body.mode), parsing.payload(body)
        try:
            check_manager(body.rm)
        except ValueError as error:
            raise bad_field("rm", str(error)) from error
        auth = auth_of(request)
        if not self._access.may_use_all_keys(auth):
            lease_keys = self._kv.lease_keys if self._kv is not None and body.rm == self._kv.name else None
            check_transaction(self._access, auth, payload, lease_keys)
        committed = await self._submitter.submit(
            request, body.rm, payload, mode, body.timeout_ms / 1000, body.request_id, "payload"
        )
        if self._kv is not None and self._kv.debts.unclaimed and (paid := self._kv.debts.claim(ENTRY, committed.seq)):
            await paid
        return await _respond_committed(request, committed, {"mode": self._node.commit_mode(body.rm, mode).value})

    @route("GET", "/v1/tx/<anything:request_id>", OUTCOME)
    async def look_up(self, request: Request, request_id: str) -> bytes | None:
        """Look up the outcome of a transaction by its request ID."""
        read_query(request.uri)
        committed = self._node.outcome(request_id, Visibility(self._access, auth_of(request)).limited_user)
        if committed is None:
            raise Problem(
                "not-found",
                "this node knows of no committed transaction with that request_id; the transaction may still be "
                "in progress, or its result may have been discarded or belong to another user",
                {"request_id": request_id},
            )
        return await _respond_committed(request, committed, {"request_id": request_id, "outcome": "committed"})

    @route("POST", "/v1/settlements", SETTLE)
    async def settle(self, request: Request) -> bytes | None:
        """Report that a request was applied, or make sure that it never will be."""
        read_query(request.uri)
        body, auth = read_body(body_of(request), parsing.SettleBody), auth_of(request)
        check_settlement(self._access, auth, self._kv is not None)
        user = Visibility(self._access, auth).limited_user
        try:
            settlement = await self._node.settle(body.request_id, body.timeout_ms / 1000, user, body.since)
            if has_lost_permission(request):
                raise OutcomeUnknown(PERMISSIONS_CHANGED)
        except SubmissionError as error:
            problem = problem_from(error)
            problem.extensions["request_id"] = body.request_id
            if error.code:
                problem.extensions["code"] = error.code
            raise problem from error
        except ValueError as error:
            is_witness = self._node.view.config.witness
            raise Problem("bad-request", str(error), {"witness": True} if is_witness else None) from error
        fields = {"request_id": body.request_id, "outcome": "committed" if settlement.applied else "aborted"}
        if settlement.committed is None:
            return respond(request, fields)
        return await _respond_committed(request, settlement.committed, fields)


async def _respond_committed(request: Request, committed: Committed, fields: dict[str, Any]) -> bytes | None:
    async def build() -> bytes:
        result = bytes_field("result", committed.result)
        return respond(request, {"seq": committed.seq, "index": committed.index, **result, **fields})

    return await within_budget(request, len(committed.result), build)

"""The HTTP handlers for absences, under ``/v1/inactive``."""

from __future__ import annotations

from typing import Any

from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.parsing import read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import body_of, respond
from txvbcast.config import CHANGE_OUTCOMES
from txvbcast.node.absence.deferrable_changes import Notice
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.requirements import ANY, OPERATE


class AbsenceRequests:
    """The handlers that announce, update, end and list absences."""

    def __init__(self, node: AdminNode) -> None:
        self._node = node

    @route("GET", "/v1/inactive", ANY)
    def list_all(self, request: Request) -> bytes:
        """List this node's absences, newest last."""
        read_query(request.uri)
        return respond(request, {"changes": self._node.absences.documents()})

    @route("POST", "/v1/inactive", OPERATE)
    async def announce(self, request: Request) -> bytes:
        """Announce an absence and wait for the cluster's response, or only check whether it would be safe."""
        read_query(request.uri)
        body = read_body(body_of(request), parsing.InactiveBody)
        expected_s = None if body.expected_ms is None else body.expected_ms / 1000
        try:
            if body.dry_run:
                return respond(request, _admission(self._node.absences.refusal(body.member, expected_s)))
            hold_s = body.wait_ms / 1000
            notice = Notice(body.kind, body.facts, body.source, True, hold_s, body.member, expected_s)
            handle = self._node.absences.hold(notice)
        except ValueError as error:
            raise Problem("bad-request", str(error)) from error
        clearance = await handle.go
        document = {
            "change_id": handle.change_id,
            "member": handle.member,
            "confirmed": clearance.confirmed,
            "expected_ms": round(handle.announced_s * 1000),
        }
        return respond(request, {**document, **({"unsafe": clearance.unsafe} if clearance.unsafe else {})})

    @route("GET", "/v1/inactive/history", ANY)
    def history(self, request: Request) -> bytes:
        """List past absences, including those before a restart, with the accuracy of their duration estimates."""
        read_query(request.uri)
        return respond(request, self._node.history())

    @route("PATCH", "/v1/inactive/<int:change_id>", OPERATE)
    def estimate(self, request: Request, change_id: int) -> bytes:
        """Set the expected remaining time of an absence."""
        read_query(request.uri)
        body = read_body(body_of(request), parsing.EstimateBody)
        try:
            self._node.absences.update(change_id, body.expected_ms / 1000)
        except KeyError:
            raise _no_such_change(change_id) from None
        except ValueError as error:
            raise bad_field("expected_ms", str(error)) from error
        return respond(request, {"change_id": change_id, "expected_ms": body.expected_ms})

    @route("DELETE", "/v1/inactive/<int:change_id>", OPERATE)
    def end(self, request: Request, change_id: int) -> bytes:
        """End an absence."""
        query = read_query(request.uri, "outcome")
        outcome = parsing.choice("outcome", query.get("outcome", "done"), CHANGE_OUTCOMES)
        try:
            self._node.absences.end(change_id, outcome)
        except KeyError:
            raise _no_such_change(change_id) from None
        return respond(request, {"change_id": change_id, "outcome": outcome})


def _admission(unsafe_reason: str) -> dict[str, Any]:
    document = {"change_id": None, "confirmed": False, "dry_run": True, "safe": not unsafe_reason}
    return {**document, **({"unsafe": unsafe_reason} if unsafe_reason else {})}


def _no_such_change(change_id: int) -> Problem:
    return Problem("not-found", f"absence {change_id} is not in progress on this node", {"change_id": change_id})

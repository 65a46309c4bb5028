"""The HTTP handlers for leases, under ``/v1/leases``."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec
from twisted.internet.defer import Deferred, FirstError, TimeoutError, gatherResults
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure
from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.kv import KeyRequests
from txvbcast.api.http.kv_commands import no_such_lease, submit_command
from txvbcast.api.http.parsing import bytes_field, read_body, read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.site import auth_of, body_of, respond
from txvbcast.api.http.submit import Submitter
from txvbcast.api.interfaces import LeaseControl
from txvbcast.config.units import DURATION_S_MAX
from txvbcast.security.access import Access, Action
from txvbcast.security.requirements import check_lease, check_renewal
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_operations import NUMBER_MAX, GrantLease, RevokeLease
from txvbcast.wire.messages import LeaseTime

#: The largest generated lease ID.  Every JSON parser can represent it exactly.
GENERATED_ID_MAX: Final = (1 << 53) - 1
#: Number of leases to look up on the master at a time.
LEASES_AT_ONCE: Final = 1000


class GrantBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/leases``."""

    ttl_s: Annotated[int, msgspec.Meta(ge=1, le=int(DURATION_S_MAX))]
    lease: Annotated[int, msgspec.Meta(ge=1, le=NUMBER_MAX)] | None = None


class LeaseRequests:
    """The handlers that grant, renew, revoke and list leases.

    :param lessor: tracks the remaining time of leases; None if the node has no key-value store.
    """

    def __init__(
        self, keys: KeyRequests, submitter: Submitter, lessor: LeaseControl | None, clock: IReactorTime, access: Access
    ) -> None:
        self._keys = keys
        self._submitter = submitter
        self._optional_lessor = lessor
        self._clock = clock
        self._access = access

    async def list(self, request: Request) -> bytes:
        """List all leases, in order of expiry."""
        query = read_query(request.uri, "timeout_ms")
        kv = self._keys.store_with_revisions("leases")
        await self._keys.wait_until_current(query)
        leases = tuple(kv.store.held)
        found: list[dict[str, Any]] = []
        for begin in range(0, len(leases), LEASES_AT_ONCE):
            some = leases[begin : begin + LEASES_AT_ONCE]
            looked_up = [self._lessor.look_up(lease) for lease in some]
            lessor = await self._await_master(gatherResults(looked_up, consumeErrors=True).addErrback(_reason), query)
            found += [_lease_json(lease, time) for lease, time in zip(some, lessor, strict=True) if time.full_s]
        return respond(request, {"leases": sorted(found, key=lambda document: document["left_ms"])})

    async def grant(self, request: Request) -> bytes:
        """Grant a lease."""
        query = read_query(request.uri, "timeout_ms")
        body = read_body(body_of(request), GrantBody)
        kv = self._keys.store_with_revisions("leases")
        lease = body.lease or secrets.randbelow(GENERATED_ID_MAX) + 1
        await submit_command(self._submitter, kv, GrantLease(lease, body.ttl_s), query, "lease")
        return respond(request, _lease_json(lease, LeaseTime(body.ttl_s, body.ttl_s * 1000)))

    async def look_up(self, request: Request, lease: int) -> bytes:
        """Return a lease's remaining time and its keys."""
        _check_id(lease)
        query = read_query(request.uri, "timeout_ms")
        self._keys.store_with_revisions("leases")
        await self._keys.wait_until_current(query)
        time = await self._await_master(self._lessor.look_up(lease), query)
        names = self._keys.lease_keys(lease)
        check_lease(self._access, auth_of(request), names, Action.READ)
        keys = [bytes_field("key", key_of(name)) for name in sorted(names)]
        return respond(request, {**_existing(lease, time), "keys": keys})

    async def keep(self, request: Request, lease: int) -> bytes:
        """Renew a lease for its full TTL."""
        _check_id(lease)
        query = read_query(request.uri, "timeout_ms")
        check_renewal(self._access, auth_of(request), self._keys.lease_keys(lease))
        self._keys.store_with_revisions("leases")
        time = await self._await_master(self._lessor.keep(lease), query)
        return respond(request, _existing(lease, time))

    async def revoke(self, request: Request, lease: int) -> bytes:
        """Revoke a lease and delete its keys."""
        _check_id(lease)
        query = read_query(request.uri, "timeout_ms")
        check_lease(self._access, auth_of(request), self._keys.lease_keys(lease))
        kv = self._keys.store_with_revisions("leases")
        committed, result = await submit_command(self._submitter, kv, RevokeLease(lease), query, "lease")
        return respond(request, {"lease": lease, "seq": committed.seq, "revision": result.revision})

    @property
    def _lessor(self) -> LeaseControl:
        assert self._optional_lessor is not None  # a node with a key-value store always has a lessor
        return self._optional_lessor

    async def _await_master(self, response: Deferred[Any], query: Mapping[str, str]) -> Any:
        """Wait for the master's response.

        :raises Problem: if none arrives within the request's timeout.
        """
        timeout_s = parsing.timeout_s(query)
        try:
            return await response.addTimeout(timeout_s, self._clock)
        except TimeoutError:
            detail = f"no master responded within {timeout_s:g} s; leases do not expire while there is no master"
            raise Problem("no-quorum", detail) from None


def _reason(failure: Failure) -> Failure:
    """Unwrap the first failure from a failed ``gatherResults``."""
    error = failure.value
    return error.subFailure if isinstance(error, FirstError) else failure


def _lease_json(lease: int, time: LeaseTime) -> dict[str, Any]:
    return {"lease": lease, "ttl_s": time.full_s, "left_ms": time.left_ms}


def _check_id(lease: int) -> None:
    """Raise a not-found error if a lease ID is out of range.

    Such an ID must not be forwarded, because the master could not decode the request.
    """
    if lease > NUMBER_MAX:
        raise no_such_lease(lease)


def _existing(lease: int, time: LeaseTime) -> dict[str, Any]:
    """Return a lease as a JSON object, or raise not-found if it does not exist."""
    if not time.full_s:
        raise no_such_lease(lease)
    return _lease_json(lease, time)

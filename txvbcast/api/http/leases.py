"""Leases of the key-value store for HTTP clients."""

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
from txvbcast.api.http.kv_commands import no_such_lease, perform
from txvbcast.api.http.parsing import bytes_field, read_body, read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.site import answer, auth_of, body_of
from txvbcast.api.http.submit import Submitter
from txvbcast.api.interfaces import LeaseControl
from txvbcast.config.units import DURATION_S_MAX
from txvbcast.security.access import Access, Action
from txvbcast.security.requirements import check_keeping, check_lease
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_operations import NUMBER_MAX, GrantLease, RevokeLease
from txvbcast.wire.messages import LeaseTime

#: Ids that are chosen here are numbers that every reader of JSON can hold.
CHOSEN_MAX: Final = (1 << 53) - 1
#: The master is asked for so many in one go.
LEASES_AT_ONCE: Final = 1000


class GrantBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/leases."""

    ttl_s: Annotated[int, msgspec.Meta(ge=1, le=int(DURATION_S_MAX))]
    lease: Annotated[int, msgspec.Meta(ge=1, le=NUMBER_MAX)] | None = None


class LeaseRequests:
    """Answers what clients ask of leases.

    :param times: the clock of leases, which a node without a key-value store does not have.
    """

    def __init__(
        self, keys: KeyRequests, submitter: Submitter, times: LeaseControl | None, clock: IReactorTime, access: Access
    ) -> None:
        self._keys = keys
        self._submitter = submitter
        self._times = times
        self._clock = clock
        self._access = access

    async def list(self, request: Request) -> bytes:
        """All leases, the one first that runs out first."""
        query = read_query(request.uri, "timeout_ms")
        kv = self._keys.revised_store("leases")
        await self._keys.be_current(query)
        leases = tuple(kv.store.held)
        found: list[dict[str, Any]] = []
        for begin in range(0, len(leases), LEASES_AT_ONCE):
            some = leases[begin : begin + LEASES_AT_ONCE]
            looked_up = [self._clock_of_leases.look_up(lease) for lease in some]
            times = await self._told(gatherResults(looked_up, consumeErrors=True).addErrback(_reason), query)
            found += [_document(lease, time) for lease, time in zip(some, times, strict=True) if time.full_s]
        return answer(request, {"leases": sorted(found, key=lambda document: document["left_ms"])})

    async def grant(self, request: Request) -> bytes:
        """Begin a lease."""
        query = read_query(request.uri, "timeout_ms")
        body = read_body(body_of(request), GrantBody)
        kv = self._keys.revised_store("leases")
        lease = body.lease or secrets.randbelow(CHOSEN_MAX) + 1
        await perform(self._submitter, kv, GrantLease(lease, body.ttl_s), query, "lease")
        return answer(request, _document(lease, LeaseTime(body.ttl_s, body.ttl_s * 1000)))

    async def look_up(self, request: Request, lease: int) -> bytes:
        """How long a lease has still to run, and which keys go with it."""
        _check_id(lease)
        query = read_query(request.uri, "timeout_ms")
        self._keys.revised_store("leases")
        await self._keys.be_current(query)
        time = await self._told(self._clock_of_leases.look_up(lease), query)
        names = self._keys.of_lease(lease)
        check_lease(self._access, auth_of(request), names, Action.READ)
        keys = [bytes_field("key", key_of(name)) for name in sorted(names)]
        return answer(request, {**_existing(lease, time), "keys": keys})

    async def keep(self, request: Request, lease: int) -> bytes:
        """Give a lease its full time anew."""
        _check_id(lease)
        query = read_query(request.uri, "timeout_ms")
        check_keeping(self._access, auth_of(request), self._keys.of_lease(lease))
        self._keys.revised_store("leases")
        time = await self._told(self._clock_of_leases.keep(lease), query)
        return answer(request, _existing(lease, time))

    async def revoke(self, request: Request, lease: int) -> bytes:
        """End a lease, and delete its keys."""
        _check_id(lease)
        query = read_query(request.uri, "timeout_ms")
        check_lease(self._access, auth_of(request), self._keys.of_lease(lease))
        kv = self._keys.revised_store("leases")
        committed, result = await perform(self._submitter, kv, RevokeLease(lease), query, "lease")
        return answer(request, {"lease": lease, "seq": committed.seq, "revision": result.revision})

    @property
    def _clock_of_leases(self) -> LeaseControl:
        assert self._times is not None  # whoever has a store has one
        return self._times

    async def _told(self, answered: Deferred[Any], query: Mapping[str, str]) -> Any:
        """What the master says.

        :raises Problem: there is none in time.
        """
        timeout_s = parsing.timeout_s(query)
        try:
            return await answered.addTimeout(timeout_s, self._clock)
        except TimeoutError:
            detail = f"no master has answered within {timeout_s:g} s; no lease runs out without one"
            raise Problem("no-quorum", detail) from None


def _reason(failure: Failure) -> Failure:
    """That of the first that failed of several."""
    error = failure.value
    return error.subFailure if isinstance(error, FirstError) else failure


def _document(lease: int, time: LeaseTime) -> dict[str, Any]:
    return {"lease": lease, "ttl_s": time.full_s, "left_ms": time.left_ms}


def _check_id(lease: int) -> None:
    """:raises Problem: there can be no such lease, and other nodes would not even understand the question."""
    if lease > NUMBER_MAX:
        raise no_such_lease(lease)


def _existing(lease: int, time: LeaseTime) -> dict[str, Any]:
    """:raises Problem: there is no such lease."""
    if not time.full_s:
        raise no_such_lease(lease)
    return _document(lease, time)

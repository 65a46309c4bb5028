"""etcd's Lease service."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, FirstError, TimeoutError, gatherResults
from twisted.internet.interfaces import IReactorTime
from twisted.python import failure

from txvbcast.api.etcd.backend import NO_LEADER, REQUEST_S, TIMED_OUT, Backend
from txvbcast.api.etcd.kv import done
from txvbcast.api.etcd.permissions import denial
from txvbcast.api.etcd.proto.messages import (
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
    LeaseLeasesResponse,
    LeaseRevokeResponse,
    LeaseStatus,
    LeaseTimeToLiveResponse,
)
from txvbcast.api.etcd.proto.services import streaming, unary
from txvbcast.api.grpc.calls import CallError, CallStream, Code, Method
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.errors import Forbidden
from txvbcast.security.access import AuthContext
from txvbcast.security.requirements import check_keeping
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_operations import CommandFailure, GrantLease, RevokeLease
from txvbcast.wire.messages import LeaseTime

#: What is asked for below or above that, in seconds.
LEAST_S: Final = 2
MOST_S: Final = 9_000_000_000
#: So many may wait for an answer on one stream.
WAITING_MAX: Final = 100_000
TOO_MANY: Final = CallError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many leases wait on one stream")
TOO_LONG: Final = CallError(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")


class LeaseService:
    """Answers for one node; the master counts the time."""

    def __init__(self, node: Backend, clock: IReactorTime) -> None:
        self._node = node
        self._clock = clock
        begin_ms = int(time.time() * 1000) % (1 << 40)
        self._ids = count((node.node_id % (1 << 15)) << 48 | begin_ms << 8)  # of no other node, nor of an earlier life

    def new_id(self) -> int:
        """One that no lease has."""
        return next(self._ids)

    def methods(self) -> Sequence[Method]:
        """All calls."""
        service = "/etcdserverpb.Lease"
        return (
            unary(f"{service}/LeaseGrant", self.grant),
            unary(f"{service}/LeaseRevoke", self.revoke),
            unary(f"{service}/LeaseTimeToLive", self.look_up),
            unary(f"{service}/LeaseLeases", self.list),
            streaming(f"{service}/LeaseKeepAlive", lambda stream: KeepAlive(self._node, stream)),
        )

    async def grant(self, request: Any, caller: CallInfo) -> Any:
        """Begin a lease; without an id it gets one."""
        if request.TTL > MOST_S:
            raise TOO_LONG
        full_s = max(LEAST_S, request.TTL)
        lease = request.ID or self.new_id()
        result = await self._node.perform(GrantLease(lease, full_s))
        while result.failure is CommandFailure.LEASE_EXISTS and not request.ID:  # the machine's clock was set back
            lease = self.new_id()
            result = await self._node.perform(GrantLease(lease, full_s))
        done(result)
        return LeaseGrantResponse(header=self._node.header(), ID=lease, TTL=full_s)

    async def revoke(self, request: Any, caller: CallInfo) -> Any:
        """End a lease, and delete its keys."""
        done(await self._node.perform(RevokeLease(request.ID)))
        return LeaseRevokeResponse(header=self._node.header())

    async def look_up(self, request: Any, caller: CallInfo) -> Any:
        """How long a lease has still to run, and which keys go with it."""
        [found] = await self._times([request.ID])
        answer = LeaseTimeToLiveResponse(header=self._node.header(), ID=request.ID, TTL=-1)
        if found.full_s:
            answer.TTL, answer.grantedTTL = found.left_ms // 1000, found.full_s
            names = self._node.store.held.get(request.ID, ()) if request.keys else ()
            answer.keys.extend(map(key_of, names))
        return answer

    async def list(self, request: Any, caller: CallInfo) -> Any:
        """All leases, the one first that runs out first, if there is a master who knows that."""
        leases: Sequence[int] = tuple(self._node.store.held)
        if self._node.driver.replica.master:
            with suppress(CallError):  # it was lost just now
                leases = await self._in_order()
        found = [LeaseStatus(ID=lease) for lease in leases]
        return LeaseLeasesResponse(header=self._node.header(), leases=found)

    async def _in_order(self) -> Sequence[int]:
        """Those that run, as they run out.

        :raises CallError: no master has said it in time.
        """
        await self._node.be_current()
        leases = tuple(self._node.store.held)
        times = dict(zip(leases, await self._times(leases), strict=True))
        return sorted((lease for lease in leases if times[lease].full_s), key=lambda lease: times[lease].left_ms)

    async def _times(self, leases: Sequence[int]) -> Sequence[LeaseTime]:
        """How long each has still to run.

        :raises CallError: no master has said it in time.
        """
        asked: Deferred[Any] = gatherResults([self._node.leases.look_up(lease) for lease in leases], consumeErrors=True)
        try:
            times: Sequence[LeaseTime] = await asked.addTimeout(REQUEST_S, self._clock)
        except (FirstError, TimeoutError) as error:
            raise NO_LEADER from error
        return times


class KeepAlive:
    """A stream of those who keep leases.

    It is never answered with an error because the master changes: who hears one would give up its lease.
    """

    def __init__(self, node: Backend, stream: CallStream) -> None:
        self._node = node
        self._stream = stream
        self._waiting: set[Deferred[LeaseTime]] = set()
        self._is_ending = False

    def received(self, message: Any) -> None:
        """A lease is to have its full time anew."""
        if len(self._waiting) >= WAITING_MAX:
            raise TOO_MANY
        auth = self._stream.caller.auth
        if not auth.may_everything:
            self._check(auth, message.ID)
        asked = self._node.leases.keep(message.ID)
        self._waiting.add(asked)
        asked.addBoth(self._answer, asked, message.ID)

    def _check(self, auth: AuthContext, lease: int) -> None:
        """:raises CallError: he may not keep that one."""
        try:
            check_keeping(self._node.access, auth, self._node.store.held.get(lease, ()))
        except Forbidden as error:
            raise denial(auth) from error

    def _answer(self, kept: LeaseTime | failure.Failure, asked: Deferred[LeaseTime], lease: int) -> None:
        self._waiting.discard(asked)
        if isinstance(kept, failure.Failure):
            if not kept.check(CancelledError):
                self._stream.end(TIMED_OUT)
            return
        self._stream.send(LeaseKeepAliveResponse(header=self._node.header(), ID=lease, TTL=kept.full_s))
        self._end_if_done()

    def _end_if_done(self) -> None:
        if self._is_ending and not self._waiting:
            self._stream.end()

    def half_closed(self) -> None:
        """The client has no more leases to keep."""
        self._is_ending = True
        self._end_if_done()

    def ready(self) -> None:
        """Answers are small, and as many as requests: nothing was kept back."""

    def lost(self) -> None:
        """Nobody waits any more."""
        waiting, self._waiting = self._waiting, set()
        for asked in waiting:
            asked.cancel()

"""etcd's services Lock and Election, made of keys and leases: who has written the oldest key under a name has it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime

from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.convert import key_value
from txvbcast.api.etcd.kv import done
from txvbcast.api.etcd.permissions import denial, under
from txvbcast.api.etcd.proto.messages import (
    CampaignResponse,
    LeaderKey,
    LeaderResponse,
    LockResponse,
    ProclaimResponse,
    ResignResponse,
    UnlockResponse,
)
from txvbcast.api.etcd.proto.services import streaming, unary
from txvbcast.api.grpc.calls import CallError, CallStream, Code, Method
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.errors import Forbidden, SubmissionError
from txvbcast.security.access import Action
from txvbcast.wire.key_names import key_of, name_of
from txvbcast.wire.kv_operations import (
    Command,
    CommandResult,
    Compare,
    DeleteRangeOp,
    GrantLease,
    PutOp,
    Relation,
    RevokeLease,
    Target,
    Txn,
    TxnCommand,
)

#: Of a lease for a client that has none.
OWN_LEASE_S: Final = 60
NO_LEADER: Final = CallError(Code.UNKNOWN, "election: no leader")
NOT_LEADER: Final = CallError(Code.UNKNOWN, "election: not leader")
NOBODY_NAMED: Final = CallError(Code.UNKNOWN, '"leader" field must be provided')
LEASE_LOST: Final = CallError(Code.UNKNOWN, "etcdserver: session is expired")


@attrs.frozen
class QueuePosition:
    """In the queue for a name: a key, and the revision with which it was created."""

    key: bytes
    created: int
    lease: int
    revision: int


class LockService:
    """Answers for one node."""

    def __init__(self, node: Backend, clock: IReactorTime, new_lease: Callable[[], int]) -> None:
        self._node = node
        self._clock = clock
        self._new_lease = new_lease

    def methods(self) -> Sequence[Method]:
        """All calls."""
        return (
            unary("/v3lockpb.Lock/Lock", self.lock),
            unary("/v3lockpb.Lock/Unlock", self.unlock),
            unary("/v3electionpb.Election/Campaign", self.campaign),
            unary("/v3electionpb.Election/Proclaim", self.proclaim),
            unary("/v3electionpb.Election/Leader", self.leader),
            unary("/v3electionpb.Election/Resign", self.resign),
            streaming("/v3electionpb.Election/Observe", lambda stream: Observer(self._node, stream)),
        )

    async def lock(self, request: Any, caller: CallInfo) -> Any:
        """Wait until the caller has the lock; it has it for as long as it keeps the lease."""
        place = await self._queue(request, None)
        return LockResponse(header=self._header(place.revision), key=place.key)

    async def unlock(self, request: Any, caller: CallInfo) -> Any:
        """Let another one have it."""
        result = await self._perform(DeleteRangeOp(request.key, request.key + b"\0"))
        return UnlockResponse(header=self._header(result.revision))

    async def campaign(self, request: Any, caller: CallInfo) -> Any:
        """Wait until the caller is leader; all others see its value."""
        place = await self._queue(request, request.value)
        leader = LeaderKey(name=request.name, key=place.key, rev=place.created, lease=place.lease)
        return CampaignResponse(header=self._header(place.revision), leader=leader)

    async def proclaim(self, request: Any, caller: CallInfo) -> Any:
        """Give the leader another value."""
        if not request.HasField("leader"):
            raise NOBODY_NAMED
        leader = request.leader
        lease = leader.lease or await self._own_lease()
        step = PutOp(leader.key, request.value, lease)
        result = await self._perform(_if_created(leader.key, leader.rev, step))
        if not done(result).steps[0].succeeded:
            raise NOT_LEADER
        return ProclaimResponse(header=self._header(result.revision))

    async def resign(self, request: Any, caller: CallInfo) -> Any:
        """Let another one be leader."""
        if not request.HasField("leader"):
            raise NOBODY_NAMED
        leader = request.leader
        step = DeleteRangeOp(leader.key, leader.key + b"\0")
        result = await self._perform(_if_created(leader.key, leader.rev, step))
        return ResignResponse(header=self._header(result.revision))

    async def leader(self, request: Any, caller: CallInfo) -> Any:
        """Who is leader, and with which value."""
        with _failing_as_client():
            await self._node.be_current()
        found = leader_of(self._node, request.name)
        if found is None:
            raise NO_LEADER
        return LeaderResponse(header=self._node.header(), kv=found)

    # --- waiting ------------------------------------------------------------------------------------

    async def _queue(self, request: Any, value: bytes | None) -> QueuePosition:
        """Write a key behind all others under a name, and wait until it is the oldest.

        A client that gives up leaves nothing in the way of others, but for what goes with a lease of its own.

        :param value: what it is to hold, also if it is there already.
        """
        lease = request.lease or await self._own_lease()
        prefix = request.name + b"/"
        key = prefix + b"%x" % lease
        leaving: Command | None = None if request.lease else RevokeLease(lease)
        try:
            place = await self._enter(key, value, lease)
            leaving = leaving or DeleteRangeOp(key, key + b"\0")
            await self._wait(prefix, place)
        except CancelledError:
            if leaving is not None:
                left = Deferred.fromCoroutine(self._node.perform(leaving))
                left.addErrback(lambda failure: failure.trap(CallError))  # the lease runs out
            raise
        return place

    async def _enter(self, key: bytes, value: bytes | None, lease: int) -> QueuePosition:
        result = await self._perform(_if_created(key, 0, PutOp(key, value or b"", lease)))
        row = self._node.store.values.get(name_of(key))
        if row is None:
            raise LEASE_LOST
        if value is not None and row.value != value:
            await self._perform(_if_created(key, row.created, PutOp(key, value, lease)))
        return QueuePosition(key, row.created, lease, result.revision)

    async def _wait(self, prefix: bytes, place: QueuePosition) -> None:
        store = self._node.store
        while True:
            earlier = [
                (row.created, name)
                for name, row in store.between(prefix, prefix[:-1] + b"0")
                if row.created < place.created
            ]
            own = place.created, name_of(place.key)
            if not self._exists(*own):
                raise LEASE_LOST
            if not earlier:
                return
            await self._gone(max(earlier), own)

    def _exists(self, created: int, name: str) -> bool:
        """Compare the creation revision too: one entry or snapshot can delete a key and create it again."""
        row = self._node.store.values.get(name)
        return row is not None and row.created == created

    def _gone(self, *keys: tuple[int, str]) -> Deferred[None]:
        """Fire when one of these keys, each a creation revision and a name, is deleted."""

        def look() -> None:
            if not gone.called and not all(self._exists(*key) for key in keys):
                unsubscribe()
                gone.callback(None)

        unsubscribe = self._node.kv.subscribe(look)
        gone: Deferred[None] = Deferred(lambda _: unsubscribe())
        return gone

    # --- leases of those who have none ---------------------------------------------------------------

    async def _own_lease(self) -> int:
        lease = self._new_lease()
        await self._perform(GrantLease(lease, OWN_LEASE_S))
        self._clock.callLater(OWN_LEASE_S / 3, self._keep, lease)
        return lease

    def _keep(self, lease: int) -> None:
        """For as long as it has keys, and the node works."""
        if self._node.store.held.get(lease):
            kept = self._node.leases.keep(lease)
            kept.addCallback(lambda _: self._clock.callLater(OWN_LEASE_S / 3, self._keep, lease))
            kept.addErrback(lambda failure: failure.trap(SubmissionError))

    async def _perform(self, command: Command) -> CommandResult:
        with _failing_as_client():
            result = await self._node.perform(command)
            done(result)
        return result

    def _header(self, revision: int) -> Any:
        header = self._node.header()
        header.revision = revision
        return header


@contextmanager
def _failing_as_client() -> Iterator[None]:
    """As the services of etcd do it, which are clients themselves: all that fails has the same code."""
    try:
        yield
    except CallError as error:
        raise CallError(Code.UNKNOWN, error.message) from error


def _if_created(key: bytes, revision: int, step: PutOp | DeleteRangeOp) -> TxnCommand:
    """Do that if the key was created with that revision; 0: if it is not there."""
    compare = Compare(key, key + b"\0", Target.CREATED, Relation.EQUAL, revision)
    return TxnCommand((Txn((compare,), 1), step))


def leader_of(node: Backend, name: bytes) -> Any:
    """The oldest key under a name; None if there is none."""
    found = list(node.store.between(name + b"/", name + b"0"))
    return key_value(*min(found, key=lambda each: each[1].created)) if found else None


class Observer:
    """Tells of each leader, and of each value that one has."""

    def __init__(self, node: Backend, stream: CallStream) -> None:
        self._node = node
        self._stream = stream
        self._name = b""
        self._place = 0
        self._told: tuple[bytes, int] | None = None
        self._unsubscribe: Callable[[], None] = lambda: None
        self._let_go: Callable[[], None] = lambda: None

    def received(self, message: Any) -> None:
        """Of whom to tell."""
        self._unsubscribe()
        self._let_go()
        auth = self._stream.caller.auth
        try:
            self._let_go = self._node.access.hold(
                auth, Action.READ, under(message.name), lambda error: self._stream.end(denial(auth))
            )
        except Forbidden as error:
            raise denial(auth) from error
        self._name = message.name
        self._place = self._node.store.history.end
        self._unsubscribe = self._node.kv.subscribe(self._on_performed)
        self.ready()

    def _on_performed(self) -> None:
        history = self._node.store.history
        begin, self._place = self._place, history.end
        if begin < history.begin or any(
            key_of(change.name).startswith(self._name + b"/") for change in history.since(begin)
        ):
            self.ready()

    def ready(self) -> None:
        """Tell of the leader, if it is another one, or has another value."""
        found = leader_of(self._node, self._name)
        if found is None or self._stream.is_full or self._told == (found.key, found.mod_revision):
            return
        self._told = found.key, found.mod_revision
        self._stream.send(LeaderResponse(header=self._node.header(), kv=found))

    def half_closed(self) -> None:
        """It listens."""

    def lost(self) -> None:
        """Nobody listens any more."""
        self._unsubscribe()
        self._let_go()

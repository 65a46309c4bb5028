"""What the etcd interface needs of the node that it belongs to, and what every answer says of that."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, Protocol

import attrs
from twisted.internet.defer import Deferred

from txvbcast.api.etcd.batcher import BatchSubmitter, CommandBatcher
from txvbcast.api.etcd.proto.messages import ResponseHeader
from txvbcast.api.grpc.calls import CallError, Code, invalid
from txvbcast.core import epochs
from txvbcast.errors import NoQuorum, Overloaded, SubmissionError
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import Access, AuthContext, Open
from txvbcast.wire.kv_operations import Command, CommandResult, TxnCommand, decode_outcome, encode_command
from txvbcast.wire.kv_values import KeyEvent
from txvbcast.wire.messages import LeaseTime

#: So long a request waits for a master and a quorum.
REQUEST_S: Final = 7.0

TIMED_OUT: Final = CallError(Code.UNAVAILABLE, "etcdserver: request timed out")
NO_LEADER: Final = CallError(Code.UNAVAILABLE, "etcdserver: no leader")
#: What etcd says of a write that nobody has put in order.
NOT_ORDERED: Final = CallError(Code.UNKNOWN, "context deadline exceeded")
TOO_LARGE: Final = invalid("request is too large")
COMPACTED: Final = CallError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
IN_FUTURE: Final = CallError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
TOO_MANY: Final = CallError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")


class KeyHistoryView(Protocol):
    """The latest changes of the store; see :class:`txvbcast.kv.history.KeyHistory`."""

    @property
    def end(self) -> int:
        """How many changes there have ever been."""

    def since(self, place: int, /) -> Iterator[KeyEvent]:
        """Those from there on."""

    def position_after(self, revision: int, /) -> int:
        """How many there had been when the store had that revision."""


class KvStoreView(Protocol):
    """The keys; see :class:`txvbcast.kv.store.KvStore`."""

    revision: int
    held: dict[int, set[str]]
    history: Any

    @property
    def compacted(self) -> int:
        """The first revision as of which it can be read."""

    @property
    def watched_from(self) -> int:
        """The first revision whose changes are all known."""

    def between(self, key: bytes, end: bytes | None, place: int | None = None, /) -> Iterator[tuple[str, Any]]:
        """Keys and what they hold, in order."""


class KvManagerView(Protocol):
    """The resource manager with the keys; see :class:`txvbcast.kv.manager.KeyValueManager`."""

    name: str

    @property
    def store(self) -> Any:
        """The keys; a :class:`KvStoreView`."""

    def look(self, transaction: TxnCommand, /) -> CommandResult:
        """What a transaction that changes nothing would lead to now."""

    def sort_keys(self) -> Iterator[None]:
        """Put the keys in order, a part at each step, as a listing needs them."""

    def subscribe(self, listener: Callable[[], None], /) -> Callable[[], None]:
        """Have it called after every entry that was performed."""


class LessorView(Protocol):
    """The clock of leases; see :class:`txvbcast.kv.lessor.Lessor`."""

    def keep(self, lease: int, /) -> Deferred[LeaseTime]:
        """Give one its full time anew."""

    def look_up(self, lease: int, /) -> Deferred[LeaseTime]:
        """How long one has still to run."""


class BackendHost(BatchSubmitter, Protocol):
    """The node at work."""

    @property
    def replica(self) -> Any:
        """What it knows of the cluster."""

    @property
    def serves_local_reads(self) -> bool:
        """Whether a read may skip the read barrier."""

    def read_barrier(self, timeout_s: float = ..., /) -> Deferred[int]:
        """Fires once this node has applied everything that was committed at the time of the call."""

    def move_master(self, to: int, /) -> Deferred[None]:
        """Hand mastership over."""

    def status(self) -> dict[str, Any]:
        """The node's view of the cluster."""


@attrs.frozen(kw_only=True)
class Backend:
    """The node as all services of the interface see it.

    :ivar cluster_id, node_id: as answers name them.
    :ivar addresses: where nodes answer programs like these, ``HOST:PORT`` by node id.
    :ivar access: who may what.
    :ivar users: changes that; None: this node has no users.
    :ivar by_password: finds out who logs in by a name and a password, given the address, too; None: ``users`` do.
    :ivar later: calls a function at the end of the present turn of the event loop.
    """

    driver: BackendHost
    kv: KvManagerView
    leases: LessorView
    cluster_id: int
    node_id: int
    addresses: Callable[[], Mapping[int, str]]
    access: Access = attrs.field(factory=Open)
    users: UserAdmin | None = None
    by_password: Callable[[str, str, str], Awaitable[AuthContext]] | None = None
    later: Callable[[Callable[[], None]], None] = lambda call: call()
    _commands: CommandBatcher = attrs.field(init=False)

    @_commands.default
    def _make_commands(self) -> CommandBatcher:
        return CommandBatcher(self.driver, self.kv.name, REQUEST_S, self.later)

    @property
    def store(self) -> Any:
        """The keys."""
        return self.kv.store

    @property
    def epoch(self) -> int:
        """What etcd calls a term: the number of the master's epoch."""
        return epochs.number_of(self.driver.replica.journal.log_epoch)

    def header(self) -> Any:
        """That of an answer as of now."""
        return ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.node_id, revision=self.store.revision or 1, raft_term=self.epoch
        )

    def position_at(self, revision: int) -> int | None:
        """The place in the store's history at which it had that revision; None, for 0 or less: it is read as it is now.

        :raises CallError: it cannot be read so.
        """
        if revision <= 0:
            return None
        if revision > self.store.revision:
            raise IN_FUTURE
        if revision < self.store.compacted:
            raise COMPACTED
        place: int = self.store.history.position_after(revision)
        return place

    async def perform(self, command: Command) -> CommandResult:
        """Have the cluster perform a command.

        :raises CallError: it has not, or nobody knows.
        """
        try:
            if not self.driver.replica.master:  # the node would refuse it at once, and there may be one soon
                await self.driver.read_barrier(REQUEST_S)
            outcome = await self._commands.submit(encode_command(command))
        except Overloaded as error:
            raise TOO_MANY from error
        except NoQuorum as error:
            raise NOT_ORDERED from error
        except SubmissionError as error:
            raise TIMED_OUT from error
        except ValueError as error:
            raise TOO_LARGE from error
        result = decode_outcome(outcome)
        if result.revision > self.store.revision:  # another node has handed it in, and this one is behind
            await self.be_current()
        return result

    async def be_current(self) -> None:
        """Wait until this node has everything that was committed by now.

        :raises CallError: nobody can say.
        """
        try:
            await self.driver.read_barrier(REQUEST_S)
        except SubmissionError as error:
            raise TIMED_OUT from error

"""The node interfaces, errors and response header that all etcd services share."""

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

#: How long a request waits for a master and a quorum.
REQUEST_S: Final = 7.0

TIMED_OUT: Final = CallError(Code.UNAVAILABLE, "etcdserver: request timed out")
NO_LEADER: Final = CallError(Code.UNAVAILABLE, "etcdserver: no leader")
#: etcd's error for a write that could not be ordered in time.
NOT_ORDERED: Final = CallError(Code.UNKNOWN, "context deadline exceeded")
TOO_LARGE: Final = invalid("request is too large")
COMPACTED: Final = CallError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
IN_FUTURE: Final = CallError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
TOO_MANY: Final = CallError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")


class KeyHistoryView(Protocol):
    """The store's recent key events; see :class:`txvbcast.kv.history.KeyHistory`."""

    @property
    def end(self) -> int:
        """The position after the last event in the key history, which equals the total number of events so far."""

    def since(self, position: int, /) -> Iterator[KeyEvent]:
        """Iterate over the key events from history position ``position`` onwards."""

    def position_after(self, revision: int, /) -> int:
        """Return the position after the last event of ``revision``."""


class KvStoreView(Protocol):
    """The key-value store; see :class:`txvbcast.kv.store.KvStore`."""

    revision: int
    held: dict[int, set[str]]
    history: Any

    @property
    def compacted(self) -> int:
        """The oldest revision that can still be read."""

    @property
    def watched_from(self) -> int:
        """The oldest revision whose events are all still in the key history."""

    def between(self, key: bytes, end: bytes | None, position: int | None = None, /) -> Iterator[tuple[str, Any]]:
        """Iterate in key order over the keys and values in a range, optionally as of a history position."""


class KvManagerView(Protocol):
    """The resource manager that owns the key-value store; see :class:`txvbcast.kv.manager.KeyValueManager`."""

    name: str

    @property
    def store(self) -> Any:
        """The key-value store, a :class:`KvStoreView`."""

    def evaluate(self, transaction: TxnCommand, /) -> CommandResult:
        """Evaluate a read-only transaction against the local store."""

    def sort_keys(self) -> Iterator[None]:
        """Sort the key index for a range read, yielding after each step of the work."""

    def subscribe(self, listener: Callable[[], None], /) -> Callable[[], None]:
        """Call ``listener`` after each applied entry. Return a function that unsubscribes."""


class LessorView(Protocol):
    """The lease timer; see :class:`txvbcast.kv.lessor.Lessor`."""

    def keep(self, lease: int, /) -> Deferred[LeaseTime]:
        """Renew a lease for its full TTL."""

    def look_up(self, lease: int, /) -> Deferred[LeaseTime]:
        """Query a lease's remaining time to live."""


class BackendHost(BatchSubmitter, Protocol):
    """The part of the node's driver that the etcd services use."""

    @property
    def replica(self) -> Any:
        """The node's replica, which holds its view of the cluster."""

    @property
    def serves_local_reads(self) -> bool:
        """Whether this node may serve a serializable read from its own data, without first confirming that it is up to
        date.
        """

    def read_barrier(self, timeout_s: float = ..., /) -> Deferred[int]:
        """Return a Deferred that fires once this node has applied everything that was committed at the time of the
        call.
        """

    def move_master(self, to: int, /) -> Deferred[None]:
        """Hand mastership over to node ``to``."""

    def status(self) -> dict[str, Any]:
        """Return the node's status as a JSON object."""


@attrs.frozen(kw_only=True)
class Backend:
    """Gives the etcd services access to their node and its key-value store.

    :ivar cluster_id: the cluster ID in response headers.
    :ivar node_id: the member ID in response headers.
    :ivar addresses: returns each node's etcd API address, as ``HOST:PORT`` by node ID.
    :ivar access: checks permissions.
    :ivar users: changes users and roles. None if this node has no user management.
    :ivar by_password: authenticates a login, given the user name, password and client address. If None, ``users``
        authenticates it.
    :ivar later: schedules a function for the end of the current reactor turn.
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
        """The key-value store."""
        return self.kv.store

    @property
    def epoch(self) -> int:
        """The number of the master's epoch, which is reported as etcd's Raft term."""
        return epochs.number_of(self.driver.replica.journal.log_epoch)

    def header(self) -> Any:
        """Build a response header with the current revision and term."""
        return ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.node_id, revision=self.store.revision or 1, raft_term=self.epoch
        )

    def position_at(self, revision: int) -> int | None:
        """Return the key history position for a read at ``revision``, or None for a current read (``revision`` <= 0).

        :raises CallError: if the revision is in the future or has been compacted.
        """
        if revision <= 0:
            return None
        if revision > self.store.revision:
            raise IN_FUTURE
        if revision < self.store.compacted:
            raise COMPACTED
        position: int = self.store.history.position_after(revision)
        return position

    async def submit(self, command: Command) -> CommandResult:
        """Submit a command to the cluster, and return its result once this node has applied it.

        :raises CallError: if the command failed or its outcome is unknown.
        """
        try:
            if not self.driver.replica.master:  # wait for an election instead of failing immediately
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
        if result.revision > self.store.revision:  # the command was forwarded, and this node is lagging
            await self.read_barrier()
        return result

    async def read_barrier(self) -> None:
        """Wait until this node has applied everything that was committed at the time of the call.

        :raises CallError: if the read barrier fails or times out.
        """
        try:
            await self.driver.read_barrier(REQUEST_S)
        except SubmissionError as error:
            raise TIMED_OUT from error

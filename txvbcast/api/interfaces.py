"""The interfaces of the driver and the key-value store that the client-facing APIs depend on."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol

import attrs
from twisted.internet.defer import Deferred

from txvbcast.config import LimitsConfig
from txvbcast.core.view import ReplicaView
from txvbcast.errors import Committed
from txvbcast.node.absence.deferrable_changes import Notice
from txvbcast.node.metrics import NodeMetrics
from txvbcast.wire.client_messages import AskWork, ProgramVote, Work
from txvbcast.wire.messages import ChangeMember, Mode
from txvbcast.wire.status import CorruptionCheckStatus, NodeStatus

#: An event as subscribers receive it: ``id``, ``kind``, ``node_id``, ``reason``, ``time_s`` and further details.
Event = dict[str, Any]


class EventSource(Protocol):
    """A node's event log: its recent events, and a subscription to new ones."""

    @property
    def oldest_id(self) -> int:
        """The ID of the oldest retained event."""

    @property
    def newest_id(self) -> int:
        """The ID of the newest event, or 0 if there has been none."""

    def since(self, event_id: int, /) -> list[Event]:
        """Return the retained events with an ID above ``event_id``."""

    def subscribe(self, callback: Callable[[Event], None], /) -> Callable[[], None]:
        """Call ``callback`` with each new event.  Return a function that unsubscribes."""


class ChangeHandle(Protocol):
    """A queued or announced absence.  See :class:`txvbcast.node.absence.deferrable_changes.DeferrableChange`."""

    @property
    def change_id(self) -> int | None:
        """The absence's ID on this node, or None until it is announced."""

    @property
    def member(self) -> int:
        """The ID of the member that will be absent."""

    @property
    def announced_s(self) -> float:
        """The announced duration of the absence, in seconds."""

    @property
    def go(self) -> Deferred[Any]:
        """A Deferred that fires when the node may be paused.

        Its result is a :class:`txvbcast.interfaces.Clearance`.
        """


class AbsenceControl(Protocol):
    """The absences announced on this node.  See :class:`txvbcast.node.absence.absences.Absences`."""

    def hold(self, notice: Notice, /) -> ChangeHandle:
        """Queue an absence, and announce it once the limit on concurrent absences allows."""

    def update(self, change_id: int, expected_s: float | None, /) -> None:
        """Set the expected remaining time of an absence."""

    def end(self, change_id: int, outcome: str = "done", /) -> None:
        """End an absence with the given outcome."""

    def refusal(self, member: int | None = None, expected_s: float | None = None, /) -> str:
        """Return the reason why ``member`` cannot safely be absent now, or an empty string if it can."""

    def documents(self) -> list[dict[str, Any]]:
        """Return all absences as JSON objects, newest last."""

    def in_progress(self) -> list[dict[str, Any]]:
        """Return the absences in progress as JSON objects."""


class ApiHost(Protocol):
    """The methods of the node's driver that the HTTP API uses. See the driver for their full contracts and errors."""

    @property
    def applied(self) -> int:
        """The last seq that this node has applied."""

    @property
    def events(self) -> EventSource:
        """The cluster's events, as this node observed them."""

    @property
    def node_metrics(self) -> NodeMetrics:
        """The node's counters and latency histograms."""

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode = Mode.BROADCAST,
        timeout_s: float = 5.0,
        request_id: str | None = None,
        user: str = "",
    ) -> Deferred[Committed]:
        """Submit a transaction.  The Deferred fires once it is committed."""

    def commit_mode(self, rm: str, mode: Mode, /) -> Mode:
        """Return the mode in which a transaction commits: ``mode``, or a stronger one that ``rm`` requires."""

    def outcome(self, request_id: str, user: str = "") -> Committed | None:
        """Return the result of the committed transaction with this request ID, or None if it is unknown."""

    @property
    def has_caught_up(self) -> bool:
        """Whether this node's disk has held the cluster's data at some time."""

    @property
    def serves_local_reads(self) -> bool:
        """Whether this node may serve reads from its own data without first confirming that it is up to date."""

    @property
    def no_quorum_reason(self) -> str:
        """The reason why this node has given up waiting for a master, or an empty string if it has not."""

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        """Return a Deferred that fires when a read on this node is linearizable."""

    @property
    def absences(self) -> AbsenceControl:
        """The absences announced on this node."""

    def history(self) -> dict[str, Any]:
        """Return the absence history, the body of ``GET /v1/inactive/history``."""

    def latest_absences(self, count: int, /) -> list[dict[str, Any]]:
        """Return the last ``count`` completed absences, newest first."""

    def move_master(self, to: int) -> Deferred[None]:
        """Hand mastership over to node ``to``."""

    def check_corruption(self, timeout_s: float, /) -> Deferred[CorruptionCheckStatus]:
        """Run a corruption check now, which compares the checksums of all members' data."""

    def replace_member(self, member: int, small_jump: bool | None = None) -> Deferred[None]:
        """Declare a member's disk lost, so that the member can rejoin with a new one."""

    def change_member(self, change: ChangeMember) -> Deferred[None]:
        """Add, remove or promote a member, or change its address."""

    @property
    def view(self) -> ReplicaView:
        """The replica's state."""

    def status(self, with_output: bool = True) -> NodeStatus:
        """Return the node's status, the body of ``GET /v1/status``."""


class ExternalManagerView(Protocol):
    """An external resource manager.  See :class:`txvbcast.managers.external.manager.ExternalManager`."""

    @property
    def name(self) -> str:
        """The name by which transactions address the resource manager."""

    def subscribe(self, listener: Callable[[], None], /) -> Callable[[], None]:
        """Call ``listener`` whenever there may be new transactions or vote requests for a client.

        Return a function that unsubscribes.
        """

    def register(self, life: str, holder: object, is_guest: bool, /) -> Any:
        """Register a client, or resume its earlier registration. Return the registration.

        :param holder: the client's connection.
        :param life: the ID of the registration to resume. If it is unknown, a new registration is created.
        :param is_guest: whether the client's home is another node, so that it does not vote here.
        """

    def leave(self, registration: Any, holder: object, /) -> None:
        """Detach the connection ``holder`` from a registration, because the client has disconnected."""

    def work(self, registration: Any, query: AskWork, applied: int, /) -> Work | None:
        """Return the next vote requests, decisions or snapshot chunks for a registered client, or None if there are
        none yet.
        """

    def cast(self, life: str, votes: Iterable[ProgramVote], /) -> None:
        """Record a client's votes. ``life`` is the client's registration ID."""


class BackupStreamSource(Protocol):
    """A backup that is being read."""

    def read(self) -> Deferred[bytes]:
        """Read the next chunk of the backup.  An empty chunk marks the end."""

    def close(self) -> None:
        """Stop reading the backup and release its resources."""


class BackupProvider(Protocol):
    """Creates backups of a node.  See :class:`txvbcast.store.backups.Backups`."""

    def begin(self, without_quorum: bool) -> BackupStreamSource:
        """Start a backup of everything that the node has applied.

        :param without_quorum: record in the backup that no quorum confirmed this node to be up to date.
        """


@attrs.frozen
class HttpLimits:
    """The limits of the HTTP API.

    :ivar payload_bytes_max: the maximum size of a transaction (``limits.payload``).
    :ivar requests_max: the maximum number of outstanding client requests.  Operators' requests are accepted beyond it.
    :ivar event_streams_max: the maximum number of open event streams.
    :ivar watches_max: the maximum number of open key watches.
    :ivar viewers_max: the maximum number of open dashboards.
    :ivar event_backlog_bytes_max: a client that leaves more bytes of events unread is disconnected.
    :ivar keep_alive_s: the interval between keep-alive messages on a stream.
    :ivar backups_max: the maximum number of concurrent backups.
    :ivar backup_stall_s: a client that stops reading a backup for this long is disconnected, because an open backup
        takes disk space.
    :ivar backup_quorum_s: how long a backup waits for a quorum to confirm that the node is up to date.
    """

    payload_bytes_max: int = LimitsConfig().payload
    requests_max: int = 1024
    event_streams_max: int = 64
    watches_max: int = 256
    viewers_max: int = 64
    event_backlog_bytes_max: int = 1 << 18
    keep_alive_s: float = 15.0
    backups_max: int = 4
    backup_stall_s: float = 60.0
    backup_quorum_s: float = 3.0

    @property
    def body_bytes_max(self) -> int:
        """The maximum size of a request body: a full payload in base64, plus the surrounding JSON."""
        return 2 * self.payload_bytes_max + 65536

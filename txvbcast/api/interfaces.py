"""What the HTTP interface needs of a node, as structural types: the driver and the key-value store have it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol

import attrs
from twisted.internet.defer import Deferred

from txvbcast.errors import Committed
from txvbcast.node.deferrable_changes import Notice
from txvbcast.node.metrics import NodeMetrics
from txvbcast.wire.client_messages import AskWork, ProgramVote, Work
from txvbcast.wire.messages import ChangeMember, LeaseTime, Mode

#: An event as observers see it: ``id``, ``kind``, ``node_id``, ``reason``, ``time_s`` and facts.
Event = dict[str, Any]


class EventSource(Protocol):
    """The node's last events, and those to come."""

    @property
    def oldest_id(self) -> int:
        """The first event that is still kept."""

    @property
    def newest_id(self) -> int:
        """The last event, 0 before the first."""

    def since(self, event_id: int, /) -> list[Event]:
        """The kept events with an id above ``event_id``."""

    def subscribe(self, callback: Callable[[Event], None], /) -> Callable[[], None]:
        """Call back with each event from now on, until the returned function is called."""


class ChangeHandle(Protocol):
    """An absence that waits for its turn, or is announced; see :class:`txvbcast.node.absences.DeferrableChange`."""

    @property
    def change_id(self) -> int | None:
        """Names the change on this node, once it is announced."""

    @property
    def member(self) -> int:
        """Whose absence it is."""

    @property
    def announced_s(self) -> float:
        """How long it is expected to take."""

    @property
    def go(self) -> Deferred[Any]:
        """Fires with a :class:`txvbcast.interfaces.Clearance`."""


class AbsenceControl(Protocol):
    """The absences announced on this node; see :class:`txvbcast.node.absences.Absences`."""

    def hold(self, notice: Notice, /) -> ChangeHandle:
        """Announce an absence in its turn."""

    def update(self, change_id: int, expected_s: float | None, /) -> None:
        """Estimate anew."""

    def end(self, change_id: int, outcome: str = "done", /) -> None:
        """The absence is over."""

    def refusal(self, member: int | None = None, expected_s: float | None = None, /) -> str:
        """Whether a member may be absent: empty for yes, else why not now."""

    def documents(self) -> list[dict[str, Any]]:
        """All of them, the latest last."""

    def in_progress(self) -> list[dict[str, Any]]:
        """Those that are not over."""


class ApiHost(Protocol):
    """The driver, as far as the HTTP interface uses it; see there for duties and errors."""

    @property
    def applied(self) -> int:
        """The last seq that this node has performed."""

    @property
    def events(self) -> EventSource:
        """What happened in the cluster, as this node saw it."""

    @property
    def figures(self) -> NodeMetrics:
        """What it counts of its work."""

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode = Mode.BROADCAST,
        timeout_s: float = 5.0,
        request_id: str | None = None,
    ) -> Deferred[Committed]:
        """Hand in a transaction."""

    def outcome(self, request_id: str) -> Committed | None:
        """What became of a transaction with that ``request_id``, if it is known."""

    @property
    def serves_local_reads(self) -> bool:
        """Whether a read may skip the read barrier."""

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        """Fires when a read here is linearizable."""

    @property
    def absences(self) -> AbsenceControl:
        """The absences announced here."""

    def history(self) -> dict[str, Any]:
        """What ``GET /v1/inactive/history`` shows."""

    def latest_absences(self, count: int, /) -> list[dict[str, Any]]:
        """The last of those that are over, the latest first."""

    def move_master(self, to: int) -> Deferred[None]:
        """Hand mastership over."""

    def check_corruption(self, timeout_s: float, /) -> Deferred[dict[str, Any]]:
        """Compare the data of all members now."""

    def replace_member(self, member: int) -> Deferred[None]:
        """Give the disk of a member up for lost."""

    def change_member(self, change: ChangeMember) -> Deferred[None]:
        """Add a member, remove one, or change one."""

    def status(self) -> dict[str, Any]:
        """What ``GET /v1/status`` shows."""


class ExternalManagerView(Protocol):
    """A resource manager that programs serve; see :class:`txvbcast.managers.external.manager.ExternalManager`."""

    @property
    def name(self) -> str:
        """The name by which transactions address it."""

    def subscribe(self, listener: Callable[[], None], /) -> Callable[[], None]:
        """Have it called when there may be something new for a program, until the answer is called."""

    def engage(self, life: str, holder: object, /) -> Any:
        """A program has come, and ``holder`` can reach it: what the node knows of it."""

    def leave(self, engagement: Any, holder: object, /) -> None:
        """It has gone."""

    def work(self, engagement: Any, query: AskWork, applied: int, /) -> Work | None:
        """What it has to do next."""

    def cast(self, life: str, votes: Iterable[ProgramVote], /) -> None:
        """Count the votes of the program whose engagement has that name."""


class LeaseControl(Protocol):
    """The clock of leases; see :class:`txvbcast.kv.lessor.Lessor`."""

    def keep(self, lease: int, /) -> Deferred[LeaseTime]:
        """Give one its full time anew; a time of 0: there is none of that id."""

    def look_up(self, lease: int, /) -> Deferred[LeaseTime]:
        """How long one has still to run."""


class BackupStreamSource(Protocol):
    """A backup that is being read."""

    def read(self) -> Deferred[bytes]:
        """The next piece, which is empty at the end."""

    def close(self) -> None:
        """Nobody wants more of it."""


class BackupProvider(Protocol):
    """Makes backups of a node; see :class:`txvbcast.store.backups.Backups`."""

    def begin(self, without_quorum: bool) -> BackupStreamSource:
        """Start a backup of everything that the node has applied, marked as ``without_quorum`` or not."""


@attrs.frozen
class HttpLimits:
    """Bounds of one HTTP interface.

    :ivar payload_bytes_max: of one transaction (``limits.payload``).
    :ivar requests_max: that programs may wait for at once; operators find a place beside them.
    :ivar event_streams_max: clients that follow the events at once; watches_max: that watch keys; viewers_max: that
        have the node's page open.
    :ivar event_backlog_bytes_max: a client that leaves more events than this unread is disconnected.
    :ivar keep_alive_s: a silent stream shows a sign of life this often.
    :ivar backups_max: backups that are read at once.
    :ivar backup_still_s: whoever reads nothing of a backup for so long is disconnected: it costs space on the disk.
    :ivar backup_quorum_s: how long a backup waits for a quorum to confirm that the node is up to date.
    """

    payload_bytes_max: int = 1 << 20
    requests_max: int = 1024
    event_streams_max: int = 64
    watches_max: int = 256
    viewers_max: int = 64
    event_backlog_bytes_max: int = 1 << 18
    keep_alive_s: float = 15.0
    backups_max: int = 4
    backup_still_s: float = 60.0
    backup_quorum_s: float = 3.0

    @property
    def body_bytes_max(self) -> int:
        """The largest request body: a full payload in base64, and room for what surrounds it."""
        return 2 * self.payload_bytes_max + 65536

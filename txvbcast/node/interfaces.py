"""The interface through which the ports of a node report on it and administer it."""

from typing import Any, Protocol

from twisted.internet.defer import Deferred

from txvbcast.core.base.absence_policy import Policy
from txvbcast.core.base.notice import Notice
from txvbcast.data_node import DataNode
from txvbcast.events import ChangeOutcome
from txvbcast.node.absence.absence_key import AbsenceKey, KeyState
from txvbcast.node.absence.deferrable_changes import Absence, Reporter
from txvbcast.node.metrics import NodeMetrics
from txvbcast.wire.messages import ChangeMember
from txvbcast.wire.status import CorruptionCheckStatus, NodeStatus


class AbsenceControl(Protocol):
    """The absences announced on this node.  See :class:`txvbcast.node.absence.absences.Absences`."""

    def hold(self, notice: Notice, reporter: Reporter | None = None, /) -> Absence:
        """Queue an absence, and announce it once the limit on concurrent absences allows."""

    def update(self, change_id: int, expected_s: float | None, /) -> None:
        """Set the expected remaining time of an absence."""

    def end(self, change_id: int, outcome: ChangeOutcome = "done", /) -> None:
        """End an absence with the given outcome."""

    def end_from(self, member: int | None, source: str, outcome: ChangeOutcome, owner: str, /) -> bool | None:
        """End a member's absences from ``source``. Return whether there were any, or None if only the member knows."""

    def key_of(self, absence: Absence, /) -> AbsenceKey | None:
        """Return the cluster-wide key of an absence, or None if it was never announced."""

    def renew(self, key: AbsenceKey, source: str, elapsed_s: float, owner: str, /) -> tuple[KeyState, AbsenceKey]:
        """Extend the absence of a job that still runs. Return its state and its current key."""

    def end_by(self, key: AbsenceKey, source: str, outcome: ChangeOutcome, owner: str, /) -> KeyState:
        """End the absence with this key and source, and return its prior state."""

    def find(self, change_id: int, /) -> Absence:
        """Return an absence that is queued or in progress."""

    def refusal(self, member: int | None = None, expected_s: float | None = None, /, *, policy: Policy) -> str:
        """Return the reason why ``member`` cannot safely be absent now, or an empty string if it can."""

    def documents(self) -> list[dict[str, Any]]:
        """Return all absences as JSON objects, newest last."""

    def in_progress(self) -> list[dict[str, Any]]:
        """Return the absences in progress as JSON objects."""

    def queued(self) -> list[dict[str, Any]]:
        """Return the absences that are waiting for a slot, as JSON objects."""


class AdminNode(DataNode, Protocol):
    """The part of :class:`txvbcast.node.driver.Driver` that also serves status reports and operators' requests.

    :class:`txvbcast.node.admin.Admin` has the full contracts and errors.
    """

    @property
    def node_metrics(self) -> NodeMetrics:
        """The node's counters and latency histograms."""

    @property
    def absences(self) -> AbsenceControl:
        """The absences announced on this node."""

    def status(self, with_output: bool = True) -> NodeStatus:
        """Return the node's status, the body of ``GET /v1/status``."""

    def lag_reason(self) -> str:
        """Return how far behind the node is if that makes it unready, and otherwise an empty string."""

    def history(self) -> dict[str, Any]:
        """Return the absence history, the body of ``GET /v1/inactive/history``."""

    def recent_pauses(self) -> dict[str, Any]:
        """Return the field ``pauses`` of :meth:`history`."""

    def latest_absences(self, count: int, /) -> list[dict[str, Any]]:
        """Return the last ``count`` completed absences, newest first."""

    def move_master(self, to: int, lasting: bool = True) -> Deferred[None]:
        """Hand mastership over to node ``to``. If ``lasting``, that node is reinstated after its announced absences."""

    def check_corruption(self, timeout_s: float, /) -> Deferred[CorruptionCheckStatus]:
        """Run a corruption check now, which compares the checksums of all members' data."""

    def rewrite_snapshot(self) -> Deferred[None]:
        """Replace the snapshot on disk by one that holds only the current data."""

    def replace_member(self, member: int, small_jump: bool | None = None) -> Deferred[None]:
        """Declare a member's disk lost, so that the member can rejoin with a new one."""

    def report_revert(self, member: int, evidence: str) -> None:
        """Distrust a member's disk, because its VM was reverted."""

    def change_member(self, change: ChangeMember) -> Deferred[None]:
        """Add, remove or promote a member, or change its address."""

"""The events that a node reports to observers, hooks, clients and its log.

An event is a dictionary, and each class here declares one with its fields, log summary and log level. A type checker
narrows :data:`Event` by its ``kind``::

    if event["kind"] == "node_inactive":
        print(event["expected_ms"])

Later versions may add kinds and fields.
"""

from collections.abc import Iterator, Mapping
from typing import Annotated, Final, Literal, NamedTuple, NotRequired, TypedDict, Union, cast, final, get_args

#: A member's standing.
StandingName = Literal["normal", "inactive", "catching_up", "failed"]
#: A node's progress through its own absence.
StateName = Literal["normal", "leaving", "inactive", "returning", "catching_up"]
#: A node's role in elections.
RoleName = Literal["follower", "probing", "claiming", "starting", "master", "handing_over"]


class LogLine(NamedTuple):
    """The usual wording and level of an event in the log. ``{node}`` in the summary stands for its ``node_id``."""

    summary: str
    level: Literal["info", "warn"] = "info"


class BaseEvent(TypedDict):
    """The fields that every published event has. The node fills in those that the emitter may omit.

    :ivar id: the event's number, which starts at 1 in each process.
    :ivar node_id: the member that the event is about, or 0 for the whole cluster. The default is this node.
    :ivar reason: an explanation for people.
    :ivar time_s: the Unix time on this node's clock.
    """

    id: NotRequired[int]
    node_id: NotRequired[int]
    reason: str
    time_s: NotRequired[float]


# --- members -----------------------------------------------------------------------------------


class StandingChange(BaseEvent):
    """The fields of a change of a member's standing.

    :ivar seq: the log entry that records the change. It is missing if the change was only announced.
    """

    standing: StandingName
    seq: NotRequired[int]


class NodeInactive(StandingChange):
    """A member announced an absence, or the log recorded one."""

    kind: Annotated[Literal["node_inactive"], LogLine("node {node} is inactive")]
    change_kind: str
    expected_ms: int
    source: str


@final
class NodeCatchingUp(StandingChange):
    """A member began to catch up."""

    kind: Annotated[Literal["node_catching_up"], LogLine("node {node} is catching up")]


@final
class SnapshotProgress(BaseEvent):
    """This node received another part of a snapshot. The kind and log line are those of :class:`NodeCatchingUp`."""

    kind: Literal["node_catching_up"]
    received_bytes: int
    receiving_bytes: int


class NodeNormal(StandingChange):
    """A member became normal."""

    kind: Annotated[Literal["node_normal"], LogLine("node {node} is normal")]


class NodeFailed(StandingChange):
    """A member was marked as failed."""

    kind: Annotated[Literal["node_failed"], LogLine("node {node} has failed", "warn")]


class MemberAdded(StandingChange):
    """This node applied the addition of a member."""

    kind: Annotated[Literal["member_added"], LogLine("node {node} was added to the cluster")]


class MemberRemoved(BaseEvent):
    """This node applied the removal of a member."""

    kind: Annotated[Literal["member_removed"], LogLine("node {node} was removed from the cluster")]
    seq: int


class NodeDisk(BaseEvent):
    """This node's disk ID changed from ``was`` to ``disk_id``, or an operator gave up a member's disk."""

    kind: Annotated[Literal["node_disk"], LogLine("the disk of node {node} is no longer trusted")]
    disk_id: NotRequired[str]
    was: NotRequired[str]


class OwnStanding(BaseEvent):
    """This node's state changed. Without ``state`` and ``before``, the node noticed that it was paused."""

    kind: Annotated[Literal["own_standing"], LogLine("detected an unannounced pause", "warn")]
    state: NotRequired[StateName]
    before: NotRequired[StateName]


# --- the master and the quorum -----------------------------------------------------------------


class MasterChanged(BaseEvent):
    """This node adopted a new master's log. ``before`` is None for the first master that the process knows."""

    kind: Annotated[Literal["master_changed"], LogLine("node {node} became master")]
    master: int
    before: int | None
    epoch: int


class Mastership(BaseEvent):
    """This node's ``role`` changed, the member ``suspect`` did not vote in time, or a handover was cancelled."""

    kind: Annotated[Literal["mastership"], LogLine("staying master")]
    role: NotRequired[RoleName]
    before: NotRequired[RoleName]
    epoch: NotRequired[int]
    suspect: NotRequired[int]


class QuorumLost(BaseEvent):
    """This node has had no master for so long that it rejects transactions."""

    kind: Annotated[Literal["quorum_lost"], LogLine("lost the quorum", "warn")]


class QuorumRegained(BaseEvent):
    """This node has a master again."""

    kind: Annotated[Literal["quorum_regained"], LogLine("regained the quorum")]


# --- data --------------------------------------------------------------------------------------


class StateDiffers(BaseEvent):
    """Nodes have different data at ``seq``. After a corruption check, ``members`` lists those that differ."""

    kind: Annotated[Literal["state_differs"], LogLine("detected diverged replicas", "warn")]
    seq: int
    members: NotRequired[tuple[int, ...]]


class LogDiverged(BaseEvent):
    """A peer's link was rejected because the logs have diverged."""

    kind: Annotated[Literal["log_diverged"], LogLine("the log of node {node} has diverged from this node's", "warn")]


class DiskCorrupt(BaseEvent):
    """This node found corruption in its snapshot or log entries, and keeps running."""

    kind: Annotated[Literal["disk_corrupt"], LogLine("detected corruption on disk")]


class NodeRepaired(BaseEvent):
    """This node moved its corrupt files to ``path``, and is rejoining with a new disk ID."""

    kind: Annotated[Literal["node_repaired"], LogLine("repaired the data directory")]
    path: str
    corruption: str


# --- adapters ----------------------------------------------------------------------------------


class AdapterConnected(BaseEvent):
    """An adapter connected to its platform."""

    kind: Annotated[Literal["adapter_connected"], LogLine("an adapter connected")]
    adapter: str


class AdapterLost(BaseEvent):
    """An adapter lost the connection to its platform."""

    kind: Annotated[Literal["adapter_lost"], LogLine("an adapter lost its connection")]
    adapter: str


class AdapterRefused(BaseEvent):
    """The node rejected a VM change that an adapter reported."""

    kind: Annotated[Literal["adapter_refused"], LogLine("rejected an adapter's report")]
    adapter: str


class AdapterFull(BaseEvent):
    """An adapter has too many VM changes in progress."""

    kind: Annotated[Literal["adapter_full"], LogLine("an adapter reached its limit")]
    adapter: str


class AdapterContradiction(BaseEvent):
    """An adapter's reports about the VM change ``source_id`` contradict each other."""

    kind: Annotated[Literal["adapter_contradiction"], LogLine("an adapter sent contradictory reports")]
    adapter: str
    source_id: str


# --- clients and actions -----------------------------------------------------------------------


class LeaseHeld(BaseEvent):
    """The master suspended a number of ``leases``, because their holders may be on an absent ``member``."""

    kind: Annotated[Literal["lease_held"], LogLine("postponed lease expiry")]
    member: int
    leases: int


class ProgramRefused(BaseEvent):
    """A TLS-only node rejected a plaintext client."""

    kind: Annotated[Literal["program_refused"], LogLine("rejected a client")]
    address: str
    port: str


class ActionFailed(BaseEvent):
    """A host failed to apply a run of an action."""

    kind: Annotated[Literal["action_failed"], LogLine("node {node} failed to apply an action", "warn")]
    action: str
    run: str


class ActionDropped(BaseEvent):
    """A run was dropped before an absent host could apply it. ``dropped`` counts such runs."""

    kind: Annotated[Literal["action_dropped"], LogLine("dropped a run of an action for node {node}", "warn")]
    action: str
    dropped: int


#: Any event.
Event = Union[
    NodeInactive, NodeCatchingUp, SnapshotProgress, NodeNormal, NodeFailed, MemberAdded, MemberRemoved, NodeDisk,
    MasterChanged, QuorumLost, QuorumRegained, StateDiffers, OwnStanding, Mastership, LeaseHeld,
    AdapterConnected, AdapterLost, AdapterRefused, AdapterFull, AdapterContradiction, ProgramRefused,
    DiskCorrupt, NodeRepaired, LogDiverged, ActionFailed, ActionDropped,
]  # fmt: skip


def as_event(document: Mapping[str, object]) -> Event:
    """Give the declared type to an event that an observer or a client has received. Nothing is checked or copied."""
    return cast(Event, document)


def _log_lines() -> Iterator[tuple[str, LogLine]]:
    for declaration in get_args(Event):
        kind, *lines = get_args(declaration.__annotations__["kind"])
        yield from ((get_args(kind)[0], line) for line in lines)


#: The declared log line of each kind of event.
LOG_LINES: Final[Mapping[str, LogLine]] = dict(_log_lines())

#: The kinds of event that report a member's standing.
STANDING_KINDS: Final = ("node_inactive", "node_catching_up", "node_normal", "node_failed", "member_added")


def details_of(event: Event) -> dict[str, object]:
    """Return the fields that are specific to an event's kind."""
    return {key: value for key, value in event.items() if key != "kind" and key not in BaseEvent.__annotations__}

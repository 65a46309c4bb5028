"""The configuration of a node: one frozen tree and the presets of its timing."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs

CHANGE_KINDS = (
    "migrate_out", "migrate_in", "vcpu", "memory", "device", "network", "storage", "vswitch",
    "freeze", "snapshot", "suspend", "reboot", "redeploy", "custom",
)  # fmt: skip

#: How a change can end.
CHANGE_OUTCOMES = ("done", "cancelled", "failed")

#: What can happen in a cluster, as ``docs/reference/http-api.md`` tells of it.
EVENT_KINDS = (
    "node_inactive", "node_catching_up", "node_normal", "node_failed", "member_added", "member_removed", "node_disk",
    "master_changed", "quorum_lost", "quorum_regained", "state_differs", "own_standing", "mastership", "lease_held",
    "adapter_connected", "adapter_lost", "adapter_refused", "adapter_full", "adapter_contradiction", "program_refused",
    "disk_corrupt", "node_repaired", "log_diverged",
)  # fmt: skip

#: What a hook may name for all of them.
ANY_EVENT: Final = "*"

#: The most flights that one coordinator may have under way, on any node: others keep as many of its payloads.
FLIGHTS_MAX = 256


@attrs.frozen
class Address:
    """A host (name, IPv4 or IPv6, without brackets) and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


@attrs.frozen
class MemberConfig:
    """A line of ``members``: a node of the cluster and where its peers reach it."""

    id: int
    name: str
    peer: Address


@attrs.frozen
class HeartbeatConfig:
    """:ivar interval_s: between two heartbeats of the master; :ivar timeout_s: silence that makes a member failed."""

    interval_s: float = 0.05
    timeout_s: float = 0.4


#: What ``heartbeat.preset`` may name: for one LAN, for sites apart, for tests.
HEARTBEAT_PRESETS: Final[Mapping[str, HeartbeatConfig]] = {
    "lan": HeartbeatConfig(interval_s=0.05, timeout_s=0.4),
    "wan": HeartbeatConfig(interval_s=0.5, timeout_s=5.0),
    "test": HeartbeatConfig(interval_s=0.05, timeout_s=0.4),
}

#: A timeout that no configuration gives has at least so many intervals.
TIMEOUT_INTERVALS: Final = 4


@attrs.frozen
class ResponseTimeoutConfig:
    """How long a coordinator waits for a vote before it reports (normal) or goes on (inactive)."""

    normal_s: float = 1.0
    inactive_s: float = 0.0


@attrs.frozen
class InactivityConfig:
    """:ivar margin: an announced time is believed up to this factor (plus the heartbeat timeout);
    :ivar max_s: no absence is announced or believed for longer; :ivar at_once: a change that can be held back
    waits while so many other members are away."""

    margin: float = 1.5
    max_s: float = 3600.0
    at_once: int = 1


@attrs.frozen
class QuorumConfig:
    """:ivar planned_floor: voters never fall below this by announced absences."""

    planned_floor: int = 1
    last_man_standing: bool = False


@attrs.frozen
class MasterConfig:
    """:ivar handback: give mastership back to the lowest id when everyone is back; :ivar handback_delay_s: so long
    after that."""

    handback: bool = True
    handback_delay_s: float = 1.0


@attrs.frozen
class QueueConfig:
    """Bounds of what is kept for absent members."""

    max_bytes: int = 1 << 30
    max_age_s: float = 86400.0


@attrs.frozen
class LeasesConfig:
    """:ivar hold_max_s: so long a lease stands still, at most, because a member is away by announcement."""

    hold_max_s: float = 60.0


@attrs.frozen
class LimitsConfig:
    """:ivar pending: transactions of clients that wait on this node; :ivar pending_bytes: of those in no flight yet;
    :ivar wait_s: so long they may wait while others are answered, before more are refused;
    :ivar payload: bytes of one; :ivar flight_bytes: of one flight; :ivar flights: under way of one coordinator;
    :ivar clients: that are connected to the client port."""

    pending: int = 10_000
    pending_bytes: int = 64 << 20
    wait_s: float = 0.012
    payload: int = 2 << 20
    flight_bytes: int = 2 << 20
    flights: int = 8
    clients: int = 512


@attrs.frozen
class ListenConfig:
    """Where this node listens; peer also names the UDP port.

    :ivar etcd: for programs that speak etcd's protocol; None: nowhere.
    """

    peer: Address
    client: Address
    http: Address
    etcd: Address | None = None


@attrs.frozen
class PluginConfig:
    """A resource manager or adapter: its plugin's name and options."""

    name: str
    plugin: str
    options: Mapping[str, object] = attrs.field(factory=dict)
    kinds: tuple[str, ...] = ()


@attrs.frozen
class HookConfig:
    """A command that is run when something happens.

    :ivar events: some of :data:`EVENT_KINDS`, or :data:`ANY_EVENT`; member: only those about this node id, None: all;
    :ivar command: a program and its arguments; timeout_s: how long it may run;
    :ivar folder: where it is run, and what a relative path to the program is relative to."""

    events: tuple[str, ...]
    command: tuple[str, ...]
    timeout_s: float = 30.0
    member: int | None = None
    folder: Path = Path("/")


@attrs.frozen
class SecurityConfig:
    """What this node shows of itself, and whom it believes; each is a file of PEM.

    :ivar ca: the authorities that are believed; cert: its own certificate; key: belongs to that."""

    ca: Path
    cert: Path
    key: Path


#: What ``log.level`` may name, the least grave first.
LOG_LEVELS: Final = ("debug", "info", "warn", "error")
#: The keys of ``log.levels``, each with the logger namespaces below ``txvbcast`` that it controls.
LOG_PARTS: Final[Mapping[str, tuple[str, ...]]] = {
    "client": ("client",),
    "control": ("api.http", "api.native", "api.dashboard", "api.fd_limits"),
    "core": ("core",),
    "daemon": ("daemon",),
    "etcd": ("api.etcd", "api.grpc", "api.http2"),
    "net": ("net",),
    "node": ("node", "kv"),
    "ports": ("api.listeners",),
    "security": ("security",),
    "service": ("service",),
    "store": ("store",),
    "virt": ("adapters",),
}
LOG_FORMATS: Final = ("text", "json")
LOG_STREAMS: Final = ("stdout", "stderr")


@attrs.frozen
class LogConfig:
    """The log of ``twistd``; a program that embeds a node logs as it does itself.

    :ivar level: lines that are less grave are left out; :ivar file: where it goes, None: beside the configuration, or
    to the terminal in the foreground.
    :ivar levels: the level of some of :data:`LOG_PARTS`; :ivar format: one of :data:`LOG_FORMATS`;
    :ivar to: one of :data:`LOG_STREAMS`, for a node in the foreground whose log goes to no file."""

    level: str = "info"
    file: Path | None = None
    levels: Mapping[str, str] = attrs.field(factory=dict)
    format: str = "text"
    to: str | None = None

    @property
    def has_flights(self) -> bool:
        """Whether there is a line for each step of a flight: many, so that only ``levels`` can ask for them."""
        return self.levels.get("core") == "debug"


#: Default for ``snapshot_every``: the number of log bytes between two snapshots.
STATE_BYTES: Final = 64 << 20

#: Time between two corruption checks, unless ``corruption_check_interval`` says otherwise.
CHECK_INTERVAL_S: Final = 3600.0

#: What a node has when ``resource_managers`` is not given.
DEFAULT_RESOURCE_MANAGERS: Final = (PluginConfig(name="kv", plugin="kv"),)


@attrs.frozen
class ProtocolConfig:
    """What the core needs to know: everything but addresses, files and plugins.

    :ivar state_bytes: after about so much in the log its state is put on disk; the same on every node.
    :ivar witness: this node keeps the log and has a vote; it performs nothing, and is never master.
    :ivar check_interval_s: time between two corruption checks; 0 disables periodic checks.
    """

    node_id: int
    members: tuple[MemberConfig, ...]
    heartbeat: HeartbeatConfig = HeartbeatConfig()
    response_timeout: ResponseTimeoutConfig = ResponseTimeoutConfig()
    inactivity: InactivityConfig = InactivityConfig()
    quorum: QuorumConfig = QuorumConfig()
    master: MasterConfig = MasterConfig()
    limits: LimitsConfig = LimitsConfig()
    estimates_s: Mapping[str, float] = attrs.field(factory=dict)
    queue: QueueConfig = QueueConfig()
    state_bytes: int = STATE_BYTES
    witness: bool = False
    check_interval_s: float = CHECK_INTERVAL_S


@attrs.frozen
class Config:
    """A node's whole configuration; :func:`txvbcast.config.file.load` makes it from YAML.

    One made in Python is checked by :func:`txvbcast.config.validation.validate`.

    :ivar insecure: whoever comes without TLS is let in, and may do everything; security: of TLS, None: there is none.
    :ivar file: from which it was read; None: it was made in Python.
    :ivar bootstrap_permit: a file without which this node never starts a new cluster; None: it needs no permit.
    """

    cluster_id: str
    cluster_name: str
    node_name: str
    vms: tuple[str, ...]
    listen: ListenConfig
    data_dir: Path
    protocol: ProtocolConfig
    insecure: bool = True
    security: SecurityConfig | None = None
    queue: QueueConfig = QueueConfig()
    leases: LeasesConfig = LeasesConfig()
    resource_managers: tuple[PluginConfig, ...] = DEFAULT_RESOURCE_MANAGERS
    adapters: tuple[PluginConfig, ...] = ()
    hooks: tuple[HookConfig, ...] = ()
    log: LogConfig = LogConfig()
    file: Path | None = attrs.field(default=None, eq=False)
    bootstrap_permit: Path | None = None

    @property
    def node_id(self) -> int:
        """This node's id."""
        return self.protocol.node_id

    @property
    def members(self) -> tuple[MemberConfig, ...]:
        """All nodes of the cluster, this one too."""
        return self.protocol.members

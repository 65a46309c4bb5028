"""The immutable settings classes that make up a node's configuration, with their defaults and presets."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs

from txvbcast.config.actions import ActionConfig

CHANGE_KINDS = (
    "migrate_out", "migrate_in", "vcpu", "memory", "device", "network", "storage", "vswitch",
    "freeze", "snapshot", "suspend", "reboot", "redeploy", "custom",
)  # fmt: skip

#: The possible outcomes of a VM change.
CHANGE_OUTCOMES = ("done", "cancelled", "failed")

#: The kinds of cluster event, which are described in ``docs/reference/http-api.md``.
EVENT_KINDS = (
    "node_inactive", "node_catching_up", "node_normal", "node_failed", "member_added", "member_removed", "node_disk",
    "master_changed", "quorum_lost", "quorum_regained", "state_differs", "own_standing", "mastership", "lease_held",
    "adapter_connected", "adapter_lost", "adapter_refused", "adapter_full", "adapter_contradiction", "program_refused",
    "disk_corrupt", "node_repaired", "log_diverged", "action_failed", "action_dropped",
)  # fmt: skip

#: The wildcard with which a hook matches all event kinds.
ANY_EVENT: Final = "*"

#: The upper limit for ``limits.flights`` on any node. Every node retains the payloads of up to this many outstanding
#: flights (transaction batches) from each other node.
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
    """An item of ``members``: a node's ID and name, and the address at which its peers reach it."""

    id: int
    name: str
    peer: Address


@attrs.frozen
class HeartbeatConfig:
    """Failure detection timing.

    :ivar interval_s: the time between two heartbeats from the master.
    :ivar timeout_s: the period of silence after which a member is considered failed.
    """

    interval_s: float = 0.05
    timeout_s: float = 0.4


#: The values of ``heartbeat.preset``: for a single LAN, for distant sites, and for tests.
HEARTBEAT_PRESETS: Final[Mapping[str, HeartbeatConfig]] = {
    "lan": HeartbeatConfig(interval_s=0.05, timeout_s=0.4),
    "wan": HeartbeatConfig(interval_s=0.5, timeout_s=5.0),
    "test": HeartbeatConfig(interval_s=0.05, timeout_s=0.4),
}

#: The minimum default heartbeat timeout, in heartbeat intervals.
TIMEOUT_INTERVALS: Final = 4


@attrs.frozen
class ResponseTimeoutConfig:
    """Time limits for a member's vote on a 2PC or 3PC transaction.

    :ivar normal_s: the time after which the coordinating node reports that a normal member has not voted.
    :ivar inactive_s: the time after which the coordinating node proceeds without the vote of a member that has
        announced an absence.
    """

    normal_s: float = 1.0
    inactive_s: float = 0.0


@attrs.frozen
class InactivityConfig:
    """Limits on announced absences.

    :ivar margin: the factor by which an absence may exceed its announced duration. The member is marked as failed after
        that time plus one heartbeat timeout.
    :ivar max_s: the longest absence that this node can announce.
    :ivar at_once: the number of members that may be absent at the same time. A VM change that can be deferred waits
        while this many other members are absent.
    """

    margin: float = 1.5
    max_s: float = 3600.0
    at_once: int = 1


@attrs.frozen
class QuorumConfig:
    """Rules for shrinking the set of voters while members are absent.

    :ivar planned_floor: the minimum number of voters that must remain when absent members give up their votes.
    :ivar last_man_standing: whether members that fail unannounced also lose their votes.
    """

    planned_floor: int = 1
    last_man_standing: bool = False


@attrs.frozen
class MasterConfig:
    """Settings for transferring the master role back to the preferred node, the voter with the lowest ID.

    :ivar handback: whether to transfer mastership to that node once all absent members have returned.
    :ivar handback_delay_s: the delay before that transfer.
    """

    handback: bool = True
    handback_delay_s: float = 1.0


@attrs.frozen
class QueueConfig:
    """Size and age limits for the log entries that are retained for absent members."""

    max_bytes: int = 1 << 30
    max_age_s: float = 86400.0


@attrs.frozen
class LeasesConfig:
    """Settings for key-value leases.

    :ivar hold_max_s: the longest time for which lease expiry is suspended during a member's announced absence.
    """

    hold_max_s: float = 60.0


#: The values of ``etcd.drain``.
DRAIN_MODES: Final = ("auto", "always", "never")


@attrs.frozen
class EtcdConfig:
    """Settings of the etcd API.

    :ivar drain: which clients are moved to other nodes before an absence, one of :data:`DRAIN_MODES`. With ``auto``,
        those that are also connected to another member.
    :ivar drain_timeout_s: the longest time for which that delays an absence or a shutdown.
    :ivar progress_interval_s: the time between progress notifications for an idle watch that asks for them.
    :ivar strict_health: whether ``/health`` also fails during an absence or an alarm, and not only without a master.
    """

    drain: str = "auto"
    drain_timeout_s: float = 2.0
    progress_interval_s: float = 600.0
    strict_health: bool = True


@attrs.frozen
class KvConfig:
    """Size limits of each key-value store. The master writes its own to the log, and all nodes use those.

    :ivar quota_bytes: the total size of keys and values above which the store may not grow, or 0 for no quota.
    :ivar history_changes: the number of key changes that the key history keeps.
    :ivar history_bytes: the size of the key history above which it keeps fewer changes.
    """

    quota_bytes: int = 0
    history_changes: int = 100_000
    history_bytes: int = 256 << 20


@attrs.frozen
class LimitsConfig:
    """Admission and size limits. A flight is a batch of transactions that becomes one log entry.

    :ivar pending: the maximum number of client transactions waiting on this node.
    :ivar pending_bytes: the maximum total size of the transactions that are not yet in a flight.
    :ivar wait_s: the maximum queueing delay. Above it, the node rejects new transactions as overloaded, unless commits
        have stalled.
    :ivar payload: the maximum size of one transaction's payload, in bytes.
    :ivar flight_bytes: the maximum size of one flight, in bytes.
    :ivar flights: the maximum number of flights that this node may have outstanding.
    :ivar clients: the maximum number of connections to the native client port.
    """

    pending: int = 10_000
    pending_bytes: int = 64 << 20
    wait_s: float = 0.012
    payload: int = 2 << 20
    flight_bytes: int = 2 << 20
    flights: int = 8
    clients: int = 512


@attrs.frozen
class ListenConfig:
    """The addresses on which this node listens.

    :ivar peer: the TCP and UDP address for other nodes.
    :ivar client: the address for the native client protocol.
    :ivar http: the address for the HTTP API and the dashboard.
    :ivar etcd: the address for the etcd API, or None to disable it.
    """

    peer: Address
    client: Address
    http: Address
    etcd: Address | None = None


@attrs.frozen
class AdvertiseConfig:
    """The addresses that member lists give for this node's client-facing ports. None means no address.

    :ivar client: the address of the native client port.
    :ivar http: the address of the HTTP API and the dashboard.
    :ivar etcd: the address of the etcd API.
    """

    client: Address | None = None
    http: Address | None = None
    etcd: Address | None = None


@attrs.frozen
class PluginConfig:
    """The name, plugin and options of one resource manager or adapter.

    :ivar kinds: the kinds of VM change that an adapter reports.
    :ivar required_mode: the weakest mode in which a resource manager's transactions commit.
    """

    name: str
    plugin: str
    options: Mapping[str, object] = attrs.field(factory=dict)
    kinds: tuple[str, ...] = ()
    required_mode: str = "broadcast"


@attrs.frozen
class HookConfig:
    """A command that runs when a cluster event occurs.

    :ivar events: kinds from :data:`EVENT_KINDS`, or :data:`ANY_EVENT`.
    :ivar command: the program and its arguments.
    :ivar timeout_s: how long the command may run.
    :ivar member: run only for events about this node ID, or for all if None.
    :ivar folder: the working directory, against which a relative program path is also resolved.
    """

    events: tuple[str, ...]
    command: tuple[str, ...]
    timeout_s: float = 30.0
    member: int | None = None
    folder: Path = Path("/")


@attrs.frozen
class SecurityConfig:
    """The PEM files that hold this node's TLS credentials.

    :ivar ca: the trusted CA certificates.
    :ivar cert: the node's certificate.
    :ivar key: the private key of that certificate.
    :ivar ca_key: the CA's private key, which makes this node a signer, or None.
    """

    ca: Path
    cert: Path
    key: Path
    ca_key: Path | None = None


#: The values of ``log.level``, from least to most severe.
LOG_LEVELS: Final = ("debug", "info", "warn", "error")
#: The keys of ``log.levels``, each with the logger namespaces below ``txvbcast`` that it controls.
LOG_PARTS: Final[Mapping[str, tuple[str, ...]]] = {
    "client": ("client",),
    "control": ("api.http", "api.native", "api.dashboard", "api.fd_limits"),
    "core": ("core",),
    "daemon": ("daemon",),
    "etcd": ("api.etcd", "api.grpc", "api.http2"),
    "net": ("net",),
    "node": ("node", "kv", "actions", "runtime"),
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
    """Logging settings for ``twistd``. An application that embeds a node configures logging itself.

    :ivar level: the minimum level to log.
    :ivar file: the log file. If None, a daemon logs to a file next to its configuration file, and a foreground process
        logs to the terminal.
    :ivar levels: the levels of individual components, by key of :data:`LOG_PARTS`.
    :ivar format: the line format, one of :data:`LOG_FORMATS`.
    :ivar to: the output stream of a foreground process without a log file, one of :data:`LOG_STREAMS`.
    :ivar former_names: whether loggers have the names that they had in version 0.1.0.
    """

    level: str = "info"
    file: Path | None = None
    levels: Mapping[str, str] = attrs.field(factory=dict)
    format: str = "text"
    to: str | None = None
    former_names: bool = False

    @property
    def has_flights(self) -> bool:
        """Whether to log each replication step of every transaction batch.

        This output is very verbose, so it requires ``levels: {core: debug}``. ``level: debug`` alone does not enable
        it.
        """
        return self.levels.get("core") == "debug"


#: Default for ``snapshot_every``: the number of log bytes between two snapshots.
STATE_BYTES: Final = 64 << 20

#: Default for ``corruption_check_interval``.
CHECK_INTERVAL_S: Final = 3600.0

#: Default for ``resource_managers``.
DEFAULT_RESOURCE_MANAGERS: Final = (PluginConfig(name="kv", plugin="kv"),)


@attrs.frozen
class ProtocolConfig:
    """The settings that the protocol core uses, which exclude listen addresses, files and plugins.

    :ivar state_bytes: the approximate number of log bytes between two snapshots (``snapshot_every`` in YAML). It should
        be the same on every node.
    :ivar witness: whether this node only stores the log and votes. A witness applies nothing and never becomes master.
    :ivar check_interval_s: time between two corruption checks; 0 disables periodic checks.
    :ivar advertised: a copy of :attr:`Config.advertised`, which the service fills in.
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
    advertised: AdvertiseConfig = AdvertiseConfig()


@attrs.frozen
class Config:
    """A node's complete configuration.

    :func:`txvbcast.config.file.load` reads one from YAML. :func:`txvbcast.config.validation.validate` checks one that
    was built in Python.

    :ivar insecure: whether plaintext connections are accepted, with all permissions.
    :ivar security: the TLS credentials, or None if TLS is not configured.
    :ivar file: the file that the configuration was read from, or None if it was built in Python.
    :ivar bootstrap_permit: a file that must exist for this node to bootstrap a new cluster, or None if no permit is
        required.
    :ivar advertise: the addresses to advertise in place of those in ``listen``.
    :ivar generation: the number that distinguishes a restored cluster from others with the same ID; 0 for the original.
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
    kv: KvConfig = KvConfig()
    etcd: EtcdConfig = EtcdConfig()
    advertise: AdvertiseConfig = AdvertiseConfig()
    generation: int = 0
    actions: Mapping[str, ActionConfig] = attrs.field(factory=dict)

    @property
    def qualified_cluster_id(self) -> str:
        """The cluster ID with its generation, as ``ID/GENERATION``; only ``ID`` for generation 0.

        Peers, clients and the data directory identify the cluster by this string, whereas certificates name only
        ``cluster_id``. Versions that do not know of generations therefore take another generation for another cluster.
        """
        return f"{self.cluster_id}/{self.generation}" if self.generation else self.cluster_id

    @property
    def advertised(self) -> AdvertiseConfig:
        """The addresses from ``advertise``, or else from ``listen``, where the host may be a wildcard."""
        advertise, listen = self.advertise, self.listen
        etcd = None if self.protocol.witness else advertise.etcd or listen.etcd
        return AdvertiseConfig(advertise.client or listen.client, advertise.http or listen.http, etcd)

    @property
    def node_id(self) -> int:
        """This node's ID."""
        return self.protocol.node_id

    @property
    def members(self) -> tuple[MemberConfig, ...]:
        """All configured members, including this node."""
        return self.protocol.members

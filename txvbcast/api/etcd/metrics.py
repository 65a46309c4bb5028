"""The metrics that etcd's standard alerts and dashboard use, under etcd's names."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import attrs
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.grpc.calls import Code, Method
from txvbcast.node.peer_traffic import PeerCounters
from txvbcast.runtime.histogram import Histogram

_BIDIRECTIONAL: Final = frozenset({rpcs.WATCH.path, rpcs.LEASE_KEEP_ALIVE.path})
#: The duration of these calls depends on clients, so it says nothing about the node.
_UNTIMED: Final = frozenset({rpcs.LOCK.path, rpcs.CAMPAIGN.path, rpcs.RANGE_STREAM.path})

#: The status codes as gRPC's Go library spells them.
_CODES: Final = {code: code.name.title().replace("_", "") for code in Code} | {
    Code.OK: "OK",
    Code.CANCELLED: "Canceled",
}
#: The codes that etcd's alerts treat as failures. They start at zero, or ``rate()`` would miss the first failures.
_NO_FAILURES: Final = dict.fromkeys(
    (Code.UNKNOWN, Code.FAILED_PRECONDITION, Code.RESOURCE_EXHAUSTED, Code.INTERNAL, Code.UNAVAILABLE, Code.DATA_LOSS,
     Code.DEADLINE_EXCEEDED),
    0,
)  # fmt: skip
_OF_METHOD: Final = ("grpc_type", "grpc_service", "grpc_method")

#: The label values, followed by a number or a histogram.
Sample = tuple[Any, ...]


@attrs.frozen
class EtcdMetrics:
    """The source of one node's metrics under etcd's names. They reveal no name that a user has chosen.

    :ivar methods: the methods that the etcd port serves.
    """

    node: Backend
    methods: Sequence[Method]

    def families(self) -> Iterator[Metric]:
        """Yield the metric families with their current samples."""
        return (metric.family(self) for metric in ETCD_METRICS)


@attrs.frozen
class EtcdMetric:
    """The definition of one of etcd's metrics.

    :ivar kind: ``counter``, ``gauge`` or ``histogram``.
    """

    name: str
    kind: str
    help: str
    labels: tuple[str, ...]
    read: Callable[[EtcdMetrics], Iterable[Sample]]

    def family(self, source: EtcdMetrics) -> Metric:
        """Build the metric family with its current samples. A sample whose value is None is omitted."""
        if self.kind == "histogram":
            histograms = HistogramMetricFamily(self.name, self.help, labels=self.labels)
            for *labels, histogram in self.read(source):
                histograms.add_metric(labels, histogram.buckets(), histogram.sum_s)
            return histograms
        make = CounterMetricFamily if self.kind == "counter" else GaugeMetricFamily
        family = make(self.name, self.help, labels=self.labels)
        for *labels, value in self.read(source):
            if value is not None:
                family.add_metric(labels, value)
        return family


def _of_node(name: str, kind: str, help: str, read: Callable[[Backend], int | Histogram | None]) -> EtcdMetric:
    return EtcdMetric(name, kind, help, (), lambda source: [(read(source.node),)])


def _of_peers(
    name: str, kind: str, help: str, label: str, read_peer: Callable[[PeerCounters], int | Histogram]
) -> EtcdMetric:
    """Define a metric for each peer. Its label is the member ID in hexadecimal, as ``etcdctl`` shows it."""

    def read(source: EtcdMetrics) -> Iterator[Sample]:
        peers = source.node.driver.node_metrics.peers
        return ((f"{peer:x}", read_peer(peers[peer])) for peer in sorted(peers))

    return EtcdMetric(name, kind, help, (label,), read)


def _of_clients(name: str, help: str, read: Callable[[Method], int]) -> EtcdMetric:
    return EtcdMetric(name, "counter", help, (), lambda source: [(sum(map(read, source.methods)),)])


def _labels(method: Method) -> tuple[str, str, str]:
    _, service, name = method.path.split("/")
    is_unary = method.call is not None and method.path != rpcs.RANGE_STREAM.path
    kind = "unary" if is_unary else "bidi_stream" if method.path in _BIDIRECTIONAL else "server_stream"
    return kind, service, name


def _started(source: EtcdMetrics) -> Iterator[Sample]:
    return ((*_labels(method), method.stats.started) for method in source.methods)


def _handled(source: EtcdMetrics) -> Iterator[Sample]:
    for method in source.methods:
        labels, stats = _labels(method), method.stats
        handled = (_NO_FAILURES if stats.started else {}) | stats.handled
        yield from ((*labels, _CODES[code], count) for code, count in handled.items())


def _durations(source: EtcdMetrics) -> Iterator[Sample]:
    timed = (method for method in source.methods if method.call and method.path not in _UNTIMED)
    return ((*_labels(method), method.stats.durations) for method in timed if method.stats.durations.count)


def _failed_proposals(node: Backend) -> int:
    return sum(count for kind, count in node.driver.node_metrics.failed.items() if kind != "aborted")


def _size_bytes(node: Backend) -> int:
    return node.kv.size_bytes


ETCD_METRICS: Final = (
    _of_node("etcd_server_has_leader", "gauge", "1 if this node knows of a master, otherwise 0",
             lambda node: int(bool(node.driver.view.master))),
    _of_node("etcd_server_is_leader", "gauge", "1 if this node is the master, otherwise 0",
             lambda node: int(node.driver.view.master == node.node_id)),
    _of_node("etcd_server_leader_changes_seen_total", "counter",
             "Master changes observed by this node, except planned handovers",
             lambda node: node.driver.node_metrics.failovers),
    _of_node("etcd_server_proposals_committed_total", "counter", "Log entries that this node knows to be committed",
             lambda node: node.driver.view.count_entries(node.driver.view.committed)),
    _of_node("etcd_server_proposals_applied_total", "counter", "Log entries applied by this node",
             lambda node: node.driver.view.count_entries(node.driver.applied)),
    _of_node("etcd_server_proposals_failed_total", "counter",
             "Transactions that failed for lack of a quorum, were rejected as overload, or have an unknown outcome",
             _failed_proposals),
    _of_node("etcd_server_proposals_pending", "gauge", "Transactions pending on this node",
             lambda node: node.driver.view.pending),
    _of_node("etcd_server_quota_backend_bytes", "gauge", "Quota of the key-value store; absent if it has none",
             lambda node: node.kv.quota_bytes or None),
    _of_node("etcd_mvcc_db_total_size_in_bytes", "gauge",
             "Size of the current keys and values, to which the quota applies", _size_bytes),
    _of_node("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge",
             "The same size, because the store does not fragment", _size_bytes),
    _of_node("etcd_debugging_mvcc_keys_total", "gauge", "Number of current keys", lambda node: node.kv.key_count),
    _of_node("etcd_debugging_mvcc_watcher_total", "gauge", "Watches on all ports of this node",
             lambda node: len(node.kv.watches)),
    _of_node("etcd_mvcc_put_total", "counter", "Puts through this node's KV service, also in transactions",
             lambda node: node.operations["request_put"]),
    _of_node("etcd_mvcc_delete_total", "counter", "Deletes through this node's KV service, also in transactions",
             lambda node: node.operations["request_delete_range"]),
    _of_node("etcd_mvcc_range_total", "counter", "Ranges through this node's KV service, also in transactions",
             lambda node: node.operations["request_range"]),
    _of_node("etcd_disk_wal_fsync_duration_seconds", "histogram", "Duration of a durable write to the log",
             lambda node: node.driver.node_metrics.disk_writes),
    _of_peers("etcd_network_peer_sent_bytes_total", "counter", "Bytes sent to the peer", "To",
              lambda peer: peer.sent_bytes),
    _of_peers("etcd_network_peer_received_bytes_total", "counter", "Bytes received from the peer", "From",
              lambda peer: peer.received_bytes),
    _of_peers("etcd_network_peer_sent_failures_total", "counter",
              "Heartbeats that were due while the master had no link to the peer", "To",
              lambda peer: peer.unlinked_heartbeats),
    _of_peers("etcd_network_peer_round_trip_time_seconds", "histogram",
              "Round-trip time of the master's heartbeats", "To", lambda peer: peer.round_trips),
    _of_clients("etcd_network_client_grpc_received_bytes_total", "Size of the gRPC messages received from clients",
                lambda method: method.stats.received_bytes),
    _of_clients("etcd_network_client_grpc_sent_bytes_total", "Size of the gRPC messages sent to clients",
                lambda method: method.stats.sent_bytes),
    EtcdMetric("grpc_server_started_total", "counter", "Calls started, over gRPC or the JSON gateway", _OF_METHOD,
               _started),
    EtcdMetric("grpc_server_handled_total", "counter", "Calls finished, by status", (*_OF_METHOD, "grpc_code"),
               _handled),
    EtcdMetric("grpc_server_handling_seconds", "histogram", "Duration of unary calls, except Lock and Campaign",
               _OF_METHOD, _durations),
)  # fmt: skip

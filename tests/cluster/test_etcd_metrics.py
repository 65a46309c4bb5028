"""Tests of the metrics that real nodes serve under etcd's names, on the etcd port and on ``listen.etcd_metrics``."""

import json
import re
import socket
import ssl
import urllib.error
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from tests.cluster.running import WAIT_S, ClusterCase, common_master
from tests.net.samples import free_port
from tests.tiers import extended
from txvbcast.api.etcd.metrics import ETCD_METRICS
from txvbcast.api.etcd.metrics_port import CONNECTIONS_MAX
from txvbcast.api.listeners.http_channel import REQUEST_S
from txvbcast.config.file import load as load_config

FAILOVERS = "etcd_server_leader_changes_seen_total"
FAILURES = "etcd_network_peer_sent_failures_total"


def fetch(url: str, body: bytes | None = None, context: ssl.SSLContext | None = None) -> tuple[int, str]:
    """Return the status and the body of a response."""
    try:
        with urllib.request.urlopen(url, body, WAIT_S, context=context) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def names(text: str) -> set[str]:
    """Return the names of the metrics that have samples, without the suffixes of histograms."""
    samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
    return {re.sub("_(bucket|count|sum)$", "", sample.name) for sample in samples}


class EtcdMetricsCase(ClusterCase):
    """Base class with a TLS-only cluster whose nodes have a metrics address."""

    has_other_clients = True

    def start_with_metrics(self, nodes: int) -> None:
        self.urls = {}
        for node in self.make(nodes).nodes.values():
            address = f"127.0.0.1:{free_port()}"
            self.urls[node.node_id] = f"http://{address}"
            text, count = re.subn(r"(?m)^listen:.*\n", rf"\g<0>  etcd_metrics: {address}\n", node.config.read_text())
            self.assertEqual(count, 1)
            node.config.write_text(text)
        self.run_cluster()

    def from_etcd_port(self, node_id: int, path: str, body: bytes | None = None) -> tuple[int, str]:
        """Send a request to a node's etcd port, with the administrator's certificate."""
        assert self.cluster.credentials is not None
        address = load_config(self.cluster[node_id].config).listen.etcd
        return fetch(f"https://{address}{path}", body, self.cluster.credentials.context)

    def value(self, node_id: int, name: str, **labels: str) -> float:
        """Return the sum of a metric's samples that have these labels."""
        families = text_string_to_metric_families(fetch(f"{self.urls[node_id]}/metrics")[1])
        samples = [each for family in families for each in family.samples if each.name == name]
        self.assertTrue(samples, name)
        return sum(each.value for each in samples if labels.items() <= each.labels.items())


@extended
class EndpointTests(EtcdMetricsCase):
    def test_metrics_address_serves_only_etcds_metrics_and_health_without_credentials(self) -> None:
        self.start_with_metrics(1)
        url, put = self.urls[1], b'{"key": "YQ==", "value": "YmNk"}'
        self.assertEqual(self.from_etcd_port(1, "/v3/kv/put", put)[0], 200)
        public, private = names(fetch(f"{url}/metrics")[1]), names(self.from_etcd_port(1, "/metrics")[1])
        self.assertEqual(
            {name for name in public if not name.startswith(("process_", "python_"))},
            {each.name for each in ETCD_METRICS if "_peer_" not in each.name},
        )
        self.assertLessEqual(public | {"txvbcast_has_quorum"}, private)
        for path in ("/health", "/livez", "/readyz"):
            self.assertEqual(fetch(url + path)[0], 200, path)
        for path, body in (("/v3/kv/put", put), ("/v3/kv/range", b"{}"), ("/version", None), ("/v1/status", None)):
            self.assertEqual(fetch(url + path, body)[0], 404, path)
        self.check_limits(url)

        self.assertGreater(self.cluster[1].api.get("/v1/status").field("etcd_connections_max", int), 0)
        status = json.loads(self.from_etcd_port(1, "/v3/maintenance/status", b"{}")[1])
        self.assertEqual(self.value(1, "etcd_mvcc_db_total_size_in_bytes"), int(status["dbSize"]))
        self.assertEqual(self.value(1, "etcd_mvcc_put_total"), 1)
        self.assertEqual(self.value(1, "etcd_server_has_leader"), 1)
        self.assertGreater(self.value(1, "etcd_disk_wal_fsync_duration_seconds_count"), 0)
        labels = {"grpc_type": "unary", "grpc_service": "etcdserverpb.KV", "grpc_method": "Put", "grpc_code": "OK"}
        self.assertEqual(self.value(1, "grpc_server_handled_total", **labels), 1)
        self.assertIn('grpc_code="Unavailable",grpc_method="Put"', fetch(f"{url}/metrics")[1])

    def check_limits(self, url: str) -> None:
        """Check that a large body is rejected, and that silent connections are evicted in favour of a scrape."""
        self.assertEqual(fetch(f"{url}/metrics", bytes(2048))[0], 429)
        address = "127.0.0.1", int(url.rpartition(":")[2])
        silent = [self.enterContext(socket.create_connection(address, WAIT_S)) for _ in range(CONNECTIONS_MAX + 1)]
        silent[0].settimeout(REQUEST_S / 2)  # the eviction, not the idle timeout
        self.assertEqual(silent[0].recv(1), b"")
        self.assertEqual(fetch(f"{url}/metrics")[0], 200)


@extended
class FailureTests(EtcdMetricsCase):
    def test_crash_counts_as_leader_change_and_send_failure_but_announced_absence_does_not(self) -> None:
        self.start_with_metrics(3)
        nodes = self.cluster.nodes
        self.wait_until(
            "a round trip is measured",
            lambda: self.value(1, "etcd_network_peer_round_trip_time_seconds_count", To="3") > 0,
        )
        self.assertGreater(self.value(1, "etcd_network_peer_sent_bytes_total", To="2"), 0)
        self.assertGreater(self.value(2, "etcd_network_peer_received_bytes_total", From="1"), 0)
        before = {k: self.value(k, FAILOVERS) for k in nodes}

        away = nodes[1].api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 60_000}).to_json()
        self.wait_until("another node leads", lambda: any(self.value(k, "etcd_server_is_leader") for k in (2, 3)))
        self.wait_until("the absent node has a leader", lambda: self.value(1, "etcd_server_has_leader") == 1)
        nodes[1].api.send("DELETE", f"/v1/inactive/{away['change_id']}")
        self.wait_home()
        self.assertEqual({k: self.value(k, FAILOVERS) for k in nodes}, before)

        nodes[1].kill()
        for k in (2, 3):
            self.wait_until("the failover is counted", lambda k=k: self.value(k, FAILOVERS) > before[k])
        self.wait_until("sends fail", lambda: sum(self.value(k, FAILURES, To="1") for k in (2, 3)) > 10)
        self.restart(1)
        self.wait_until("all nodes are back", lambda: common_master(nodes.values()) == 1)

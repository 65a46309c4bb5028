"""A real Prometheus scrapes a TLS-only cluster, with the Grafana dashboard and alerts of ``examples/prometheus/``."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests import ROOT
from tests.api.http.test_metrics import BOARD, EXAMPLES
from tests.cluster.prometheus import Prometheus, need_prometheus
from tests.cluster.running import ClusterCase
from tests.docs.pages import DOCS, blocks
from tests.tiers import extended, sensitive
from txvbcast.api.http.metrics import METRICS

#: Metrics that have no samples unless a disk is filling up, an external resource manager, a database or a file of
#: the etcd port is configured, an action has run, or a manager's snapshots differ.
RARE = {
    "txvbcast_backup_age_seconds",
    "txvbcast_etcd_certificate_valid_seconds",
    "txvbcast_etcd_client_ca_valid_seconds",
    "txvbcast_disk_full_in_seconds",
    "txvbcast_programs_connected",
    "txvbcast_database_available",
    "txvbcast_database_comparison_overdue",
    "txvbcast_database_incidents_total",
    "txvbcast_database_pending_seconds",
    "txvbcast_manager_snapshots_differ",
    "txvbcast_action_failed",
    "txvbcast_action_pending_runs",
    "txvbcast_action_dropped_runs",
}

#: The alerts about the machine itself, each with a query that finds the samples which make it true. A busy machine can
#: be slow or short of space.
OF_THE_MACHINE = {
    "TxvbcastCommitsSlow": 'txvbcast_commit_seconds_count > ignoring (le) txvbcast_commit_seconds_bucket{le="1.0"}',
    "TxvbcastDiskSlow": (
        'txvbcast_disk_write_seconds_count > ignoring (le) txvbcast_disk_write_seconds_bucket{le="0.128"}'
    ),
    "TxvbcastDiskFull": "txvbcast_disk_full_in_seconds < 24 * 3600 or txvbcast_disk_free_bytes < 2^30",
    "TxvbcastDiskStands": "txvbcast_disk_standing_seconds >= 1",
}


def queries() -> dict[str, str]:
    """Return the Grafana dashboard's queries, with their variables substituted."""
    found = {}
    for panel in BOARD["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$job", "txvbcast").replace("$instance", ".*")
            found[f"{panel['title']}, {target['refId']}"] = query.replace("$__rate_interval", "1m")
    return found


@extended
class EndpointTests(ClusterCase):
    """The monitoring endpoints of real nodes, read without Prometheus or a browser."""

    def test_node_serves_its_metrics_and_the_dashboard(self) -> None:
        cluster = self.start(2)
        with self.load(1) as load:
            load.wait_committed(5)
        metrics = text_string_to_metric_families(cluster[1].api.get("/metrics").content.decode())
        samples = [sample for family in metrics for sample in family.samples]
        applied = [sample.value for sample in samples if sample.name == "txvbcast_transactions_performed_total"]
        self.assertGreaterEqual(sum(applied), 5)
        self.assertIn(b"<html", cluster[1].api.get("/").content)


@sensitive
@extended
class PrometheusTests(ClusterCase):
    """Prometheus is set up as ``docs/operations/monitoring.md`` describes."""

    closed = True
    has_other_clients = True

    def configure(self) -> dict[str, Any]:
        """Run the manual's commands, and return a Prometheus configuration that uses the files they create."""
        folder = self.cluster.directory.parent
        section = (DOCS / "operations/monitoring.md").read_text().partition("\n## Prometheus\n")[2].partition("\n#")[0]
        (commands,) = blocks(section)
        environment = {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": str(ROOT),
            "VBCAST_NODE": self.cluster[1].api.url.removeprefix("https://"),
        }
        script = f"{commands}vbcast cert add-client cluster/certs prometheus\ncp cluster/certs/prometheus*.pem .\n"
        done = subprocess.run(["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        shutil.copy(EXAMPLES / "alerts.yml", folder)
        tree: dict[str, Any] = yaml.safe_load((EXAMPLES / "prometheus.yml").read_text())
        (scrape,) = tree["scrape_configs"]
        addresses = [node.api.url.removeprefix("https://") for node in self.cluster.nodes.values()]
        scrape["static_configs"] = [{"targets": addresses}]
        # Scrape one node a second time, with a client certificate instead of a token.
        (lines,) = blocks(section, "yaml")
        certified = {**scrape, **yaml.safe_load(lines), "job_name": "certified"}
        certified["static_configs"] = [{"targets": addresses[:1]}]
        del certified["authorization"]
        tree["scrape_configs"].append(certified)
        return tree

    def test_every_dashboard_query_has_data_and_no_alert_fires(self) -> None:
        need_prometheus()
        self.start()
        prometheus = Prometheus(self.cluster.directory.parent, self.configure())
        self.addCleanup(prometheus.stop)
        prometheus.wait(
            "all targets are scraped", lambda: len(prometheus.seen("up == 1")) == len(self.cluster.nodes) + 1
        )
        api = self.cluster[1].api
        with self.load(2, 3, per_s=50) as load:
            away = api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 60_000}).to_json()
            prometheus.wait(
                "the absence is scraped", lambda: bool(prometheus.seen("txvbcast_member_remaining_seconds > 0"))
            )
            api.send("DELETE", f"/v1/inactive/{away['change_id']}")
            missing = queries()

            def nothing_missing() -> bool:
                for name, query in tuple(missing.items()):
                    if prometheus.seen(query):
                        del missing[name]
                return not missing

            prometheus.wait(f"every dashboard query has data: {missing}", nothing_missing)
        self.assert_all_committed(load)
        names = {f"{each.name}_bucket" if each.kind == "histogram" else each.name for each in METRICS}
        self.assertLessEqual({name for name in names if not prometheus.seen(name)}, RARE)
        self.assert_no_false_alert(prometheus)

    def assert_no_false_alert(self, prometheus: Prometheus) -> None:
        """Check that no alert has fired and that none stays pending, as one does after a scrape has timed out."""

        def false_alerts(names: set[str]) -> set[str]:
            return {name for name in names if name not in OF_THE_MACHINE or not prometheus.seen(OF_THE_MACHINE[name])}

        active: set[str] = set()

        def is_quiet() -> bool:
            (group,) = prometheus.ask("rules")["groups"]
            active.clear()
            active.update(false_alerts({rule["name"] for rule in group["rules"] if rule["state"] != "inactive"}))
            active.update(rule["name"] for rule in group["rules"] if rule["health"] != "ok")
            return not active

        try:
            prometheus.wait("every rule is healthy and inactive", is_quiet)
        except TimeoutError:
            self.fail(f"these rules are unhealthy or active: {sorted(active)}")
        fired = {series["metric"]["alertname"] for series in prometheus.seen('ALERTS{alertstate="firing"}')}
        self.assertEqual(false_alerts(fired), set())

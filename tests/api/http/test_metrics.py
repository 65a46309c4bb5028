"""Tests of a node's metrics and of the examples in ``examples/prometheus/``.

``TXVBCAST_REWRITE_DOCS=1`` regenerates the tables in ``docs/reference/metrics.md``.
"""

import itertools
import json
import os
import re
import subprocess
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import yaml
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_text
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial import unittest

from tests import ROOT
from tests.cluster.prometheus import need_prometheus
from tests.tiers import extended
from txvbcast.api import exposition
from txvbcast.api.etcd.metrics import ETCD_METRICS
from txvbcast.api.http.metrics import METRICS, Metrics
from txvbcast.core.absences.absence_stats import OTHERS
from txvbcast.node.metrics import FAILURES, NodeMetrics
from txvbcast.wire.messages import Mode

PAGE = ROOT / "docs" / "reference/metrics.md"
TABLES = {
    "<!-- generated from txvbcast/api/http/metrics.py: begin -->\n": METRICS,
    "<!-- generated from txvbcast/api/etcd/metrics.py: begin -->\n": ETCD_METRICS,
}
END = "<!-- generated: end -->\n"
#: The end of a description that the page states once for all metrics.
OTHERWISE_ZERO = re.compile(r", (otherwise 0|0 for the other \w+)$")
EXAMPLES = ROOT / "examples" / "prometheus"
BOARD = json.loads((EXAMPLES / "board.json").read_text())

#: The ``Accept`` header that Prometheus sends.
OPENMETRICS = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1"

#: A user-chosen name that needs escaping.
ODD = '<script>alert("1")</script>\\ {x="y"} ü\u2028'


def table(metrics: Iterable[Any]) -> str:
    """Return the Markdown table of these metrics. A row gives the type only if the name does not imply it."""
    lines = ["| metric and labels | description |", "| --- | --- |"]
    for each in metrics:
        implied = "counter" if each.name.endswith("_total") else "gauge"
        kind = "" if each.kind == implied else f" ({each.kind})"
        labels = f"{{{', '.join(each.labels)}}}" if each.labels else ""
        lines.append(f"| `{each.name}{labels}`{kind} | {OTHERWISE_ZERO.sub('', each.help)} |")
    return "\n".join(lines)


if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    for _begin, _metrics in TABLES.items():
        _before, _, _rest = PAGE.read_text().partition(_begin)
        PAGE.write_text(f"{_before}{_begin}\n{table(_metrics)}\n\n{END}{_rest.partition(END)[2]}")


def real_status() -> dict[str, Any]:
    """Return the status of a real node, from the example in ``docs/reference/http-api.md``."""
    found = re.search(
        r"GET /v1/status\n```\n```http\n200 OK\n[^\n]*\n\n(.*?)```",
        (ROOT / "docs" / "reference/http-api.md").read_text(),
        re.S,
    )
    assert found is not None
    document: dict[str, Any] = json.loads(found[1])
    (first,) = document["members"]  # the example omits the two similar ones
    document["members"] += [{**first, "node_id": k, "name": f"node{k}"} for k in (2, 3)]
    return document


class Node:
    """A metrics source with a fixed status."""

    def __init__(self) -> None:
        self.node_metrics = NodeMetrics()
        self.view = SimpleNamespace(count_entries=lambda seq: seq)
        self.document = real_status()
        self.document["security"]["etcd"] = {"valid_ms": 1000, "client_ca_valid_ms": 2000}

    def status(self) -> dict[str, Any]:
        return self.document


class CountingClock(Clock):
    """A clock that counts how often the code under test yields to the reactor."""

    count = 0

    def callLater(self, *args: Any, **more: Any) -> Any:
        self.count += 1
        return super().callLater(*args, **more)


class MetricsTests(unittest.SynchronousTestCase):
    """The response to ``GET /metrics``."""

    def setUp(self) -> None:
        self.node = Node()
        self.clock = CountingClock()

    def render(self, accepted: str = "") -> str:
        """Scrape the metrics with the given ``Accept`` header."""
        found = Deferred.fromCoroutine(Metrics(self.node, self.clock).render(accepted))
        self.clock.advance(0)
        text, kind = self.successResultOf(found)
        self.assertTrue(kind.startswith("application/openmetrics-text; version=1.0.0" if accepted else "text/plain"))
        return str(text.decode())

    def samples(self) -> dict[tuple[str, ...], float]:
        """Return the samples by name and label values, and assert that both exposition formats agree."""
        forms = []
        for read, accepted in ((read_text, ""), (read_openmetrics, OPENMETRICS)):
            found = [sample for family in read(self.render(accepted)) for sample in family.samples]
            ours = [each for each in found if each.name.startswith("txvbcast_")]
            named = [(each.name, *(value for _, value in sorted(each.labels.items()))) for each in ours]
            forms.append(dict(zip(named, (each.value for each in ours), strict=True)))
            self.assertEqual(len(forms[-1]), len(ours), "duplicate series")
        self.assertEqual(forms[0], forms[1])
        return forms[0]

    def test_receive_lag_and_its_limit_are_in_seconds(self) -> None:
        self.node.document["receive_lag"] = {"entries": 51, "lag_ms": 12_300, "limit_ms": 5000}
        samples = self.samples()
        found = [samples[(f"txvbcast_receive_{name}_seconds",)] for name in ("lag", "lag_limit")]
        self.assertEqual(found, [12.3, 5.0])

    def test_age_of_the_last_backup_is_in_seconds(self) -> None:
        self.node.document["backup_age_ms"] = 1500
        self.assertEqual(self.samples()["txvbcast_backup_age_seconds",], 1.5)

    def test_every_metric_with_data_has_samples(self) -> None:
        names = {name for name, *_ in self.samples()}
        lacking = {each.name for each in METRICS if not {each.name, f"{each.name}_bucket"} & names}
        expected = {each.name for each in METRICS if "absences" in each.name or "_action_" in each.name}
        expected |= {"txvbcast_disk_full_in_seconds", "txvbcast_programs_connected", "txvbcast_backup_age_seconds"}
        expected |= {"txvbcast_database_comparison_overdue", "txvbcast_manager_snapshots_differ"}
        expected |= {f"txvbcast_database_{name}" for name in ("available", "pending_seconds", "incidents_total")}
        expected |= {f"txvbcast_member_{name}_seconds" for name in ("expected", "remaining", "absent")}
        self.assertEqual(lacking, expected)

    def test_faults_of_databases_snapshots_and_members_are_reported(self) -> None:
        document = self.node.document
        flags = [
            ("txvbcast_snapshot_failing",),
            ("txvbcast_snapshot_merge_postponed",),
            ("txvbcast_member_fault", "database", "2", "node2"),
        ]
        self.assertEqual([self.samples()[each] for each in flags], [0, 0, 0])
        document["state_on_disk"] |= {"problem": "it raised", "merge_postponed": "no space"}
        document["members"][1] |= {"fault": "database", "absent_ms": 90_500}
        document["databases"] = [
            {"name": ODD, "outage": "refused", "pending_call": None, "pending_ms": 0, "incidents": {"wal_removed": 2}},
            {"name": "slow", "outage": None, "pending_call": "commit", "pending_ms": 7500, "incidents": {}},
        ]
        self.assertEqual(self.samples_with_refusal(None)["txvbcast_corruption_detected",], 0)
        self.assertEqual(self.samples_with_refusal("other initial rows")["txvbcast_corruption_detected",], 1)
        found = self.samples()
        self.assertEqual([found[each] for each in flags], [1, 1, 1])
        self.assertEqual(found["txvbcast_member_fault", "disk", "2", "node2"], 0)
        self.assertEqual(found["txvbcast_member_absent_seconds", "2", "node2"], 90.5)
        self.assertEqual([found["txvbcast_database_available", rm] for rm in (ODD, "slow")], [0, 1])
        self.assertEqual([found["txvbcast_database_pending_seconds", rm] for rm in (ODD, "slow")], [0, 7.5])
        self.assertEqual(found["txvbcast_database_incidents_total", "wal_removed", ODD], 2)

    def samples_with_refusal(self, refusal: str | None) -> dict[tuple[str, ...], float]:
        for database in self.node.document["databases"]:
            database["refusal"] = refusal
        return self.samples()

    def test_differing_snapshots_do_not_count_as_corruption_and_hide_none(self) -> None:
        for is_alone in True, False:
            check = {"seq": 5, "reason": "x", "differing_snapshots": [ODD], "only_snapshots_differ": is_alone}
            self.node.document["corruption_check"] = check
            found = self.samples()
            self.assertEqual(found["txvbcast_manager_snapshots_differ", ODD], 1)
            self.assertEqual(found["txvbcast_corruption_detected",], int(not is_alone))

    def test_overdue_comparison_is_reported_with_its_cause(self) -> None:
        self.node.document["database_comparisons"] = [{"name": ODD, "overdue": ["schema", "absent"]}]
        found, causes = self.samples(), ("schema", "scan", "absent", "unknown")
        self.assertEqual([found["txvbcast_database_comparison_overdue", each, ODD] for each in causes], [1, 0, 1, 0])

    def test_other_lasting_warnings_of_the_doctor_are_reported(self) -> None:
        document = self.node.document
        document |= {"missing_managers": ["a", "b"], "other_generations": [{}], "etcd_connections_max": 9}
        document["settings"]["differences"] = [{}]
        document["objections"] = [{"node_id": 2, "reason": "other limits"}, {"node_id": 3, "reason": "other cluster"}]
        document["members"][2] |= {"linked": False, "has_named_disk": False}
        document["disk"] |= {"required_bytes": 5, "usable_bytes": 4}
        document["slowness"] |= {"late_ms": 40}
        found = self.samples()
        expected = {"missing_managers": 2, "other_generations": 1, "etcd_connections_max": 9, "settings_differences": 2}
        expected |= {"disk_required_bytes": 5, "disk_usable_bytes": 4}
        self.assertEqual({name: found[f"txvbcast_{name}",] for name in expected}, expected)
        self.assertEqual([found["txvbcast_member_disk_registered", k, f"node{k}"] for k in "23"], [1, 0])
        self.assertEqual([found["txvbcast_slowness", symptom] for symptom in ("cpu", "disk")], [1, 0])

    def test_values_use_base_units_and_standing_is_one_hot(self) -> None:
        self.node.document["members"][1] |= {"standing": "inactive", "expected_ms": 2500, "remaining_ms": 0}
        self.node.document["disk"]["full_in_ms"] = 1500
        found = self.samples()
        self.assertEqual(found["txvbcast_member_expected_seconds", "2", "node2"], 2.5)
        self.assertEqual(found["txvbcast_member_remaining_seconds", "2", "node2"], 0)
        self.assertEqual(found["txvbcast_disk_full_in_seconds",], 1.5)
        of_members = [(key[3], value) for key, value in found.items() if key[0] == "txvbcast_member_standing"]
        self.assertEqual(dict(of_members[4:8]), {"normal": 0, "inactive": 1, "catching_up": 0, "failed": 0})

    def test_flight_latencies_fill_cumulative_buckets(self) -> None:
        latencies = self.node.node_metrics.committed[Mode.TWO_PHASE]
        for latency_s in (0.0004, 0.0005, 0.003, 100.0):
            latencies.observe(latency_s, 10)
        found = self.samples()
        self.assertEqual(found["txvbcast_transactions_committed_total", "2pc"], 40)
        buckets = {le: found["txvbcast_commit_seconds_bucket", le, "2pc"] for le in ("0.0005", "0.002", "8.0", "+Inf")}
        self.assertEqual(buckets, {"0.0005": 2, "0.002": 2, "8.0": 3, "+Inf": 4})
        self.assertEqual(found["txvbcast_commit_seconds_count", "2pc"], 4)

    def test_user_chosen_names_are_escaped(self) -> None:
        self.node.document["cluster"] = self.node.document["members"][0]["name"] = ODD
        absence = {"kind": "freeze", "source": f"{ODD}\nup 0", "ended": 3, "confirmed": 1, "unsafe": 0, "overdue": 0}
        self.node.document["absences"] = [absence | {"announced_s_total": 1.5, "actual_s_total": 2.5}]
        found = self.samples()
        self.assertEqual(found["txvbcast_node_info", ODD, self.node.document["cluster_id"], "node1", "1"], 1)
        self.assertEqual(found["txvbcast_member_linked", "1", ODD], 1)
        self.assertEqual(found["txvbcast_absences_total", "freeze", f"{ODD}\nup 0"], 3)

    def test_witness_has_no_lease_count(self) -> None:
        self.node.document |= {"leases": None, "disk": None, "master": None}
        found = self.samples()
        self.assertNotIn(("txvbcast_leases",), found)
        self.assertEqual(found["txvbcast_leases_held",], 0)

    def test_large_response_yields_to_the_reactor_more_often(self) -> None:
        self.render()
        self.assertGreater(self.clock.count, 1)
        self.clock.count = 0
        self.patch(exposition, "SAMPLES", 500)  # the other metrics fit into one chunk, so their number does not matter
        self.render()
        few = self.clock.count
        kinds = [f"kind {number}" for number in range(exposition.SAMPLES)]
        counts = dict.fromkeys(("ended", "confirmed", "unsafe", "overdue", "announced_s_total", "actual_s_total"), 1)
        self.node.document["absences"] = [{"kind": kind, "source": OTHERS, **counts} for kind in kinds]
        self.render()
        self.assertEqual(self.clock.count - few, few + len(counts))

    def test_documented_table_matches_the_metrics(self) -> None:
        for begin, metrics in TABLES.items():
            documented = PAGE.read_text().partition(begin)[2].partition(END)[0].strip()
            self.assertEqual(documented, table(metrics), "regenerate it with TXVBCAST_REWRITE_DOCS=1")

    @extended
    def test_promtool_accepts_names_units_and_help(self) -> None:
        need_prometheus()
        done = subprocess.run(["promtool", "check", "metrics"], input=self.render(), capture_output=True, text=True)
        self.assertEqual((done.returncode, done.stdout + done.stderr), (0, ""))

    def test_failure_labels_match_the_http_error_kinds(self) -> None:
        counted = [labels[0] for name, *labels in self.samples() if name == "txvbcast_transactions_failed_total"]
        self.assertEqual(sorted(counted), sorted(set(FAILURES.values())))


class ExampleTests(unittest.SynchronousTestCase):
    """``examples/prometheus/``."""

    def promtool(self, *words: str) -> None:
        need_prometheus()
        done = subprocess.run(["promtool", *words], cwd=EXAMPLES, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    @extended
    def test_alert_rules_pass_their_promtool_tests(self) -> None:
        self.promtool("check", "rules", "alerts.yml", "backup_alerts.yml")
        self.promtool("test", "rules", "alerts_test.yml", "backup_alerts_test.yml")

    @extended
    def test_configuration_has_valid_syntax(self) -> None:
        """Only the syntax can be checked, because the token file does not exist."""
        self.promtool("check", "config", "--syntax-only", "prometheus.yml")

    def test_every_alert_is_tested_and_documented(self) -> None:
        (group,) = yaml.safe_load((EXAMPLES / "alerts.yml").read_text())["groups"]
        names = [rule["alert"] for rule in group["rules"]]
        tests = yaml.safe_load((EXAMPLES / "alerts_test.yml").read_text())["tests"]
        fired = [each["alertname"] for test in tests for each in test["alert_rule_test"] if "exp_alerts" in each]
        self.assertEqual(fired, names)
        self.assertEqual(re.findall(r"^\| (Txvbcast\w+) \|", PAGE.read_text(), re.M), names)

    def test_grafana_panels_have_unique_ids_and_do_not_overlap(self) -> None:
        panels = BOARD["panels"]
        self.assertEqual([panel["id"] for panel in panels], list(range(1, len(panels) + 1)))
        fields = [
            (x, y)
            for position in (panel["gridPos"] for panel in panels)
            for x, y in itertools.product(
                range(position["x"], position["x"] + position["w"]), range(position["y"], position["y"] + position["h"])
            )
        ]
        self.assertEqual(len(set(fields)), len(fields))
        self.assertLess(max(x for x, _ in fields), 24)

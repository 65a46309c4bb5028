"""The metrics of a node, and what ``examples/prometheus/`` makes of them.

``TXVBCAST_REWRITE_DOCS=1`` writes the table of ``docs/reference/metrics.md`` anew.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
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
from txvbcast.api.http.metrics import METRICS, Metrics
from txvbcast.core.absence_stats import OTHERS
from txvbcast.node.metrics import FAILURES, NodeMetrics
from txvbcast.wire.messages import Mode

PAGE = ROOT / "docs" / "reference/metrics.md"
BEGIN, END = "<!-- generated from txvbcast/api/http/metrics.py: begin -->\n", "<!-- generated: end -->\n"
EXAMPLES = ROOT / "examples" / "prometheus"
BOARD = json.loads((EXAMPLES / "board.json").read_text())

#: What Prometheus asks for.
OPENMETRICS = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1"

#: Names as users may choose them.
ODD = '<script>alert("1")</script>\\ {x="y"} ü\u2028'


def table() -> str:
    """The metrics of today."""
    lines = ["| metric | labels | kind | |", "| --- | --- | --- | --- |"]
    lines += [f"| `{each.name}` | {', '.join(each.labels)} | {each.kind} | {each.told} |" for each in METRICS]
    return "\n".join(lines)


if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    _before, _, _rest = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(f"{_before}{BEGIN}\n{table()}\n\n{END}{_rest.partition(END)[2]}")


def real_status() -> dict[str, Any]:
    """That of a real node, as ``docs/reference/http-api.md`` shows it."""
    found = re.search(
        r"GET /v1/status\n```\n```http\n200 OK\n[^\n]*\n\n(.*?)```",
        (ROOT / "docs" / "reference/http-api.md").read_text(),
        re.S,
    )
    assert found is not None
    document: dict[str, Any] = json.loads(found[1])
    return document


class Node:
    """One whose status is given."""

    def __init__(self) -> None:
        self.figures = NodeMetrics()
        self.document = real_status()

    def status(self) -> dict[str, Any]:
        return self.document


class Turns(Clock):
    """:ivar count: how often somebody has let others have their turn."""

    count = 0

    def callLater(self, *args: Any, **more: Any) -> Any:
        self.count += 1
        return super().callLater(*args, **more)


class MetricsTests(unittest.SynchronousTestCase):
    """What a node tells."""

    def setUp(self) -> None:
        self.node = Node()
        self.clock = Turns()

    def page(self, accepted: str = "") -> str:
        """As it is now."""
        found = Deferred.fromCoroutine(Metrics(self.node, self.clock).page(accepted))
        self.clock.advance(0)
        text, kind = self.successResultOf(found)
        self.assertTrue(kind.startswith("application/openmetrics-text; version=1.0.0" if accepted else "text/plain"))
        return str(text.decode())

    def samples(self) -> dict[tuple[str, ...], float]:
        """By name and the values of the labels, the same in both forms."""
        forms = []
        for read, accepted in ((read_text, ""), (read_openmetrics, OPENMETRICS)):
            found = [sample for family in read(self.page(accepted)) for sample in family.samples]
            ours = [each for each in found if each.name.startswith("txvbcast_")]
            named = [(each.name, *(value for _, value in sorted(each.labels.items()))) for each in ours]
            forms.append(dict(zip(named, (each.value for each in ours), strict=True)))
            self.assertEqual(len(forms[-1]), len(ours), "no series is there twice")
        self.assertEqual(forms[0], forms[1])
        return forms[0]

    def test_all(self) -> None:
        """Each has samples but those for which nothing has happened, or that this node does not know."""
        names = {name for name, *_ in self.samples()}
        lacking = {each.name for each in METRICS if not {each.name, f"{each.name}_bucket"} & names}
        told = {each.name for each in METRICS if "absences" in each.name}
        told |= {"txvbcast_disk_full_in_seconds", "txvbcast_programs_connected"}
        self.assertEqual(lacking, told | {f"txvbcast_member_{name}_seconds" for name in ("expected", "remaining")})

    def test_values(self) -> None:
        """Base units, and one of several."""
        self.node.document["members"][1] |= {"standing": "inactive", "expected_ms": 2500, "remaining_ms": 0}
        self.node.document["disk"]["full_in_ms"] = 1500
        found = self.samples()
        self.assertEqual(found["txvbcast_member_expected_seconds", "2", "node2"], 2.5)
        self.assertEqual(found["txvbcast_member_remaining_seconds", "2", "node2"], 0)
        self.assertEqual(found["txvbcast_disk_full_in_seconds",], 1.5)
        of_members = [(key[3], value) for key, value in found.items() if key[0] == "txvbcast_member_standing"]
        self.assertEqual(dict(of_members[4:8]), {"normal": 0, "inactive": 1, "catching_up": 0, "failed": 0})

    def test_figures(self) -> None:
        """What is counted for each flight."""
        latencies = self.node.figures.committed[Mode.TWO_PHASE]
        for latency_s in (0.0004, 0.0005, 0.003, 100.0):
            latencies.observe(latency_s, 10)
        found = self.samples()
        self.assertEqual(found["txvbcast_transactions_committed_total", "2pc"], 40)
        buckets = {le: found["txvbcast_commit_seconds_bucket", le, "2pc"] for le in ("0.0005", "0.002", "8.0", "+Inf")}
        self.assertEqual(buckets, {"0.0005": 2, "0.002": 2, "8.0": 3, "+Inf": 4})
        self.assertEqual(found["txvbcast_commit_seconds_count", "2pc"], 4)

    def test_names(self) -> None:
        """What users have chosen stays text."""
        self.node.document["cluster"] = self.node.document["members"][0]["name"] = ODD
        absence = {"kind": "freeze", "source": f"{ODD}\nup 0", "ended": 3, "confirmed": 1, "unsafe": 0, "overdue": 0}
        self.node.document["absences"] = [absence | {"announced_s_total": 1.5, "actual_s_total": 2.5}]
        found = self.samples()
        self.assertEqual(found["txvbcast_node_info", ODD, self.node.document["cluster_id"], "node1", "1"], 1)
        self.assertEqual(found["txvbcast_member_linked", "1", ODD], 1)
        self.assertEqual(found["txvbcast_absences_total", "freeze", f"{ODD}\nup 0"], 3)

    def test_witness(self) -> None:
        """It has no leases."""
        self.node.document |= {"leases": None, "disk": None, "master": None}
        found = self.samples()
        self.assertNotIn(("txvbcast_leases",), found)
        self.assertEqual(found["txvbcast_leases_held",], 0)

    def test_large(self) -> None:
        """However much there is to tell, others have their turn meanwhile."""
        self.page()
        few = self.clock.count
        kinds = [f"kind {number}" for number in range(100)]
        counts = dict.fromkeys(("ended", "confirmed", "unsafe", "overdue", "announced_s_total", "actual_s_total"), 1)
        self.node.document["absences"] = [{"kind": kind, "source": OTHERS, **counts} for kind in kinds]
        self.page()
        self.assertEqual(self.clock.count - few, few + len(counts))

    def test_page(self) -> None:
        """The table of ``docs/reference/metrics.md`` is what there is."""
        _, begin, rest = PAGE.read_text().partition(BEGIN)
        self.assertEqual(rest.partition(END)[0].strip(), table(), "TXVBCAST_REWRITE_DOCS=1 writes it anew")

    @extended
    def test_words(self) -> None:
        """Prometheus' own tool finds nothing wrong with names, units and help."""
        need_prometheus()
        done = subprocess.run(["promtool", "check", "metrics"], input=self.page(), capture_output=True, text=True)
        self.assertEqual((done.returncode, done.stdout + done.stderr), (0, ""))

    def test_failures(self) -> None:
        """By the words that HTTP has for them."""
        counted = [labels[0] for name, *labels in self.samples() if name == "txvbcast_transactions_failed_total"]
        self.assertEqual(sorted(counted), sorted(FAILURES.values()))


class ExampleTests(unittest.SynchronousTestCase):
    """``examples/prometheus/``."""

    def promtool(self, *words: str) -> None:
        need_prometheus()
        done = subprocess.run(["promtool", *words], cwd=EXAMPLES, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    @extended
    def test_alerts(self) -> None:
        """They fire when they should, and else not."""
        self.promtool("check", "rules", "alerts.yml")
        self.promtool("test", "rules", "alerts_test.yml")

    @extended
    def test_configuration(self) -> None:
        """It is one, though its token is not there yet."""
        self.promtool("check", "config", "--syntax-only", "prometheus.yml")

    def test_every_alert(self) -> None:
        """Each has a test in which it fires, and its row on the page."""
        (group,) = yaml.safe_load((EXAMPLES / "alerts.yml").read_text())["groups"]
        names = [rule["alert"] for rule in group["rules"]]
        tests = yaml.safe_load((EXAMPLES / "alerts_test.yml").read_text())["tests"]
        fired = [each["alertname"] for test in tests for each in test["alert_rule_test"] if "exp_alerts" in each]
        self.assertEqual(fired, names)
        self.assertEqual(re.findall(r"^\| (Txvbcast\w+) \|", PAGE.read_text(), re.M), names)

    def test_board(self) -> None:
        """Its panels have numbers of their own, and none covers another."""
        panels = BOARD["panels"]
        self.assertEqual([panel["id"] for panel in panels], list(range(1, len(panels) + 1)))
        fields = [
            (x, y)
            for place in (panel["gridPos"] for panel in panels)
            for x, y in itertools.product(
                range(place["x"], place["x"] + place["w"]), range(place["y"], place["y"] + place["h"])
            )
        ]
        self.assertEqual(len(set(fields)), len(fields))
        self.assertLess(max(x for x, _ in fields), 24)

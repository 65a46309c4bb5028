"""Client failover when a node is killed, is frozen, hands over mastership or announces an absence.

In every case, each transaction must take effect exactly once, and every response must be correct.
"""

import json
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import attrs

from tests.cluster.running import (
    LONG_TIMEOUT_S,
    ClusterCase,
    Place,
    endpoint,
    environment_of_clients,
    live_transactions,
)
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import TIMEOUT_S
from txvbcast.store.sqlite import inspect

CHILD = Path(__file__).parent / "client_child.py"
#: How long a node stays frozen. This is longer than the heartbeat timeout.
FREEZE_S = LONG_TIMEOUT_S + 1.0
COMMITTED = "committed"


@attrs.frozen
class Report:
    """The outcome of one transaction as its client saw it. Times are monotonic.

    :ivar node_id: the node that the client was using when it submitted the transaction.
    """

    request_id: str
    node_id: int
    sent_s: float
    answered_s: float
    kind: str
    place: Place = (0, 0)
    detail: str = ""


class Child:
    """A client process.

    :ivar name: the name used in assertion messages.
    """

    def __init__(self, name: str, output: Path, words: list[str], environment: dict[str, str]) -> None:
        self.name = name
        self._output = output
        with output.open("wb") as out, output.with_suffix(".err").open("wb") as err:
            self.process = subprocess.Popen(
                [sys.executable, str(CHILD), *words],
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=err,
                env=environment,
            )

    def reports(self) -> list[Report]:
        """Return the outcomes that the client has printed so far."""
        found = []
        for line in self._output.read_text().splitlines(keepends=True):
            if line.endswith("\n"):
                facts: dict[str, Any] = json.loads(line)
                place = (facts.pop("seq", 0), facts.pop("index", 0))
                found.append(Report(place=place, **facts))
        return found

    def committed(self) -> list[Report]:
        return [report for report in self.reports() if report.kind == COMMITTED]

    def end(self) -> None:
        """Let the client finish its outstanding transactions, and wait for it to exit."""
        try:
            self.process.communicate(b"\n", TIMEOUT_S)
        finally:
            if self.process.poll() is None:
                self.process.kill()
                self.process.wait()
        assert self.process.returncode == 0, self._output.with_suffix(".err").read_text()[-2000:]


class ClientsCase(ClusterCase):
    """Base class for tests with a cluster and client processes."""

    def setUp(self) -> None:
        super().setUp()
        self.children: list[Child] = []

    def check_cluster(self) -> None:
        """Check that committed transactions took effect exactly once, and that failed ones did not."""
        self._wait_everywhere()
        logs = self.cluster.logs()
        self._check_logs_equal(logs)
        self._check_effects(self._places(logs[min(logs)]))
        self._check_for_defects()

    def _places(self, log: Any) -> dict[str, list[Place]]:
        places: dict[str, list[Place]] = defaultdict(list)
        for logged in live_transactions(log):
            assert logged.request_id is not None
            places[logged.request_id].append(logged.place)
        return places

    def _check_effects(self, places: dict[str, list[Place]]) -> None:
        """Compare the clients' reports with the log, and with the key versions on every node."""
        query = {"prefix": "", "consistency": "local"}
        reports = {report.request_id: report for child in self.children for report in child.reports()}
        for node_id, node in self.cluster.nodes.items():
            items = node.api.get("/v1/kv", query).to_json()["items"]
            versions = {item["key"]: item["version"] for item in items}
            self.assertEqual(set(versions) - set(reports), set(), "keys that no client wrote")
            wrong = [
                f"{report}; node {node_id} has version {versions.get(name)}, the log {places[name]}"
                for name, report in reports.items()
                if not _matches_log(report, versions.get(name), places[name])
            ]
            self.assertEqual(wrong[:5], [], f"{len(wrong)} responses contradict the log")

    # --- clients ---

    @contextmanager
    def clients(
        self, *node_ids: int, per_s: float = 100.0, timeout_s: float = 20.0, mode: str = "broadcast"
    ) -> Iterator[None]:
        """Run one Twisted and one blocking client, which try these nodes first."""
        endpoints, environment = (
            [endpoint(self.cluster[node_id]) for node_id in node_ids],
            environment_of_clients(self.cluster),
        )
        for kind in ("twisted", "blocking"):
            words = [kind, str(per_s), str(timeout_s), mode, *endpoints]
            self.children.append(Child(kind, Path(self.mktemp()).absolute(), words, environment))
        try:
            self.wait_committed(50)
            self.assertEqual({child.reports()[-1].node_id for child in self.children}, {node_ids[0]})
            yield
        finally:
            for child in self.children:
                child.end()

    def wait_committed(self, count: int) -> None:
        """Wait until each client has committed ``count`` transactions that it submitted after this call."""
        now_s = time.monotonic()
        for child in self.children:
            self.wait_until(
                f"the {child.name} client has {count} more commits",
                lambda child=child: self._since(child, now_s) >= count,
            )

    def _since(self, child: Child, since_s: float) -> int:
        if child.process.poll() is not None:
            child.end()
        return sum(report.sent_s >= since_s for report in child.committed())

    def assert_none_failed(self) -> None:
        for child in self.children:
            self.assertEqual([report for report in child.reports() if report.kind != COMMITTED], [], child.name)

    def nodes_used(self) -> list[set[int]]:
        """Return the IDs of the nodes that each client has used."""
        return [{report.node_id for report in child.reports()} - {0} for child in self.children]


def _matches_log(report: Report, version: int | None, places: list[Place]) -> bool:
    """Return whether a client's report agrees with the key's version and the log positions."""
    if report.kind == COMMITTED:
        return bool(places) and report.place == places[0] and report.place[0] == version
    if report.kind == "OutcomeUnknown":
        return version is None or version == places[0][0]
    return version is None


@extended
class UnannouncedFailureTests(ClientsCase):
    def check_killed(self, node_id: int, mode: str) -> None:
        """Kill and restart the clients' node under load, and check that they fail over without errors."""
        self.start()
        with self.clients(node_id, mode=mode):
            self.cluster[node_id].kill()
            self.wait_committed(100)
            self.restart(node_id)
            self.wait_home()
            self.wait_committed(50)
        self.assert_none_failed()
        for used in self.nodes_used():
            self.assertGreater(len(used), 1)

    @thorough
    def test_clients_fail_over_when_the_coordinator_is_killed(self) -> None:
        self.check_killed(2, "broadcast")

    @thorough
    def test_clients_fail_over_when_the_2pc_coordinator_is_killed(self) -> None:
        self.check_killed(2, "2pc")

    def test_clients_fail_over_when_the_master_is_killed(self) -> None:
        self.check_killed(1, "broadcast")

    @thorough
    def test_clients_fail_over_when_the_master_is_frozen(self) -> None:
        """The thawed node finds a new epoch, and many requests that no client is waiting for."""
        cluster = self.start()
        epoch = inspect(cluster[2].data_dir)["log_epoch"]
        with self.clients(1):
            cluster[1].freeze()
            self.wait_until("another node is master", lambda: (cluster[2].status() or {}).get("master") in (2, 3))
            time.sleep(FREEZE_S)
            self.wait_committed(50)
            cluster[1].thaw()
            self.wait_home()
            self.wait_committed(50)
        self.assert_none_failed()
        self.assertGreater(inspect(cluster[2].data_dir)["log_epoch"], epoch)


@extended
class PlannedChangeTests(ClientsCase):
    def check_absent(self, node_id: int) -> None:
        """Check that the clients leave a node that announces an absence and is then frozen."""
        cluster = self.start()
        node = cluster[node_id]
        with self.clients(node_id):
            answer = node.api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 60_000})
            self.assertTrue(answer.field("confirmed", bool))
            self.wait_until(
                "both clients use another node",
                lambda: all(child.reports()[-1].node_id not in (0, node_id) for child in self.children),
            )
            moved_s = time.monotonic()
            node.freeze()
            time.sleep(FREEZE_S)
            self.wait_committed(50)
            node.thaw()
            node.api.send("DELETE", f"/v1/inactive/{answer.field('change_id', int)}")
            self.wait_home()
            self.wait_committed(50)
        self.assert_none_failed()
        late = [each for child in self.children for each in child.reports() if each.sent_s > moved_s]
        self.assertNotIn(node_id, {report.node_id for report in late})

    @thorough
    def test_clients_leave_a_follower_that_announces_an_absence(self) -> None:
        self.check_absent(2)

    def test_clients_leave_a_master_that_announces_an_absence(self) -> None:
        self.check_absent(1)

    @thorough
    def test_clients_stay_with_their_node_during_a_handover(self) -> None:
        cluster = self.start()
        with self.clients(1, mode="3pc"):
            cluster[1].api.send("POST", "/v1/master", body={"to": 2})
            self.wait_until("node 2 is master", lambda: cluster.master() == 2)
            self.wait_committed(50)
            cluster[2].api.send("POST", "/v1/master", body={"to": 1})
            self.wait_home()
            self.wait_committed(50)
        self.assert_none_failed()
        self.assertEqual(self.nodes_used(), [{1}, {1}])

    @thorough
    def test_no_transaction_fails_when_the_clients_node_shuts_down(self) -> None:
        cluster = self.start()
        with self.clients(1):
            cluster[1].stop()
            self.wait_committed(100)
            self.restart(1)
            self.wait_home()
            self.wait_committed(50)
        self.assert_none_failed()

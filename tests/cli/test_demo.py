"""Tests of ``vbcast demo``: real runs, and the reports of failed checks, which a real run does not produce."""

import contextlib
import io
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import yaml
from rich.console import Console
from twisted.internet import reactor
from twisted.trial import unittest

from tests import ROOT
from tests.cli.cli_case import Child
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import tolerate_stalls
from tests.net.samples import free_port
from tests.patience import WAIT_S
from tests.polling import until
from tests.tiers import extended, sensitive, thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli import main as cli
from txvbcast.cli.demo import command as demo
from txvbcast.cli.demo import handback as demo_handback
from txvbcast.cli.demo import load as demo_load
from txvbcast.cli.demo import show as demo_show
from txvbcast.cli.demo import steps as demo_steps
from txvbcast.cli.demo import view as demo_view
from txvbcast.cli.demo.check import changed_logs, compare
from txvbcast.cli.demo.load import Commit, DemoClient, DemoLoad, DemoWrite, WriteOutcome, WriteResponse
from txvbcast.cli.demo.lock import EXPIRED, TTL_S
from txvbcast.cli.demo.steps import AbsenceKind, DemoStep, StepCost, violated_guarantees
from txvbcast.cli.demo.summary import conclusion
from txvbcast.cli.demo.view import StatusPoller, StatusSample, View
from txvbcast.cli.output.tables import console
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.errors import StoreError
from txvbcast.store.sqlite import dump
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.messages import Entry, Flight, FlightId, Mode, Standing, StandingEntry


def serves(config: Path) -> bool:
    """Return whether the node with this configuration is reachable."""
    address = yaml.safe_load(config.read_text())["listen"]["http"]
    try:
        Api(f"http://{address}").get("/healthz")
    except CommandError:
        return False
    return True


def commands_with(text: str) -> list[str]:
    """Return the command lines of the running processes that contain ``text``."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            found.append(path.read_text(errors="replace"))
    return [command for command in found if text in command]


class DemoProcess(Child):
    """A demo child process that keeps its process transport."""

    process: Any


@sensitive
@extended
class RunTests(unittest.TestCase):
    """Tests that run the demo as a process, with real nodes."""

    timeout = 300

    def start(self, *words: str, **environment: str) -> DemoProcess:
        child = DemoProcess()
        command = [sys.executable, "-m", "txvbcast.cli.main", "demo", *words]
        known = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
        child.process = reactor.spawnProcess(child, sys.executable, command, known)

        def stop() -> None:
            if not child.done.called:
                child.process.signalProcess("TERM")

        self.addCleanup(stop)
        return child

    @thorough
    async def test_full_demo_passes_every_check(self) -> None:
        directory = Path(self.mktemp()) / "a cluster"
        child = self.start("--json", "--directory", str(directory))
        status = await child.done
        (line,) = child.out.splitlines()
        report = json.loads(line)
        self.assertEqual((status, report["ok"], report["broken"]), (0, True, []), child.err.decode())
        # Node 3 may be the healthier successor, or win the election, and may then first hand back to node 2.
        successors = [[2, 1], [3, 1], [3, 2, 1]]
        for step, role, how, possible in zip(
            report["steps"],
            ["master", "master", "follower", "master"],
            ["announced", "unannounced", "announced", "killed"],
            [successors, successors, [[]], successors],
            strict=True,
        ):
            self.assertEqual((step["role"], step["how"]), (role, how))
            self.assertIn(step["changes"], possible)
            self.assertEqual([step[f"master_{when}"] for when in ("before", "after")], [1, 1])
            self.assertIn(step["master_during"], step["changes"][:-1] or [1])
            self.assertGreater(step["commits"], 0)
            self.assertGreater(step["longest_gap_ms"], 0)
            self.assertIsNotNone(step["catch_up_ms"])
        self.assertEqual([step["handback_ms"] is not None for step in report["steps"]], [True, True, False, True])
        self.assertEqual([step["lock_kept"] for step in report["steps"]], [True, False, None, None], child.err.decode())
        self.assertEqual([step["lock_lost_reason"] for step in report["steps"]], [None, EXPIRED, None, None])
        self.assertRegex(child.err.decode(), r"master, announced +\d+ms +kept .*\n.*master, unannounced +\d+ms +lost ")
        for step in report["steps"][::2]:
            self.assertEqual([step["failed"], step["unknown"], step["repeated"]], [0, 0, 0])
        titles = [text.split()[0] for text in child.err.decode().splitlines() if text.startswith("(")]
        self.assertEqual(titles[:6], ["(a)", "(b)", "(c)", "(d)", "(e)", "(f)"])
        self.check_left(directory, report["comparison"])

    def check_left(self, directory: Path, comparison: dict[str, Any]) -> None:
        """Assert that no node is still running, and that the logs on disk match the report."""
        logs = [list(dump(directory / f"node{k}")) for k in (1, 2, 3)]
        entries = comparison["entries"]
        self.assertGreater(entries, 100)
        self.assertEqual(logs[0][:entries], logs[1][:entries])
        self.assertEqual(logs[0][:entries], logs[2][:entries])
        transactions = sum(len(entry.flight.items) for entry in logs[0] if entry.flight)
        self.assertGreaterEqual(transactions, comparison["committed"])
        self.assertGreater(comparison["committed"], 100)
        for k in (1, 2, 3):
            self.assertFalse(serves(directory / f"node{k}.yaml"))

    async def test_ctrl_c_stops_all_nodes_and_removes_their_files(self) -> None:
        directory = Path(self.mktemp()).absolute()
        directory.mkdir()
        child = self.start("--keep", TMPDIR=str(directory))
        await until(lambda: b"frozen now" in child.out or child.done.called)
        (made,) = directory.iterdir()
        configs = sorted(made.glob("*.yaml"))
        texts = [path.read_text() for path in configs]
        self.assertEqual(len(configs), 3)
        self.assertTrue(commands_with(f"{made}/lock-a"))
        child.process.signalProcess("INT")
        status = await child.done
        await until(lambda: not commands_with(str(made)))
        self.assertEqual((status, child.err.strip()), (130, b""))
        self.assertIn(b"Interrupted; all nodes have been stopped.", child.out)
        self.assertEqual(list(directory.iterdir()), [])
        for text in texts:
            copy = directory / "copy.yaml"
            copy.write_text(text)
            self.assertFalse(serves(copy))


@extended
class InProcessTests(unittest.TestCase):
    """Tests that run the demo in this process, with real nodes but fewer or shorter steps."""

    timeout = 60

    def run_here(self, *words: str) -> tuple[int, dict[str, Any], str]:
        """Run ``vbcast demo --json``, and return its exit code, JSON report and text output."""
        out, err = io.StringIO(), io.StringIO()
        with mock.patch.multiple(sys, stdout=out, stderr=err):
            code = cli.main(["demo", "--json", *words])
        return code, json.loads(out.getvalue() or "{}"), err.getvalue()

    @thorough
    def test_keep_leaves_the_cluster_running_and_prints_hints(self) -> None:
        directory = Path(self.mktemp()) / "a cluster"
        with mock.patch.object(demo_show, "plans", lambda nodes: []):
            code, report, text = self.run_here("--keep", "--nodes", "2", "--directory", str(directory))
        nodes = report["cluster"]["nodes"]
        for node in nodes:
            self.addCleanup(os.waitpid, node["pid"], 0)
            self.addCleanup(os.kill, node["pid"], signal.SIGTERM)
        self.assertEqual((code, report["ok"], report["broken"]), (0, True, []), text)
        self.assertGreater(report["comparison"]["committed"], 0)
        self.assertEqual([Api(node["url"]).get("/v1/status").to_json()["node_id"] for node in nodes], [1, 2])
        self.assertEqual([os.getsid(node["pid"]) for node in nodes], [node["pid"] for node in nodes])
        self.assertIn("node2  REFUSED: exited with code 1", text)
        self.assertIn("node2  inactive (freeze): will apply when it is back", text)
        self.assertIn(f"export VBCAST_NODE={nodes[0]['url']}", text)
        self.assertIn(f"kill {nodes[0]['pid']} {nodes[1]['pid']}", text)
        self.assertIn(f"its files in {directory.absolute()}:", text)

    @thorough
    def test_failed_checks_are_reported_and_files_are_kept(self) -> None:
        directory = Path(self.mktemp())
        plan = DemoStep("a", 2, AbsenceKind.ANNOUNCED, is_master=False)

        def corrupt_logs(cluster: LocalCluster) -> Any:
            if any(node.process for node in cluster.nodes.values()):
                return logs(cluster)
            raise StoreError("node 2 is corrupt")

        logs = LocalCluster.logs
        with (
            mock.patch.object(demo_show, "plans", lambda nodes: [plan]),
            mock.patch.multiple(demo_steps, FREEZE_S=0.2, CONFIRM_S=0.001, TIMEOUT_S=0.0),
            mock.patch.object(demo_show.ActionDemo, "run", lambda step: []),
            mock.patch.object(LocalCluster, "logs", corrupt_logs),
            mock.patch(
                "txvbcast.admin_client.http_client.GRACE_S", 10.0
            ),  # the node's response to the announcement must count
        ):
            code, report, text = self.run_here("--nodes", "2", "--directory", str(directory))
        broken = "\n".join(report["broken"])
        self.assertEqual((code, report["ok"]), (1, False))
        self.assertIn("(a) the cluster did not confirm the announcement", broken)
        self.assertIn("(a) timed out after 0 s waiting until every node is normal again", broken)
        self.assertIn("cannot read a stopped node's log: node 2 is corrupt", broken)
        self.assertIsNone(report["steps"][0]["catch_up_ms"])
        self.assertIn("FAILED: (a) the cluster did not confirm", text)
        self.assertIn(f"The nodes' files and logs are in {directory.absolute()}", text)
        self.assertFalse(serves(directory / "node1.yaml"))

    def test_postponed_handback_is_reported_with_the_load_and_is_no_failure(self) -> None:
        def without_handback(directory: Path, nodes: int, tls: bool) -> LocalCluster:
            cluster = ForkedCluster(directory, nodes, tls=tls)
            tolerate_stalls(cluster)
            return cluster

        with (
            mock.patch.object(demo, "LocalCluster", without_handback),
            mock.patch.object(demo, "_ONE_MACHINE", "master: {handback_delay: 10m}"),
            mock.patch.object(demo_show, "plans", lambda nodes, plans=demo_show.plans: plans(nodes)[::2]),
            mock.patch.object(demo_show, "DemoLoad", lambda apis: DemoLoad(apis, WAIT_S)),
            mock.patch.object(demo_show.ActionDemo, "run", lambda step: []),
            mock.patch.multiple(demo_steps, FREEZE_S=1.0, MASTER_FREEZE_S=1.0),
            mock.patch.object(demo_handback, "HANDBACK_S", 0.5),
            mock.patch.object(demo_load, "WRITES_PER_S", 20.0),
        ):
            code, report, text = self.run_here()
        self.assertEqual((code, report["broken"]), (0, []), text)
        self.assertRegex(" ".join(text.split()), r"The handback is postponed, because .* load average is \d")
        for step in report["steps"]:
            self.assertIsNotNone(step["catch_up_ms"])
            self.assertEqual(step["role"] == "master", step["node_id"] == step["master_before"])
            self.assertEqual("handback_delay" in (step["handback_postponed"] or ""), step["master_after"] != 1)

    def test_node_that_does_not_start_is_reported_with_its_log(self) -> None:
        def misconfigured(directory: Path, nodes: int, tls: bool) -> LocalCluster:
            cluster = LocalCluster(directory, nodes, tls=tls)
            cluster[2].config.write_text("] nonsense")
            return cluster

        directory = Path(self.mktemp())
        with mock.patch.object(demo, "LocalCluster", misconfigured):
            code, report, _ = self.run_here("--nodes", "2", "--directory", str(directory))
        (broken,) = report["broken"]
        self.assertEqual((code, report["ok"], report["comparison"]), (1, False, None))
        self.assertIn("the demo did not finish: node 2 did not start; last lines of ", broken)
        self.assertIn("node2.yaml:1", broken)
        self.assertFalse(serves(directory / "node1.yaml"))

    def test_directory_in_use_is_rejected(self) -> None:
        directory = Path(self.mktemp())
        directory.mkdir()
        (directory / "node1.yaml").touch()
        code, report, text = self.run_here("--directory", str(directory))
        self.assertEqual((code, report), (2, {}))
        self.assertIn("--directory: ", text)
        self.assertIn("node1.yaml: already exists", text)

    def test_node_that_ignores_sigterm_is_killed(self) -> None:
        script = "import signal, time; signal.signal(15, signal.SIG_IGN); print(flush=True); time.sleep(60)"
        process = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE)
        assert process.stdout is not None
        with process.stdout:
            process.stdout.readline()
        node = LocalNode(1, Path("c"), Path("d"), Path("l"), Api("http://127.0.0.1:1"), process=process)
        demo.end_nodes([node], 0.05)
        self.assertEqual((process.returncode, node.process), (-signal.SIGKILL, None))
        demo.end_nodes([node], 0.05)

    def test_own_command_prefers_path_then_script_then_module(self) -> None:
        with mock.patch("shutil.which", lambda name: "/usr/bin/vbcast"):
            self.assertEqual(demo.own_command(), "vbcast")
        folder = Path(self.mktemp()) / "an environment"
        folder.mkdir(parents=True)
        with mock.patch("shutil.which", lambda name: None), mock.patch.object(sys, "executable", f"{folder}/python"):
            self.assertEqual(demo.own_command(), f"'{folder}/python' -m txvbcast.cli.main")
            (folder / "vbcast").touch()
            self.assertEqual(demo.own_command(), f"'{folder}/vbcast'")


def write(number: int, outcome: WriteOutcome, seq: int = 0, **facts: Any) -> DemoWrite:
    """Return a finished write through node 1."""
    return DemoWrite(number, 1, float(number), outcome, seq, **facts)


def entry(seq: int, *writes: DemoWrite) -> Entry:
    """Return a log entry that contains these writes."""
    labels = tuple(label_of_one("kv", each.request_id) for each in writes)
    return Entry(seq, 65537, Flight(FlightId(1, 1, seq), Mode.BROADCAST, 0, 1, (b"",) * len(writes), labels=labels))


class CheckTests(unittest.TestCase):
    """Tests of the final comparison, with one fault at a time."""

    def setUp(self) -> None:
        self.writes = [
            write(1, WriteOutcome.COMMITTED, 1),
            write(2, WriteOutcome.COMMITTED, 2),
            write(3, WriteOutcome.FAILED),
        ]
        self.writes.append(write(4, WriteOutcome.UNKNOWN))
        self.logs = {k: [entry(1, self.writes[0]), entry(2, self.writes[1])] for k in (1, 2)}
        self.states = {k: {each.key: (each.value, each.seq) for each in self.writes[:2]} for k in (1, 2)}

    def broken(self) -> list[str]:
        return list(compare(self.logs, self.states, self.writes).broken)

    def test_consistent_run_has_no_findings(self) -> None:
        found = compare(self.logs, self.states, self.writes)
        self.assertEqual((found.entries, found.committed, found.failed, found.unknown), (2, 2, 1, 1))
        self.assertEqual((found.unknown_there, found.broken), (0, ()))

    def test_unknown_write_that_took_effect_is_counted_but_allowed(self) -> None:
        for state in self.states.values():
            state[self.writes[3].key] = (self.writes[3].value, 3)
        found = compare(self.logs, self.states, self.writes)
        self.assertEqual((found.unknown_there, found.broken), (1, ()))

    def test_different_entry_is_reported(self) -> None:
        self.logs[2][1] = entry(2, self.writes[0])
        self.assertEqual(self.broken(), ["the logs of nodes 1 and 2 differ at seq 2"])

    def test_shorter_log_is_reported(self) -> None:
        self.logs[2].append(entry(3))
        self.assertEqual(self.broken(), ["the logs of nodes 1 and 2 differ at seq 3"])

    def test_gap_in_the_logs_is_reported(self) -> None:
        for log in self.logs.values():
            log.append(entry(4))
        self.assertEqual(self.broken(), ["the logs of nodes 1 and 2 differ at seq 3"])

    def test_key_missing_on_one_node_is_reported(self) -> None:
        del self.states[2]["demo/1/000002"]
        self.assertEqual(
            self.broken(),
            [
                "nodes 1 and 2 differ in 1 keys, first demo/1/000002",
                "demo/1/000002 was acknowledged as 'value 2' of version 2, but node 2 has no such key",
            ],
        )

    def test_write_applied_again_later_is_reported(self) -> None:
        for state in self.states.values():
            state["demo/1/000002"] = ("value 2", 7)
        self.assertIn("node 1 has 'value 2' of version 7", self.broken()[0])

    def test_write_already_applied_earlier_is_reported(self) -> None:
        self.writes[1].found_version = 1
        self.assertEqual(self.broken(), ["demo/1/000002 took effect twice: at seq 2 it already had version 1"])

    def test_acknowledged_write_missing_from_the_log_is_reported(self) -> None:
        self.logs = {k: [log[0], entry(2)] for k, log in self.logs.items()}
        self.assertEqual(self.broken(), ["demo/1/000002 was acknowledged at seq 2, but is not in that log entry"])

    def test_failed_write_that_took_effect_is_reported(self) -> None:
        for state in self.states.values():
            state[self.writes[2].key] = (self.writes[2].value, 2)
        expected = "demo/1/000003 was reported as failed, but node"
        self.assertEqual(self.broken(), [f"{expected} 1 has it", f"{expected} 2 has it"])

    def test_key_that_no_client_wrote_is_reported(self) -> None:
        for state in self.states.values():
            state["demo/x"] = ("", 2)
        self.assertEqual(self.broken(), [f"node {k} has demo/x, which no client wrote" for k in (1, 2)])

    def test_long_list_of_findings_is_truncated(self) -> None:
        self.states = {1: {}, 2: {}}
        self.writes = [write(number, WriteOutcome.COMMITTED, 1) for number in range(1, 6)]
        self.assertEqual(self.broken()[5:], ["and 9 more like these"])

    def test_only_standing_entries_may_be_appended_during_shutdown(self) -> None:
        standing = Entry(3, 65537, standing=StandingEntry(1, Standing.INACTIVE, True, 1, 0))
        after = {k: [*log, standing] for k, log in self.logs.items()}
        self.assertEqual(changed_logs(self.logs, after), [])
        after[2] = [entry(1), *self.logs[2][1:], entry(3)]
        self.assertEqual(
            changed_logs(self.logs, after),
            [
                "the log of node 2 changed at seq 1 during shutdown",
                "node 2 has a flight at seq 3 that no client submitted",
            ],
        )
        after = {1: self.logs[1], 2: self.logs[2][:1]}
        self.assertIn("the log of node 2 changed at seq 2", changed_logs(self.logs, after)[0])


class StrayTests(unittest.TestCase):
    """Tests of writes scheduled between the absences."""

    def test_failed_write_is_reported_only_outside_an_absence(self) -> None:
        cluster = LocalCluster(Path(self.mktemp()), 2)
        show = demo_show.Demo(cluster, Console(file=io.StringIO()))
        show.load.writes = [write(1, WriteOutcome.COMMITTED, 1), write(2, WriteOutcome.FAILED, reason="aborted: x")]
        expected = "write of demo/1/000002 through node 1 while all nodes were normal: aborted: x"
        self.assertEqual(show.strays(), [expected])
        show.absence_writes.add(show.load.writes[1])
        self.assertEqual(show.strays(), [])


class GuaranteeTests(unittest.TestCase):
    """Tests of the guarantees that an announced absence is checked against."""

    leader = DemoStep("a", 1, AbsenceKind.ANNOUNCED, is_master=True)
    follower = DemoStep("b", 2, AbsenceKind.ANNOUNCED, is_master=False)
    done = write(1, WriteOutcome.COMMITTED, 1)

    def masters(self, *ids: int) -> list[dict[str, Any]]:
        return [{"kind": "master_changed", "node_id": k, "master": k, "reason": ""} for k in ids]

    def test_clean_absence_violates_nothing(self) -> None:
        events = {1: self.masters(2, 1), 2: self.masters(2, 1)}
        self.assertEqual(violated_guarantees(self.leader, [self.done], events), [])
        self.assertEqual(violated_guarantees(self.follower, [self.done], {1: [], 2: []}), [])

    def test_failed_unknown_and_retried_writes_are_violations(self) -> None:
        bad = [
            write(2, WriteOutcome.FAILED, reason="aborted: x"),
            write(3, WriteOutcome.UNKNOWN, reason="outcome-unknown: y"),
            write(4, WriteOutcome.COMMITTED, 1, retries=1, reason="outcome-unknown: z"),
        ]
        found = violated_guarantees(self.follower, [self.done, *bad], {})
        self.assertEqual([text[-1] for text in found], ["x", "y", "z"])
        self.assertEqual(found[0], "write of demo/1/000002 through node 1: aborted: x")

    def test_member_marked_as_failed_is_a_violation(self) -> None:
        event = {"kind": "node_failed", "node_id": 3, "reason": "silent for 800 ms"}
        found = violated_guarantees(self.follower, [], {1: [], 2: [event]})
        self.assertEqual(found, ["node 2 marked node 3 as failed: silent for 800 ms"])

    def test_unexpected_master_changes_are_violations(self) -> None:
        for ids in [(), (2, 2), (2, 3), (2, 3, 1), (2, 1, 2)]:
            found = violated_guarantees(self.leader, [], {2: self.masters(*ids)})
            self.assertEqual(len(found), 1, ids)
            self.assertIn("one handover, and then only handbacks, but node 2 saw", found[0])
        found = violated_guarantees(self.follower, [], {1: self.masters(3, 1)})
        self.assertEqual(found, ["expected no change of master but a handback, but node 1 saw [3, 1]"])

    def test_handback_may_be_postponed_until_a_later_step(self) -> None:
        self.assertEqual(violated_guarantees(self.leader, [], {2: self.masters(2)}), [])
        self.assertEqual(violated_guarantees(self.follower, [], {1: self.masters(1)}, {1: 3}), [])

    def test_steps_keep_their_roles_under_any_master(self) -> None:
        for nodes, master, expected in [
            (3, 1, [1, 1, 3, 1]),
            (3, 2, [2, 2, 3, 2]),
            (3, 3, [3, 3, 2, 3]),
            (2, 2, [2, 2, 1, 2]),
        ]:
            self.assertEqual([plan.under(master, nodes).node_id for plan in demo_show.plans(nodes)], expected)


class ConclusionTests(unittest.TestCase):
    """Tests of the comparison of the master's two freezes."""

    def text(self, *outcomes: tuple[int, bool]) -> str:
        """Return the conclusion for the gap and the lock of the announced freeze, and of the unannounced one."""
        results = [
            StepCost("a", 1, "master", how, 1, 1, gap_ms, 0, 0, 0, 1, 2, 1, (), 1, (), lock_kept=kept)
            for how, (gap_ms, kept) in zip(AbsenceKind, outcomes, strict=False)
        ]
        return " ".join(conclusion(results))

    def test_both_freezes_are_equally_long_and_outlast_the_lock(self) -> None:
        announced, silent = (plan for plan in demo_show.plans(3) if plan.has_lock)
        self.assertEqual(announced.absent_s, silent.absent_s)
        self.assertGreater(silent.absent_s, TTL_S)

    def test_gain_is_stated_with_the_measured_values(self) -> None:
        self.assertEqual(
            self.text((40, True), (500, False)),
            "With an announcement, the longest gap was 40 ms, and the lock was kept. "
            "Without one, the longest gap was 500 ms, and the lock was lost.",
        )

    def test_run_without_a_gain_says_so(self) -> None:
        self.assertRegex(self.text((600, True), (500, False)), "did not shorten the gap.*load average")
        self.assertRegex(self.text((40, False), (500, False)), "40 ms, and the lock was lost.*did not save the lock")
        self.assertRegex(self.text((40, True), (9000, True)), "9000 ms, and the lock was kept. A lock can survive")

    def test_unfinished_demo_has_no_conclusion(self) -> None:
        self.assertEqual(self.text((40, True)), "")


class Canned(BaseHTTPRequestHandler):
    """A handler that responds to every PUT with the result of :attr:`answer`, or closes the connection for None."""

    protocol_version = "HTTP/1.1"
    answer: ClassVar[Callable[[], bytes | None]]

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        content = type(self).answer()
        if content is None:
            self.close_connection = True
            return
        self.send_response(200 if content.startswith(b'{"seq"') else 500)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress request logging."""


COMMITTED = b'{"seq": 7, "found_version": 0}'
DETAIL = b'{"type": "urn:txvbcast:error:%s", "detail": "because"}'


class LoadTests(unittest.TestCase):
    """Tests of how the demo's clients handle each kind of response."""

    timeout = 30

    def node(self, answer: bytes | None | Callable[[], bytes | None]) -> Api:
        """Start a server that gives this response, and return a client for it."""
        call = staticmethod(answer if callable(answer) else lambda: answer)
        server = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (Canned,), {"answer": call}))
        server.daemon_threads = True
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        self.addCleanup(server.server_close)
        self.addCleanup(thread.join)
        self.addCleanup(server.shutdown)
        return Api(f"http://127.0.0.1:{server.server_address[1]}")

    def nowhere(self) -> Api:
        """Return a client for an address where nothing listens."""
        return Api(f"http://127.0.0.1:{free_port()}")

    def put(self, node: Api) -> WriteResponse:
        return DemoClient({1: node}).put(1, DemoWrite(1, 1, 0.0))

    def test_responses_are_classified_by_kind(self) -> None:
        self.assertEqual(self.put(self.node(COMMITTED)), WriteResponse("committed", 7, 0))
        self.assertEqual(self.put(self.node(DETAIL % b"aborted")), WriteResponse("aborted", reason="because"))
        self.assertEqual(self.put(self.nowhere()).kind, "unreachable")
        for strange in (None, b"nonsense", b"[]", b"{}"):
            self.assertEqual(self.put(self.node(strange)).kind, "outcome-unknown", strange)

    def test_client_reconnects_after_a_lost_connection(self) -> None:
        answers: Iterator[bytes | None] = iter([None, COMMITTED, COMMITTED])
        client = DemoClient({1: self.node(lambda: next(answers))})
        kinds = [client.put(1, DemoWrite(1, 1, 0.0)).kind for _ in range(3)]
        self.assertEqual(kinds, ["outcome-unknown", "committed", "committed"])

    async def run_load(self, first: Api, second: Api, timeout_s: float) -> tuple[DemoLoad, list[DemoWrite]]:
        """Run the load on two nodes. Return it, with the writes whose home is the first node."""
        with mock.patch.object(demo_load, "CLIENTS_PER_NODE", 2):
            load = DemoLoad({1: first, 2: second}, timeout_s=timeout_s)
            load.start()
            await until(lambda: len(load.writes) >= 6)
            load.stop()
            load.join()
        self.assertEqual([load.waiting(1), load.waiting(2)], [0, 0])
        return load, [each for each in load.writes if each.home == 1]

    async def check(self, first: Any, second: Any, outcome: WriteOutcome, reason: str, is_repeated: bool) -> None:
        ends_at_timeout = outcome is WriteOutcome.UNKNOWN or reason.startswith("unreachable")
        load, writes = await self.run_load(first, second, 0.2 if ends_at_timeout else WAIT_S)
        for each in writes:
            self.assertEqual((each.outcome, each.retries > 0), (outcome, is_repeated))
            self.assertIn(reason, each.reason)
        commits = [each for each in load.writes if each.outcome is WriteOutcome.COMMITTED]
        self.assertEqual(len(load.commits), len(commits))
        self.assertEqual({each.seq for each in commits}, {7} if commits else set())

    async def test_acknowledged_write_is_committed(self) -> None:
        await self.check(self.node(COMMITTED), self.node(COMMITTED), WriteOutcome.COMMITTED, "", False)

    async def test_rejected_write_fails_without_retry(self) -> None:
        node = self.node(DETAIL % b"no-quorum")
        await self.check(node, self.node(COMMITTED), WriteOutcome.FAILED, "no-quorum: because", False)

    async def test_unreachable_node_is_skipped_and_write_fails_if_all_are(self) -> None:
        await self.check(self.nowhere(), self.node(COMMITTED), WriteOutcome.COMMITTED, "", False)
        await self.check(self.nowhere(), self.nowhere(), WriteOutcome.FAILED, "unreachable: ", False)

    async def test_unknown_outcome_is_retried_on_another_node(self) -> None:
        await self.check(self.node(None), self.node(COMMITTED), WriteOutcome.COMMITTED, "outcome-unknown", True)

    async def test_later_rejection_leaves_the_outcome_unknown(self) -> None:
        unknown, refused = self.node(DETAIL % b"outcome-unknown"), self.node(DETAIL % b"aborted")
        await self.check(unknown, refused, WriteOutcome.UNKNOWN, "because", True)

    def test_no_writes_are_scheduled_while_the_queue_is_full(self) -> None:
        load = DemoLoad({1: self.nowhere()})
        with mock.patch.multiple(demo_load, WAITING_MAX=0, WRITES_PER_S=1000.0):
            load.start()
            time.sleep(0.02)
            load.stop()
            load.join()
        self.assertEqual(load.writes, [])

    def test_created_selects_a_half_open_interval(self) -> None:
        load = DemoLoad({1: self.nowhere()})
        load.writes = [write(number, WriteOutcome.FAILED) for number in range(1, 6)]
        self.assertEqual([each.number for each in load.created(2.0, 4.0)], [2, 3])

    def test_longest_gap_includes_gaps_that_overlap_the_interval(self) -> None:
        load = DemoLoad({1: self.nowhere()})
        load.commits = [Commit(time_s, by) for time_s, by in [(1.0, 1), (2.0, 2), (4.0, 1), (4.5, 2), (9.0, 1)]]
        for begin_s, end_s, absent, gap_s in [
            (1.0, 2.0, 0, 1.0),
            (2.5, 3.0, 0, 2.0),  # overlaps the interval on both sides
            (4.0, 4.4, 0, 0.5),
            (1.0, 4.5, 1, 2.5),
            (5.0, 20.0, 0, 11.0),
            (0.0, 1.0, 0, 1.0),
            (20.0, 21.0, 0, 12.0),
            (0.0, 5.0, 2, 5.0),
        ]:
            self.assertEqual(load.longest_gap_s(begin_s, end_s, absent), gap_s, (begin_s, end_s, absent))
        load.commits = []
        self.assertEqual(load.longest_gap_s(1.0, 3.0), 2.0)


class ViewTests(unittest.TestCase):
    """Tests of the live display."""

    def view(self, out: Console) -> View:
        self.enterContext(mock.patch.multiple(demo_view, time=mock.Mock(monotonic=lambda: 100.5)))
        apis = {k: Api("http://127.0.0.1:1") for k in (2, 1)}
        watch = self.poller = StatusPoller(apis)
        members = [
            {"node_id": 1, "standing": "inactive", "kind": "freeze", "expected_ms": 4000, "remaining_ms": 2000},
            {"node_id": 2, "standing": "normal", "kind": None},
        ]
        old = [{**members[1], "node_id": 1}, {**members[1], "standing": "failed"}]
        for k, epoch, lines in [(1, 1, old), (2, 2, members)]:
            document = {"node_id": k, "epoch": epoch, "master": k, "committed": 70 + k, "members": lines}
            watch.samples[k] = StatusSample(100.0, document)
        load = DemoLoad(apis)
        load.commits = [Commit(100.0, 2)] * 5
        view = View(out, watch, load, (1, 2))
        view.processes[1] = "frozen"
        self.assertIsNone(watch.master())
        self.assertEqual(set(watch.fresh(100.0)), set())
        return view

    def test_terminal_shows_a_table(self) -> None:
        out = io.StringIO()
        view = self.view(Console(file=out, force_terminal=True, color_system=None, width=120))
        with view.shown():
            view.narrate("it happens")
        text = out.getvalue()
        self.assertIn("it happens", text)
        row = next(line for line in text.splitlines() if "frozen" in line)
        self.assertEqual(" ".join(row.split()), "1 frozen inactive 2.0s left 1 71 0 0")
        row = next(line for line in text.splitlines() if "starting" in line)
        self.assertEqual(" ".join(row.split()), "2 starting normal master 2 72 5 0")

    async def test_other_output_gets_a_line_only_when_a_state_changes(self) -> None:
        async def polled() -> None:
            count = polls.call_count
            await until(lambda: polls.call_count > count + 2)

        out = io.StringIO()
        view = self.view(Console(file=out, width=200))
        polls = self.enterContext(mock.patch.object(self.poller, "fresh", wraps=self.poller.fresh))
        member = self.poller.samples[2].document["members"][0]
        with mock.patch.object(demo_view, "LINE_EVERY_S", 0.01), view.shown():
            await polled()
            member["remaining_ms"] = 1000
            await polled()
            view.processes[2] = "running"
            await polled()
            member["standing"] = "failed"
            await polled()
            self.poller.samples = {}  # as after a stall of the demo itself
            await polled()
        self.assertEqual(
            [line.strip() for line in out.getvalue().splitlines()],
            [
                "[0.0 s] nodes: 1 inactive (frozen), 2 normal (starting, master)",
                "[0.0 s] nodes: 1 inactive (frozen), 2 normal (master)",
                "[0.0 s] nodes: 1 failed (frozen), 2 normal (master)",
            ],
        )

    async def test_closed_pipe_ends_the_line_thread_quietly_and_fails_the_next_print(self) -> None:
        reading, writing = os.pipe()
        os.close(reading)
        raised: list[object] = []
        with open(writing, "w", buffering=1) as closed, mock.patch.object(sys, "stdout", closed):
            view = self.view(console())
            with (
                mock.patch.object(threading, "excepthook", raised.append),
                mock.patch.object(demo_view, "LINE_EVERY_S", 0.01),
                view.shown(),
            ):
                await until(lambda: all(thread.name != "demo-lines" for thread in threading.enumerate()))
            self.assertRaises(BrokenPipeError, view.narrate, "x")
            discard(closed)
        self.assertEqual(raised, [])


def discard(stream: Any) -> None:
    """Redirect ``stream`` to /dev/null, so that its buffered data can be discarded."""
    nothing = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nothing, stream.fileno())
    os.close(nothing)

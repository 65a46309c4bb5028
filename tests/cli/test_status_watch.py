"""Tests of the live view of ``vbcast status --watch``, and of how it restores the terminal."""

import io
import json
import sys
from collections.abc import Callable
from typing import Any

from rich.console import Console
from twisted.internet import reactor
from twisted.trial import unittest

from tests import ROOT
from tests.api.fake_node import FakeNode
from tests.cli.cli_case import Child, CliCase
from tests.polling import until
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.api.http.app import HttpApi
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.diagnostics.status_watch import StatusScreen


class FakeApi:
    """A fake API client that returns a preset status, or is unreachable if the status is None."""

    def __init__(self, url: str, status: dict[str, Any] | None) -> None:
        self.url = url
        self.status = status
        self.while_polled: Callable[[], object] = lambda: None
        self.others: dict[str, FakeApi] = {}

    def for_address(self, address: str) -> FakeApi:
        return self.others[address]

    def get(self, path: str, wait_s: float | None = None) -> ApiResponse:
        self.while_polled()
        if self.status is None:
            raise CommandError("unreachable", f"cannot reach {self.url}")
        return ApiResponse(self.url, {}, json.dumps(self.status).encode(), changes=False)


class StatusScreenTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.now_s = 100.0
        self.nodes = [FakeApi(f"http://n{number}", {**FakeNode().status(), "performed": 0}) for number in (1, 2)]
        self.screen = StatusScreen(Failover(self.nodes), lambda: self.now_s)  # type: ignore[arg-type]

    def drawn(self) -> str:
        """Render the screen as text."""
        console = Console(file=io.StringIO(), width=200)
        with console.capture() as capture:
            console.print(self.screen.draw())
        return capture.get()

    def change(self, node_id: int, **facts: Any) -> None:
        """Override fields of one member in the status of every node."""
        for node in self.nodes:
            assert node.status is not None
            members = [{**each, **(facts if each["node_id"] == node_id else {})} for each in node.status["members"]]
            node.status = {**node.status, "members": members}

    def test_screen_shows_the_node_address_before_the_first_response(self) -> None:
        self.assertEqual(self.drawn(), "connecting to http://n1 ...\n")

    def test_screen_shows_master_and_members(self) -> None:
        self.screen.poll()
        lines = self.drawn().splitlines()
        self.assertEqual(lines[0], "master is node 1, epoch 1.1; 2 of 3 voters are needed")
        self.assertEqual(lines[4].split()[:3], ["*1", "n1", "normal"])
        self.assertIn("12 (3.4KiB)  web", lines[5])

    def test_failure_is_shown_with_its_explanation(self) -> None:
        self.screen.explain = lambda failed: failed.with_detail("it is waiting")
        for node in self.nodes:
            node.status = None
        self.screen.poll()
        self.assertEqual(self.drawn(), "it is waiting\n")

    def test_fault_has_no_countdown(self) -> None:
        self.change(2, fault="database")
        self.screen.poll()
        self.assertIn("fault: database", self.drawn())
        self.assertNotRegex(self.drawn(), "left|#")

    def test_catch_up_has_no_countdown(self) -> None:
        self.change(2, unplanned=True)
        self.screen.poll()
        self.assertIn("database catching up", self.drawn())
        self.assertNotRegex(self.drawn(), "left|#")

    def test_absence_countdown_runs_between_polls(self) -> None:
        """The polled status has 2.5 s of 4 s left."""
        self.screen.poll()
        for passed_s, done, left in ((0.0, 11, "2.5s left"), (1.5, 22, "1s left"), (9.0, 30, "expected back by now")):
            self.now_s = 100 + passed_s
            self.assertIn(f"[{'#' * done:.<30}] freeze, {left}", self.drawn())

    def test_catch_up_progress_is_relative_to_the_peak_backlog(self) -> None:
        for entries, done in ((400, 0), (100, 22), (0, 30)):
            self.change(3, standing="catching_up", queue_entries=entries)
            self.screen.poll()
            self.assertIn(f"[{'#' * done:.<30}] {entries} entries to go", self.drawn())

    def test_rate_covers_recent_seconds_and_resets_with_the_incarnation(self) -> None:
        self.screen.poll()
        self.assertIn("test: measuring the transaction rate; as node 1 (one) sees it", self.drawn())
        for _ in range(10):
            self.now_s += 1
            self.nodes[0].status["performed"] += 2000
            self.screen.poll()
        self.assertIn("test: 2 000 transactions/s; ", self.drawn())
        for _ in range(5):
            self.now_s += 1
            self.screen.poll()
        self.assertIn("test: 0 transactions/s; ", self.drawn())
        self.nodes[0].status |= {"incarnation": 2, "performed": 10}
        self.screen.poll()
        self.assertIn("measuring the transaction rate", self.drawn())

    def test_failover_stays_with_the_node_that_responds(self) -> None:
        self.screen.poll()
        self.nodes[0].status = None
        self.nodes[1].status["name"] = "two"
        self.screen.poll()
        self.assertIn("(two) sees it", self.drawn())
        self.assertNotIn("STALE", self.drawn())
        self.nodes[0].status = self.nodes[1].status
        self.screen.poll()
        self.assertIn("(two) sees it", self.drawn())

    def test_screen_switches_to_the_master_if_it_is_reachable(self) -> None:
        """Only the master knows the queue sizes."""
        first, second = self.nodes
        self.screen = StatusScreen(Failover([first]), lambda: self.now_s)  # type: ignore[arg-type]
        assert first.status is not None and second.status is not None
        first.others = {"n2:1": second}
        first.status |= {"master": 2, "http": [{"node_id": 2, "address": "n2:1"}]}
        second.status |= {"master": 2, "node_id": 2, "name": "two"}
        status, second.status = second.status, None
        for _ in range(2):
            self.screen.poll()
            self.assertIn("(one) sees it", self.drawn())
        second.status = status
        first.status["master"] = None
        self.screen.poll()
        first.status["master"] = 2
        self.screen.poll()
        self.screen.poll()
        self.assertIn("(two) sees it", self.drawn())

    def test_last_status_is_marked_stale_when_all_nodes_are_unreachable(self) -> None:
        self.screen.poll()
        self.nodes[0].status = self.nodes[1].status = None
        self.now_s += 7
        self.screen.poll()
        self.assertIn("\nSTALE: last updated 7s ago. cannot reach http://n", self.drawn())
        self.assertIn("master is node 1", self.drawn())

    def test_status_is_marked_stale_while_a_response_is_overdue(self) -> None:
        self.screen.poll()
        seen = []

        def wait() -> None:
            for passed_s in (0.5, 1.0):
                self.now_s += passed_s
                seen.append("STALE: last updated 2s ago. http://n1 has not responded yet" in self.drawn())

        self.nodes[0].while_polled = wait
        self.screen.poll()
        self.assertEqual(seen, [False, True])
        self.assertNotIn("STALE", self.drawn())


class TerminalTests(CliCase):
    """Tests that run the command as a process on a pseudo-terminal."""

    async def test_watch_fails_over_and_restores_the_terminal_on_exit(self) -> None:
        first = FakeNode()
        http = HttpApi(first, 1, reactor)
        port = reactor.listenTCP(0, http.site, interface="127.0.0.1")
        self.node.master = 3
        child = Child()
        nodes = f"http://127.0.0.1:{port.getHost().port},{self.url}"
        command = [
            sys.executable,
            "-m",
            "txvbcast.cli.main",
            "--node",
            nodes,
            "status",
            "--watch",
            "--interval",
            "50ms",
        ]
        environment = {"PYTHONPATH": str(ROOT), "TERM": "xterm"}
        process = reactor.spawnProcess(child, sys.executable, command, environment, str(ROOT), usePTY=True)
        self.addCleanup(lambda: None if child.done.called else process.signalProcess("KILL"))
        await until(lambda: b"master is node 1" in child.out)
        await port.stopListening()
        http.close()
        await until(lambda: b"master is node 3" in child.out)
        process.write(b"\x03")
        self.assertEqual(await child.done, 0)
        self.assertNotIn(b"Traceback", child.out)
        for on, off in ((b"\x1b[?1049h", b"\x1b[?1049l"), (b"\x1b[?25l", b"\x1b[?25h")):  # alternate screen, cursor
            self.assertEqual((child.out.count(on), child.out.count(off)), (1, 1))
            self.assertLess(child.out.index(on), child.out.index(off))

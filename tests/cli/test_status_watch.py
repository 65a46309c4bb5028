"""The page of ``vbcast status --watch``: what it shows of changing answers, and how it leaves the terminal."""

from __future__ import annotations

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
from tests.cli.test_commands import Child, CliCase, until
from txvbcast.api.http.app import HttpApi
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.failover import Failover
from txvbcast.cli.http_client import ApiResponse
from txvbcast.cli.status_watch import StatusScreen


class Node:
    """A node that the page asks: it says what it is told to, or does not answer."""

    def __init__(self, url: str, status: dict[str, Any] | None) -> None:
        self.url = url
        self.status = status
        self.while_asked: Callable[[], object] = lambda: None
        self.others: dict[str, Node] = {}

    def beside(self, address: str) -> Node:
        return self.others[address]

    def get(self, path: str, wait_s: float | None = None) -> ApiResponse:
        self.while_asked()
        if self.status is None:
            raise CommandError("unreachable", f"cannot reach {self.url}")
        return ApiResponse(self.url, {}, json.dumps(self.status).encode(), changes=False)


class PageTests(unittest.SynchronousTestCase):
    """What is drawn."""

    def setUp(self) -> None:
        self.now_s = 100.0
        self.nodes = [Node(f"http://n{number}", {**FakeNode().status(), "performed": 0}) for number in (1, 2)]
        self.page = StatusScreen(Failover(self.nodes), lambda: self.now_s)  # type: ignore[arg-type]

    def drawn(self) -> str:
        """The page as text."""
        console = Console(file=io.StringIO(), width=200)
        with console.capture() as capture:
            console.print(self.page.draw())
        return capture.get()

    def change(self, node_id: int, **facts: Any) -> None:
        """Have all nodes say that of a member from now on."""
        for node in self.nodes:
            assert node.status is not None
            members = [{**each, **(facts if each["node_id"] == node_id else {})} for each in node.status["members"]]
            node.status = {**node.status, "members": members}

    def test_before_an_answer(self) -> None:
        self.assertEqual(self.drawn(), "asking http://n1 ...\n")

    def test_members(self) -> None:
        self.page.ask()
        lines = self.drawn().splitlines()
        self.assertEqual(lines[0], "master is node 1, epoch 1.1; 2 of 3 voters are needed")
        self.assertEqual(lines[4].split()[:3], ["*1", "n1", "normal"])
        self.assertIn("12 (3.4KiB)  web", lines[5])

    def test_time_runs_on(self) -> None:
        """Between two answers, too: 2.5 s of 4 s are left when it comes."""
        self.page.ask()
        for passed_s, done, left in ((0.0, 11, "2.5s left"), (1.5, 22, "1s left"), (9.0, 30, "expected back by now")):
            self.now_s = 100 + passed_s
            self.assertIn(f"[{'#' * done:.<30}] freeze, {left}", self.drawn())

    def test_catching_up(self) -> None:
        """Its way is measured by what it lacked at most."""
        for entries, done in ((400, 0), (100, 22), (0, 30)):
            self.change(3, standing="catching_up", queue_entries=entries)
            self.page.ask()
            self.assertIn(f"[{'#' * done:.<30}] {entries} entries to go", self.drawn())

    def test_rate(self) -> None:
        """Of the last seconds, and of one life of one node."""
        self.page.ask()
        self.assertIn("test: transactions are being counted; as node 1 (one) sees it", self.drawn())
        for _ in range(10):
            self.now_s += 1
            self.nodes[0].status["performed"] += 2000
            self.page.ask()
        self.assertIn("test: 2 000 transactions/s; ", self.drawn())
        for _ in range(5):
            self.now_s += 1
            self.page.ask()
        self.assertIn("test: 0 transactions/s; ", self.drawn())
        self.nodes[0].status |= {"incarnation": 2, "performed": 10}
        self.page.ask()
        self.assertIn("are being counted", self.drawn())

    def test_another_node(self) -> None:
        """It stays with the one that answers."""
        self.page.ask()
        self.nodes[0].status = None
        self.nodes[1].status["name"] = "two"
        self.page.ask()
        self.assertIn("(two) sees it", self.drawn())
        self.assertNotIn("OLD", self.drawn())
        self.nodes[0].status = self.nodes[1].status
        self.page.ask()
        self.assertIn("(two) sees it", self.drawn())

    def test_master(self) -> None:
        """It is asked once it is known, if it can be, since only it knows what is owed."""
        first, second = self.nodes
        self.page = StatusScreen(Failover([first]), lambda: self.now_s)  # type: ignore[arg-type]
        assert first.status is not None and second.status is not None
        first.others = {"n2:1": second}
        first.status |= {"master": 2, "http": [{"node_id": 2, "address": "n2:1"}]}
        second.status |= {"master": 2, "node_id": 2, "name": "two"}
        status, second.status = second.status, None
        for _ in range(2):
            self.page.ask()
            self.assertIn("(one) sees it", self.drawn())
        second.status = status
        first.status["master"] = None
        self.page.ask()
        first.status["master"] = 2
        self.page.ask()
        self.page.ask()
        self.assertIn("(two) sees it", self.drawn())

    def test_old(self) -> None:
        """It says so, and why, and shows what it knows."""
        self.page.ask()
        self.nodes[0].status = self.nodes[1].status = None
        self.now_s += 7
        self.page.ask()
        self.assertIn("\nOLD: this is how it was 7s ago. cannot reach http://n", self.drawn())
        self.assertIn("master is node 1", self.drawn())

    def test_old_while_nobody_answers(self) -> None:
        """Who is asked is frozen, and the answer may come yet."""
        self.page.ask()
        seen = []

        def wait() -> None:
            for passed_s in (0.5, 1.0):
                self.now_s += passed_s
                seen.append("OLD: this is how it was 2s ago. http://n1 has not answered yet" in self.drawn())

        self.nodes[0].while_asked = wait
        self.page.ask()
        self.assertEqual(seen, [False, True])
        self.assertNotIn("OLD", self.drawn())


class TerminalTests(CliCase):
    """A process on a terminal of its own."""

    async def test_page(self) -> None:
        """It goes on at another node when this one has left, and leaves the terminal as it was."""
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
        for on, off in ((b"\x1b[?1049h", b"\x1b[?1049l"), (b"\x1b[?25l", b"\x1b[?25h")):  # another screen, no cursor
            self.assertEqual((child.out.count(on), child.out.count(off)), (1, 1))
            self.assertLess(child.out.index(on), child.out.index(off))

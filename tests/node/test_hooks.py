"""Hooks with real processes: what commands are told, in which order they run, and that they end."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import attrs
from twisted.internet import reactor as default_reactor
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent
from twisted.trial import unittest

from txvbcast.config import Config, HookConfig
from txvbcast.config.file import parse
from txvbcast.node import hook_process, hooks
from txvbcast.node.event_log import EventLog
from txvbcast.node.hooks import Hooks

reactor: Any = default_reactor

LEAST = """\
cluster: {name: rack, id: 6f1e}
node: {id: 1}
listen: {peer: "127.0.0.1:8410", client: "127.0.0.1:8411", http: "0.0.0.0:8412"}
members: [{id: 1, name: node1, peer: "127.0.0.1:8410"}, {id: 2, name: node2, peer: "127.0.0.1:8420"}]
data_dir: node1
insecure: true
"""

#: Writes down everything that a command gets.
REPORT = """\
import json, os, signal, sys
report = {
    "words": sys.argv[1:],
    "input": sys.stdin.read(),
    "environment": {name: value for name, value in os.environb.items()},
    "folder": os.getcwd(),
    "umask": os.umask(0),
    "files": {int(name) for name in os.listdir("/proc/self/fd")},
    "session": os.getsid(0) == os.getpid(),
    "ignored": [n for n in range(1, signal.NSIG) if n != signal.SIGXFSZ and signal.getsignal(n) == signal.SIG_IGN],
}
with open("report.new", "w") as file:
    file.write(repr(report))
os.rename("report.new", "report")
"""

PR_SET_CHILD_SUBREAPER = 36


def is_gone(pid: int) -> bool:
    """Whether there is no such process, or only what its parent has not looked at yet."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


class HooksCase(unittest.TestCase):
    """Hooks of node 1, without the node."""

    timeout = 60

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.members = {"node1": 1, "node2": 2}
        self.events = EventLog()

    def start(self, *configs: HookConfig) -> Hooks:
        """Have these hooks hear the events."""
        config: Config = attrs.evolve(parse(LEAST, "node.yaml"), hooks=configs)
        made = Hooks(config, self.members, reactor)
        made.start(self.events)
        self.addCleanup(made.stop)
        return made

    def sh(self, script: str, *events: str, **options: Any) -> HookConfig:
        """A hook that runs a script of the shell in this test's folder."""
        return HookConfig(events or ("*",), ("sh", "-c", script), folder=self.folder, **options)

    def tell(self, kind: str = "node_inactive", node_id: int = 2, reason: str = "", **facts: Any) -> None:
        """Let something happen."""
        self.events.add(kind, node_id, reason, 1.5, facts)

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition; the test's own timeout bounds it."""
        while not condition():
            await deferLater(reactor, 0.01)

    def lines(self, name: str = "out") -> list[str]:
        """The lines of a file in this test's folder."""
        path = self.folder / name
        return path.read_text().splitlines() if path.exists() else []

    async def counted(self, made: Hooks, **counters: int) -> dict[str, Any]:
        """Wait until the first hook has counted so; its document."""

        def first() -> dict[str, Any]:
            return dict(made.documents()[0])

        await self.until(lambda: first()["counters"] == {"done": 0, "dropped": 0, "failed": 0, **counters})
        return first()


class ChangedTests(HooksCase):
    """The configuration has others than before."""

    async def test_changed(self) -> None:
        """One that stays goes on counting; one that goes does what it has heard of, and is ended with the node."""
        stays = self.sh("echo stays >>out")
        made = self.start(stays, self.sh("echo goes >>out; sleep 1000"))
        self.tell()
        await self.until(lambda: sorted(self.lines()) == ["goes", "stays"])
        await self.counted(made, done=1)
        made.use([stays, self.sh("echo new >>out")])
        self.tell()
        await self.counted(made, done=2)
        await self.until(lambda: sorted(self.lines()) == ["goes", "new", "stays", "stays"])
        self.patch(hooks, "STOP_S", 0.0)


class ToldTests(HooksCase):
    """What a command gets."""

    async def report(self, **event: Any) -> dict[str, Any]:
        """What one gets for that event."""
        command = (sys.executable, "-c", REPORT, "$HOME", "a b; exit 1")
        self.start(HookConfig(("*",), command, folder=self.folder))
        self.tell(**event)
        path = self.folder / "report"
        await self.until(path.exists)
        report: dict[str, Any] = eval(path.read_text(), {})
        return report

    async def test_event(self) -> None:
        """As variables, and as JSON."""
        facts = {"change_kind": "freeze", "expected_ms": 3000, "seq": None, "loaded": True}
        report = await self.report(reason="it said: $(rm -rf /) 'ü'\n", **facts)
        told = {name.decode(): value.decode() for name, value in report["environment"].items() if b"VBCAST_" in name}
        self.assertEqual(
            {name: value for name, value in told.items() if not name.startswith("TXVBCAST")},
            {
                "VBCAST_CHANGE_KIND": "freeze",
                "VBCAST_EVENT": "node_inactive",
                "VBCAST_EXPECTED_MS": "3000",
                "VBCAST_ID": "1",
                "VBCAST_LOADED": "true",
                "VBCAST_NODE": "127.0.0.1:8412",
                "VBCAST_NODE_ID": "2",
                "VBCAST_NODE_NAME": "node2",
                "VBCAST_REASON": "it said: $(rm -rf /) 'ü'\n",
                "VBCAST_SEQ": "",
                "VBCAST_TIME_S": "1.5",
                "VBCAST_TOLD_BY": "1",
            },
        )
        event = {**self.events.since(0)[0], "node_name": "node2", "told_by": 1}
        self.assertEqual(json.loads(report["input"]), event)
        self.assertEqual(report["input"].count("\n"), 1)

    async def test_surroundings(self) -> None:
        """The node's environment without what is said to the node alone, and nothing that the node has open."""
        self.patch(os, "environ", os.environ)
        for name in ("NOTIFY_SOCKET", "VBCAST_SEQ", "VBCAST_HOOKS_TEST"):
            os.environ[name] = "of the node"
            self.addCleanup(os.environ.pop, name)
        os.environ["HOOKS_TEST"] = "kept"
        self.addCleanup(os.environ.pop, "HOOKS_TEST")
        with open(os.devnull) as file:
            os.set_inheritable(file.fileno(), True)
            report = await self.report()
        environment = report["environment"]
        self.assertEqual(environment[b"HOOKS_TEST"], b"kept")
        self.assertEqual({b"NOTIFY_SOCKET", b"VBCAST_SEQ", b"VBCAST_HOOKS_TEST"} & set(environment), set())
        self.assertEqual(report["words"], ["$HOME", "a b; exit 1"])
        self.assertEqual((report["folder"], report["umask"]), (str(self.folder), 0o022))
        self.assertEqual(len(report["files"]), 4, "its three pipes, and the folder that it lists")
        self.assertTrue(report["session"])
        self.assertEqual(report["ignored"], [signal.SIGPIPE], "which this Python itself ignores")

    async def test_odd_texts(self) -> None:
        """What no variable can hold, and what is too long for one."""
        report = await self.report(reason="a\0b\udcff", source="x" * 1_000_000)
        self.assertEqual(report["environment"][b"VBCAST_REASON"], "a\N{REPLACEMENT CHARACTER}b?".encode())
        self.assertEqual(len(report["environment"][b"VBCAST_SOURCE"]), hook_process.VARIABLE_CHARS_MAX)
        self.assertEqual(json.loads(report["input"])["source"], "x" * 1_000_000)

    async def test_former_member(self) -> None:
        """Its name is still known."""
        self.start(self.sh("echo $VBCAST_NODE_NAME >>out"))
        self.tell("member_added")
        del self.members["node2"]
        self.tell("member_removed")
        self.tell("quorum_lost", 0)
        await self.until(lambda: len(self.lines()) == 3)
        self.assertEqual(self.lines(), ["node2", "node2", ""])


class ChoiceTests(HooksCase):
    """Which events a command is run for."""

    async def test_kinds_and_members(self) -> None:
        note = "echo $VBCAST_EVENT $VBCAST_NODE_ID >>"
        self.start(
            self.sh(f"{note}all"),
            self.sh(f"{note}some", "node_normal", "node_failed"),
            self.sh(f"{note}own", member=1),
        )
        told = [("node_inactive", 1), ("node_normal", 2), ("quorum_lost", 0), ("node_failed", 2)]
        for kind, node_id in told:
            self.tell(kind, node_id)
        await self.until(lambda: len(self.lines("all")) == len(told))
        await self.until(lambda: len(self.lines("some")) == 2 and self.lines("own"))
        self.assertEqual(self.lines("all"), [f"{kind} {node_id}" for kind, node_id in told])
        self.assertEqual(self.lines("some"), ["node_normal 2", "node_failed 2"])
        self.assertEqual(self.lines("own"), ["node_inactive 1"])


class OrderTests(HooksCase):
    """One event after the other, and no hook for another."""

    async def test_order(self) -> None:
        """A command begins when the one before has ended."""
        made = self.start(self.sh("echo begin $VBCAST_ID >>out; [ $VBCAST_ID != 1 ] || sleep 0.3; echo end >>out"))
        for _ in range(3):
            self.tell()
        await self.counted(made, done=3)
        self.assertEqual(self.lines(), ["begin 1", "end", "begin 2", "end", "begin 3", "end"])

    async def test_slow_neighbour(self) -> None:
        self.patch(hooks, "STOP_S", 0.0)
        made = self.start(self.sh("echo $$ >pid; sleep 100"), self.sh("echo $VBCAST_ID >>out"))
        for _ in range(3):
            self.tell()
        await self.until(lambda: self.lines() == ["1", "2", "3"])
        slow = made.documents()[0]
        self.assertEqual((slow["running"], slow["waiting"], slow["problem"]), (True, 2, ""))

    async def test_too_slow(self) -> None:
        """What is dropped is the oldest; it is counted, and logged once at the beginning and once at the end."""
        self.patch(hooks, "WAITING_MAX", 2)
        made = self.start(self.sh("echo $VBCAST_ID >>out; while [ ! -e go ]; do sleep 0.05; done"))
        self.tell()
        await self.until(self.lines)
        with capturedLogs() as logged:
            for _ in range(5):
                self.tell()
            self.assertEqual(made.documents()[0]["counters"], {"done": 0, "dropped": 3, "failed": 0})
            (self.folder / "go").touch()
            await self.counted(made, done=3, dropped=3)
            await self.until(lambda: len(logged) == 2)
        self.assertEqual(self.lines(), ["1", "5", "6"])
        said = [str(formatEvent(each)) for each in logged]
        self.assertIn("hooks[0] (sh) is too slow: 2 events wait, and the oldest are dropped", said[0])
        self.assertIn("hooks[0] (sh) was not run for 3 events", said[1])


class EndTests(HooksCase):
    """Every command ends, with all that it has started."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(hook_process, "GRACE_S", 2.0)

    def pids(self) -> list[int]:
        """The processes that have written their ids down."""
        return [int(line) for line in self.lines("pids")]

    async def test_timeout(self) -> None:
        """SIGTERM reaches everybody, and each has its time to end."""
        child = "trap 'sleep 0.3; echo cleared >>out; exit' TERM; echo $$ >>pids; while :; do sleep 0.05; done"
        made = self.start(self.sh(f'echo $$ >>pids; sh -c "{child.replace("$$", chr(92) + "$$")}"', timeout_s=2.0))
        self.tell()
        document = await self.counted(made, failed=1)
        self.assertIn("it had not ended after 2s", document["problem"])
        self.assertEqual(self.lines(), ["cleared"])
        self.assertEqual([is_gone(pid) for pid in self.pids()], [True, True])

    async def test_node_that_stood_still(self) -> None:
        """As with its host: the command could do no more in that time than the node."""
        made = self.start(self.sh("echo $$ >>pids; sleep 1.5", timeout_s=1.0))
        self.tell()
        await self.until(self.pids)
        time.sleep(1.4)
        await self.counted(made, done=1)

    async def test_deaf(self) -> None:
        """What does not heed SIGTERM is killed, its children too."""
        made = self.start(self.sh("trap '' TERM; echo $$ >>pids; sleep 100 & echo $! >>pids; wait", timeout_s=2.0))
        self.tell()
        await self.counted(made, failed=1)
        self.assertEqual(len(self.pids()), 2)
        await self.until(lambda: all(map(is_gone, self.pids())))

    async def test_background(self) -> None:
        """What is left running in the background belongs to the command, and is ended with it."""
        made = self.start(self.sh("sleep 100 >/dev/null 2>&1 & echo $! >>pids", timeout_s=2.0))
        self.tell()
        document = await self.counted(made, failed=1)
        self.assertEqual(document["problem"], "it had not ended after 2s")
        self.assertEqual([is_gone(pid) for pid in self.pids()], [True])

    async def test_other_session(self) -> None:
        """What gets a session of its own stays, and nobody waits for its pipes."""
        made = self.start(self.sh("setsid sh -c 'echo $$ >>pids; exec sleep 100' & while [ ! -e pids ]; do :; done"))
        self.tell()
        await self.counted(made, done=1)
        (pid,) = self.pids()
        self.assertFalse(is_gone(pid))
        os.kill(pid, signal.SIGKILL)

    async def test_orphans_of_the_first_process(self) -> None:
        """In a container the node may be the one that inherits them."""
        libc = ctypes.CDLL(None)
        libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self.addCleanup(libc.prctl, PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        made = self.start(self.sh("sleep 0.3 & echo $! >>pids"))
        self.tell()
        await self.counted(made, done=1)
        self.assertFalse(Path(f"/proc/{self.pids()[0]}").exists())

    async def test_without_sigchld(self) -> None:
        """As in a program that runs the reactor without signal handlers."""
        handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self.addCleanup(signal.signal, signal.SIGCHLD, handler)
        made = self.start(self.sh("exec <&- >&- 2>&-; sleep 0.2"))
        self.tell()
        await self.counted(made, done=1)

    async def test_stop(self) -> None:
        """Events that wait are still told, and commands end by themselves if they are quick."""
        made = self.start(self.sh("sleep 0.1; echo $VBCAST_ID >>out"))
        for _ in range(3):
            self.tell()
        await made.stop()
        self.assertEqual(self.lines(), ["1", "2", "3"])
        self.tell()
        self.assertEqual(made.documents()[0]["waiting"], 0)

    async def test_stop_of_a_long_one(self) -> None:
        """It is ended, and what waits behind it is dropped and logged."""
        self.patch(hooks, "STOP_S", 0.5)
        made = self.start(self.sh("echo $$ >>pids; sleep 100"))
        self.tell()
        self.tell()
        await self.until(self.pids)
        with capturedLogs() as logged:
            await made.stop()
        self.assertEqual([is_gone(pid) for pid in self.pids()], [True])
        said = "; ".join(str(formatEvent(each)) for each in logged)
        self.assertIn("node 2 (event 1): the node has stopped before it ended", said)
        self.assertIn("was not run for 1 events", said)

    async def test_stop_at_once(self) -> None:
        """A command that has hardly begun has no process group yet."""
        self.patch(hooks, "STOP_S", 0.0)
        made = self.start(self.sh("sleep 100"))
        self.tell()
        await self.until(lambda: made.documents()[0]["running"])
        await made.stop()
        self.assertEqual(made.documents()[0]["counters"]["failed"], 1)


class FailureTests(HooksCase):
    """What an operator sees of commands that fail."""

    @contextlib.contextmanager
    def logged(self) -> Iterator[list[str]]:
        """The lines that are logged inside."""
        lines: list[str] = []
        with capturedLogs() as events:
            yield lines
        lines += [str(formatEvent(event)) for event in events]

    async def test_failure(self) -> None:
        """It is logged with what was printed, as text, and shown until the command goes well."""
        made = self.start(self.sh("printf 'one\\n\\033[31mtwo\\n'; [ -e good ] || { echo three >&2; exit 3; }"))
        with self.logged() as lines:
            self.tell()
            document = await self.counted(made, failed=1)
        failed = "hooks[0] (sh) has failed on node_inactive of node 2 (event 1): it ended with exit code 3"
        self.assertEqual(lines, [f"{failed}; it has printed 'one\\n\\x1b[31mtwo\\nthree'"])
        self.assertEqual(document["problem"], "it ended with exit code 3: three")
        self.assertIsInstance(document["problem_ms"], int)
        (self.folder / "good").touch()
        self.tell()
        document = await self.counted(made, failed=1, done=1)
        self.assertEqual((document["problem"], document["problem_ms"]), ("", None))

    async def test_signal(self) -> None:
        made = self.start(self.sh("kill -9 $$"))
        self.tell()
        self.assertEqual((await self.counted(made, failed=1))["problem"], "it was ended by signal 9")

    async def test_endless_output(self) -> None:
        """It is read slowly, so that the node has time for its own work, and only its end is kept."""
        made = self.start(self.sh("head -c 1000000 /dev/zero | tr '\\0' x; echo; echo end; exit 1"))
        with self.logged() as lines:
            self.tell()
            await self.counted(made, failed=1)
        (line,) = lines
        self.assertTrue(line.endswith("xxx\\nend'"), line[-40:])
        self.assertLess(len(line), hook_process.PRINTED_BYTES_MAX + 200)

    async def test_programs_that_are_not_there(self) -> None:
        """They are named at the start, and run all the same: they may come."""
        (self.folder / "text").write_text("#!/bin/sh\n")
        programs = ("no-such-program", "/no/such", "./text", ".", "./later")
        with self.logged() as lines:
            made = self.start(*[HookConfig(("*",), (program,), folder=self.folder) for program in programs])
        self.assertEqual(
            lines,
            [
                f"{flaw}; it is tried all the same when something happens"
                for flaw in (
                    "hooks[0].command: there is no program 'no-such-program' in PATH",
                    "hooks[1].command: there is no program '/no/such'",
                    f"hooks[2].command: '{self.folder}/./text' is not a file that can be executed",
                    "hooks[3].command: there is no program '.' in PATH",
                    f"hooks[4].command: there is no program '{self.folder}/./later'",
                )
            ],
        )
        self.assertEqual([document["problem"] == "" for document in made.documents()], [False] * 5)
        (self.folder / "later").write_text("#!/bin/sh\n")
        (self.folder / "later").chmod(0o755)
        self.tell()
        await self.until(lambda: not any(document["running"] or document["waiting"] for document in made.documents()))
        missing = (
            f"it ended with exit code 127: no-such-program cannot be run in {self.folder}: No such file or directory"
        )
        problems = [document["problem"] for document in made.documents()]
        self.assertEqual((problems[0], problems[4]), (missing, ""))
        self.assertIn("it ended with exit code 126: ./text cannot be run", str(problems[2]))

    async def test_cannot_be_started(self) -> None:
        """As when the node was upgraded in place, and its Python has gone."""
        self.patch(sys, "executable", "/no/such/python")
        made = self.start(self.sh("exit 0"))
        self.tell()
        self.tell()
        document = await self.counted(made, failed=2)
        self.assertIn("it cannot be started: ", document["problem"])
        self.assertIn("No such file or directory: '/no/such/python'", document["problem"])

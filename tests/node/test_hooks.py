"""Tests of hooks with real processes: their input, their order and their termination."""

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

from tests.tiers import extended
from txvbcast.config import Config, HookConfig
from txvbcast.config.file import parse
from txvbcast.node.event_log import EventLog
from txvbcast.node.processes import command_process, hooks
from txvbcast.node.processes.hooks import Hooks

reactor: Any = default_reactor

MINIMAL_CONFIG = """\
cluster: {name: rack, id: 6f1e}
node: {id: 1}
listen: {peer: "127.0.0.1:8410", client: "127.0.0.1:8411", http: "0.0.0.0:8412"}
members: [{id: 1, name: node1, peer: "127.0.0.1:8410"}, {id: 2, name: node2, peer: "127.0.0.1:8420"}]
data_dir: node1
insecure: true
"""

#: A script that records everything that a command receives.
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
    """Return whether a process has exited, counting a zombie as exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:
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
        """Start these hooks, subscribed to ``self.events``."""
        config: Config = attrs.evolve(parse(MINIMAL_CONFIG, "node.yaml"), hooks=configs)
        started = Hooks(config, self.members, reactor)
        started.start(self.events)
        self.addCleanup(started.stop)
        return started

    def sh(self, script: str, *events: str, **options: Any) -> HookConfig:
        """Return a hook that runs a shell script in this test's folder."""
        return HookConfig(events or ("*",), ("sh", "-c", script), folder=self.folder, **options)

    def emit(self, kind: str = "node_inactive", node_id: int = 2, reason: str = "", **facts: Any) -> None:
        """Emit an event."""
        self.events.add({"kind": kind, "node_id": node_id, "reason": reason, **facts}, 1.5)

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition; the test's own timeout limits the wait."""
        while not condition():
            await deferLater(reactor, 0.01)

    def lines(self, name: str = "out") -> list[str]:
        """Return the lines of a file in this test's folder."""
        path = self.folder / name
        return path.read_text().splitlines() if path.exists() else []

    async def counted(self, started: Hooks, **counters: int) -> dict[str, Any]:
        """Wait until the first hook's counters have these values, and return its JSON object."""

        def first() -> dict[str, Any]:
            return dict(started.documents()[0])

        await self.until(lambda: first()["counters"] == {"done": 0, "dropped": 0, "failed": 0, **counters})
        return first()


@extended
class ReloadTests(HooksCase):
    async def test_kept_hook_keeps_its_counters_and_removed_hook_finishes_its_events(self) -> None:
        stays = self.sh("echo stays >>out")
        started = self.start(stays, self.sh("echo goes >>out; sleep 1000"))
        self.emit()
        await self.until(lambda: sorted(self.lines()) == ["goes", "stays"])
        await self.counted(started, done=1)
        started.use([stays, self.sh("echo new >>out")], ["", ""])
        self.emit()
        await self.counted(started, done=2)
        await self.until(lambda: sorted(self.lines()) == ["goes", "new", "stays", "stays"])
        self.patch(hooks, "STOP_S", 0.0)


class CommandInputTests(HooksCase):
    async def report(self, **event: Any) -> dict[str, Any]:
        """Run a command for this event, and return its record of what it received."""
        command = (sys.executable, "-c", REPORT, "$HOME", "a b; exit 1")
        self.start(HookConfig(("*",), command, folder=self.folder))
        self.emit(**event)
        path = self.folder / "report"
        await self.until(path.exists)
        report: dict[str, Any] = eval(path.read_text(), {})
        return report

    async def test_event_is_passed_as_variables_and_as_json(self) -> None:
        facts = {"change_kind": "freeze", "expected_ms": 3000, "seq": None, "loaded": True}
        report = await self.report(reason="it said: $(rm -rf /) 'ü'\n", **facts)
        emitted = {name.decode(): value.decode() for name, value in report["environment"].items() if b"VBCAST_" in name}
        self.assertEqual(
            {name: value for name, value in emitted.items() if not name.startswith("TXVBCAST")},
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

    async def test_command_inherits_the_environment_but_no_node_variables_or_files(self) -> None:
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

    async def test_unrepresentable_and_overlong_values_are_sanitized_in_variables(self) -> None:
        report = await self.report(reason="a\0b\udcff", source="x" * 1_000_000)
        self.assertEqual(report["environment"][b"VBCAST_REASON"], "a\N{REPLACEMENT CHARACTER}b?".encode())
        self.assertEqual(len(report["environment"][b"VBCAST_SOURCE"]), command_process.VARIABLE_CHARS_MAX)
        self.assertEqual(json.loads(report["input"])["source"], "x" * 1_000_000)

    async def test_name_of_a_removed_member_is_still_passed(self) -> None:
        self.start(self.sh("echo $VBCAST_NODE_NAME >>out"))
        self.emit("member_added")
        del self.members["node2"]
        self.emit("member_removed")
        self.emit("quorum_lost", 0)
        await self.until(lambda: len(self.lines()) == 3)
        self.assertEqual(self.lines(), ["node2", "node2", ""])


class FilterTests(HooksCase):
    async def test_hook_runs_only_for_its_event_kinds_and_member(self) -> None:
        note = "echo $VBCAST_EVENT $VBCAST_NODE_ID >>"
        self.start(
            self.sh(f"{note}all"),
            self.sh(f"{note}some", "node_normal", "node_failed"),
            self.sh(f"{note}own", member=1),
        )
        emitted = [("node_inactive", 1), ("node_normal", 2), ("quorum_lost", 0), ("node_failed", 2)]
        for kind, node_id in emitted:
            self.emit(kind, node_id)
        await self.until(lambda: len(self.lines("all")) == len(emitted))
        await self.until(lambda: len(self.lines("some")) == 2 and self.lines("own"))
        self.assertEqual(self.lines("all"), [f"{kind} {node_id}" for kind, node_id in emitted])
        self.assertEqual(self.lines("some"), ["node_normal 2", "node_failed 2"])
        self.assertEqual(self.lines("own"), ["node_inactive 1"])


class OrderTests(HooksCase):
    """Each hook runs for one event at a time, independently of the other hooks."""

    async def test_command_starts_after_the_previous_one_exits(self) -> None:
        started = self.start(self.sh("echo begin $VBCAST_ID >>out; [ $VBCAST_ID != 1 ] || sleep 0.3; echo end >>out"))
        for _ in range(3):
            self.emit()
        await self.counted(started, done=3)
        self.assertEqual(self.lines(), ["begin 1", "end", "begin 2", "end", "begin 3", "end"])

    async def test_slow_hook_does_not_delay_another(self) -> None:
        self.patch(hooks, "STOP_S", 0.0)
        started = self.start(self.sh("echo $$ >pid; sleep 100"), self.sh("echo $VBCAST_ID >>out"))
        for _ in range(3):
            self.emit()
        await self.until(lambda: self.lines() == ["1", "2", "3"])
        slow = started.documents()[0]
        self.assertEqual((slow["running"], slow["waiting"], slow["problem"]), (True, 2, ""))

    async def test_full_queue_drops_counts_and_logs_the_oldest_events(self) -> None:
        self.patch(hooks, "WAITING_MAX", 2)
        started = self.start(self.sh("echo $VBCAST_ID >>out; while [ ! -e go ]; do sleep 0.05; done"))
        self.emit()
        await self.until(self.lines)
        with capturedLogs() as logged:
            for _ in range(5):
                self.emit()
            self.assertEqual(started.documents()[0]["counters"], {"done": 0, "dropped": 3, "failed": 0})
            (self.folder / "go").touch()
            await self.counted(started, done=3, dropped=3)
            await self.until(lambda: len(logged) == 2)
        self.assertEqual(self.lines(), ["1", "5", "6"])
        messages = [str(formatEvent(each)) for each in logged]
        self.assertIn("hooks[0] (sh) is too slow: 2 events are queued; dropping the oldest", messages[0])
        self.assertIn("hooks[0] (sh) skipped 3 events", messages[1])


@extended
class TerminationTests(HooksCase):
    """Every command terminates, together with all processes that it started."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(command_process, "GRACE_S", 2.0)

    def pids(self) -> list[int]:
        """Return the process IDs that the commands have recorded."""
        return [int(line) for line in self.lines("pids")]

    async def test_timeout_sends_sigterm_to_the_group_and_waits_for_cleanup(self) -> None:
        child = "trap 'sleep 0.3; echo cleared >>out; exit' TERM; echo $$ >>pids; while :; do sleep 0.05; done"
        started = self.start(self.sh(f'echo $$ >>pids; sh -c "{child.replace("$$", chr(92) + "$$")}"', timeout_s=2.0))
        self.emit()
        document = await self.counted(started, failed=1)
        self.assertIn("timed out after 2s", document["problem"])
        self.assertEqual(self.lines(), ["cleared"])
        self.assertEqual([is_gone(pid) for pid in self.pids()], [True, True])

    async def test_pause_of_the_node_does_not_count_towards_the_timeout(self) -> None:
        """If the whole host is paused, the command cannot make progress either."""
        started = self.start(self.sh("echo $$ >>pids; sleep 1.5", timeout_s=1.0))
        self.emit()
        await self.until(self.pids)
        time.sleep(1.4)
        await self.counted(started, done=1)

    async def test_command_that_ignores_sigterm_is_killed_with_its_children(self) -> None:
        started = self.start(self.sh("trap '' TERM; echo $$ >>pids; sleep 100 & echo $! >>pids; wait", timeout_s=2.0))
        self.emit()
        await self.counted(started, failed=1)
        self.assertEqual(len(self.pids()), 2)
        await self.until(lambda: all(map(is_gone, self.pids())))

    async def test_background_process_is_terminated_with_the_command(self) -> None:
        started = self.start(self.sh("sleep 100 >/dev/null 2>&1 & echo $! >>pids", timeout_s=2.0))
        self.emit()
        document = await self.counted(started, failed=1)
        self.assertEqual(document["problem"], "timed out after 2s, because it left a child process running")
        self.assertEqual([is_gone(pid) for pid in self.pids()], [True])

    async def test_process_in_another_session_survives_and_is_not_awaited(self) -> None:
        started = self.start(self.sh("setsid sh -c 'echo $$ >>pids; exec sleep 100' & while [ ! -e pids ]; do :; done"))
        self.emit()
        await self.counted(started, done=1)
        (pid,) = self.pids()
        self.assertFalse(is_gone(pid))
        os.kill(pid, signal.SIGKILL)

    async def test_inherited_orphans_are_reaped(self) -> None:
        """In a container, the node may be the process that inherits orphans."""
        libc = ctypes.CDLL(None)
        libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self.addCleanup(libc.prctl, PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        started = self.start(self.sh("sleep 0.3 & echo $! >>pids"))
        self.emit()
        await self.counted(started, done=1)
        self.assertFalse(Path(f"/proc/{self.pids()[0]}").exists())

    async def test_exit_is_detected_without_a_sigchld_handler(self) -> None:
        """An embedding application may run the reactor without signal handlers."""
        handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self.addCleanup(signal.signal, signal.SIGCHLD, handler)
        started = self.start(self.sh("exec <&- >&- 2>&-; sleep 0.2"))
        self.emit()
        await self.counted(started, done=1)

    async def test_stop_processes_queued_events_and_ignores_new_ones(self) -> None:
        started = self.start(self.sh("sleep 0.1; echo $VBCAST_ID >>out"))
        for _ in range(3):
            self.emit()
        await started.stop()
        self.assertEqual(self.lines(), ["1", "2", "3"])
        self.emit()
        self.assertEqual(started.documents()[0]["waiting"], 0)

    async def test_stop_terminates_a_long_command_and_logs_dropped_events(self) -> None:
        self.patch(hooks, "STOP_S", 0.5)
        started = self.start(self.sh("echo $$ >>pids; sleep 100"))
        self.emit()
        self.emit()
        await self.until(self.pids)
        with capturedLogs() as logged:
            await started.stop()
        self.assertEqual([is_gone(pid) for pid in self.pids()], [True])
        messages = "; ".join(str(formatEvent(each)) for each in logged)
        self.assertIn("node 2 (event 1): terminated because the node stopped", messages)
        self.assertIn("skipped 1 events", messages)

    async def test_stop_terminates_a_command_that_has_no_process_group_yet(self) -> None:
        self.patch(hooks, "STOP_S", 0.0)
        started = self.start(self.sh("sleep 100"))
        self.emit()
        await self.until(lambda: started.documents()[0]["running"])
        await started.stop()
        self.assertEqual(started.documents()[0]["counters"]["failed"], 1)


class FailureTests(HooksCase):
    """Tests of how failed commands are reported to the operator."""

    @contextlib.contextmanager
    def logged(self) -> Iterator[list[str]]:
        """Collect the lines that are logged inside the block."""
        lines: list[str] = []
        with capturedLogs() as events:
            yield lines
        lines += [str(formatEvent(event)) for event in events]

    async def test_failure_is_logged_with_its_output_and_shown_until_a_success(self) -> None:
        started = self.start(self.sh("printf 'one\\n\\033[31mtwo\\n'; [ -e good ] || { echo three >&2; exit 3; }"))
        with self.logged() as lines:
            self.emit()
            document = await self.counted(started, failed=1)
        failed = "hooks[0] (sh) failed on node_inactive of node 2 (event 1): exited with code 3"
        self.assertEqual(lines, [f"{failed}; output: 'one\\n\\x1b[31mtwo\\nthree'"])
        self.assertEqual(document["problem"], "exited with code 3; output: three")
        self.assertIsInstance(document["problem_ms"], int)
        (self.folder / "good").touch()
        self.emit()
        document = await self.counted(started, failed=1, done=1)
        self.assertEqual((document["problem"], document["problem_ms"]), ("", None))

    async def test_termination_by_a_signal_is_reported(self) -> None:
        started = self.start(self.sh("kill -9 $$"))
        self.emit()
        self.assertEqual((await self.counted(started, failed=1))["problem"], "terminated by signal 9")

    async def test_only_the_end_of_a_large_output_is_kept(self) -> None:
        started = self.start(self.sh("head -c 1000000 /dev/zero | tr '\\0' x; echo; echo end; exit 1"))
        with self.logged() as lines:
            self.emit()
            await self.counted(started, failed=1)
        (line,) = lines
        self.assertTrue(line.endswith("xxx\\nend'"), line[-40:])
        self.assertLess(len(line), command_process.PRINTED_BYTES_MAX + 200)

    async def test_missing_programs_are_reported_at_startup_and_still_tried(self) -> None:
        (self.folder / "text").write_text("#!/bin/sh\n")
        programs = ("no-such-program", "/no/such", "./text", ".", "./later")
        with self.logged() as lines:
            started = self.start(*[HookConfig(("*",), (program,), folder=self.folder) for program in programs])
        self.assertEqual(
            lines,
            [
                f"{flaw}; the hook will still be tried on each event"
                for flaw in (
                    "hooks[0].command: program 'no-such-program' not found in PATH",
                    "hooks[1].command: program '/no/such' does not exist",
                    f"hooks[2].command: '{self.folder}/./text' is not an executable file",
                    "hooks[3].command: program '.' not found in PATH",
                    f"hooks[4].command: program '{self.folder}/./later' does not exist",
                )
            ],
        )
        self.assertEqual([document["problem"] == "" for document in started.documents()], [False] * 5)
        (self.folder / "later").write_text("#!/bin/sh\n")
        (self.folder / "later").chmod(0o755)
        self.emit()
        await self.until(
            lambda: not any(document["running"] or document["waiting"] for document in started.documents())
        )
        missing = (
            f"exited with code 127; output: cannot run no-such-program in {self.folder}: No such file or directory"
        )
        problems = [document["problem"] for document in started.documents()]
        self.assertEqual((problems[0], problems[4]), (missing, ""))
        self.assertIn("exited with code 126; output: cannot run ./text", str(problems[2]))

    async def test_failure_to_spawn_is_reported(self) -> None:
        """This happens when an in-place upgrade has removed the node's Python."""
        self.patch(sys, "executable", "/no/such/python")
        started = self.start(self.sh("exit 0"))
        self.emit()
        self.emit()
        document = await self.counted(started, failed=2)
        self.assertIn("cannot start the command: ", document["problem"])
        self.assertIn("No such file or directory: '/no/such/python'", document["problem"])

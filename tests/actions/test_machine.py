"""Tests of the real processes and files behind the commands of actions."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread
from twisted.logger import capturedLogs
from twisted.trial import unittest

from tests import ROOT
from tests.node.test_hooks import is_gone
from tests.polling import until
from txvbcast.actions.machine import LocalMachine
from txvbcast.node.processes.command_process import PRINTED_BYTES_MAX, CommandSpec, ProcessResult
from txvbcast.store import corrupt_files
from txvbcast.wire.actions import (
    INPUT_BYTES_MAX,
    Attempts,
    HostReport,
    HostState,
    ProposeRun,
    ReportLoss,
    RunRequest,
    StartedCheck,
    encode_command,
)

#: A node that crashes as soon as it has started a command with the largest input.
CRASHING_NODE = """\
import os, sys
from pathlib import Path
from twisted.internet import reactor
from txvbcast.node.processes.command_process import CommandProcess, CommandSpec
from txvbcast.wire.actions import INPUT_BYTES_MAX
words = ("sh", "-c", "wc -c > size.new; mv size.new size")
CommandProcess(reactor, CommandSpec(words, Path(sys.argv[1]), 30, bytes(INPUT_BYTES_MAX), {}), print).start()
os._exit(0)
"""


class MachineTests(unittest.TestCase):
    timeout = 60

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.machine = LocalMachine(reactor, self.folder)

    def start(self, script: str, stdin: bytes = b"", **options: Any) -> Deferred[ProcessResult]:
        ended: Deferred[ProcessResult] = Deferred()
        self.machine.start(
            "a", CommandSpec(("sh", "-c", script), self.folder, 30, stdin, {}, **options), ended.callback
        )
        return ended

    async def pid(self) -> int:
        """Wait until a command has written a process ID to the file ``pid``, and return it."""
        path = self.folder / "pid"
        await until(lambda: path.exists() and path.read_text().endswith("\n"))
        return int(path.read_text())

    async def test_largest_input_arrives_whole_and_may_be_ignored(self) -> None:
        content = bytes(INPUT_BYTES_MAX)
        self.assertEqual(await self.start("wc -c", content), ProcessResult("", str(len(content)), 0))
        self.assertEqual(await self.start("exit 3", content), ProcessResult("exited with code 3", "", 3))

    async def test_command_that_outlives_a_crashed_node_reads_its_whole_input(self) -> None:
        await deferToThread(subprocess.run, [sys.executable, "-c", CRASHING_NODE, self.folder], cwd=ROOT, check=True)
        await until((self.folder / "size").exists)
        self.assertEqual(int((self.folder / "size").read_text()), INPUT_BYTES_MAX)

    async def test_command_that_prints_too_much_is_terminated(self) -> None:
        result = await self.start("yes | head -c 100000000", output_bytes_max=8192)
        self.assertEqual((result.problem, result.exit_status), ("printed more than 8KiB", None))
        self.assertLessEqual(len(result.printed), PRINTED_BYTES_MAX)

    async def test_next_command_kills_one_that_a_crashed_node_left_running(self) -> None:
        left = self.start("sleep 1000 & echo $! > pid; wait")
        child = await self.pid()
        self.assertEqual((await self.start("true")).problem, "")
        self.assertEqual((await left).problem, "terminated by signal 9")
        self.assertTrue(is_gone(child))

    async def test_next_command_neither_awaits_nor_kills_a_daemon(self) -> None:
        await self.start("setsid sh -c 'echo $$ > pid; until [ -e done ]; do sleep 0.1; done' >&- 2>&- <&- &")
        daemon = await self.pid()
        self.addCleanup(until, lambda: is_gone(daemon))
        self.addCleanup((self.folder / "done").touch)
        self.assertEqual((await self.start("true")).problem, "")
        self.assertFalse(is_gone(daemon))

    async def test_last_report_of_each_action_is_loaded_and_a_corrupt_one_is_ignored(self) -> None:
        self.assertEqual((self.machine.load(), list(self.folder.iterdir())), ({}, []))
        report = HostReport("r", 1, 1, 0, HostState.APPLIED)
        await self.machine.save("a.b", HostReport("r", 1, 1, 0, HostState.CHECKED))
        await self.machine.save("a.b", report)
        (self.folder / "actions/c.report").write_bytes(b"\x00")
        with capturedLogs() as logged:
            self.assertEqual(LocalMachine(reactor, self.folder).load(), {"a.b": report})
        self.assertEqual(len(logged), 1)

    async def test_attempts_are_saved_without_changing_the_file_that_older_versions_read(self) -> None:
        report, attempts = HostReport("r", 1, 1, 0, HostState.CHECKED), Attempts(("r", 1, 1, 0, "apply"), 2)
        await self.machine.save("a", report)
        await self.machine.save_attempts("a", attempts)
        self.assertEqual(LocalMachine(reactor, self.folder).load_attempts(), {"a": attempts})
        self.assertEqual([path.read_bytes() for path in self.folder.glob("actions/*.report")], [encode_command(report)])

    async def test_started_check_is_loaded_until_it_is_deleted(self) -> None:
        check = StartedCheck(ProposeRun(RunRequest("r", "a", b"input"), "ann", 0, 0, (1,)), 7, 1, 0)
        await self.machine.save_check(check)
        self.assertEqual(LocalMachine(reactor, self.folder).load_checks(), {"a": check})
        await self.machine.delete_check("a")
        self.assertEqual(list(self.folder.glob("actions/*")), [])

    async def test_lost_results_are_saved(self) -> None:
        loss = ReportLoss((HostReport("r", 1, 1, 0, HostState.APPLIED),))
        await self.machine.save_loss("a", loss)
        self.assertEqual(LocalMachine(reactor, self.folder).load_losses(), {"a": loss})

    async def test_repair_leaves_the_reports_in_place(self) -> None:
        report = HostReport("r", 1, 1, 0, HostState.APPLIED)
        await self.machine.save("a", report)
        corrupt_files.set_aside(self.folder, "a flipped bit")
        self.assertEqual(LocalMachine(reactor, self.folder).load(), {"a": report})

    async def test_failure_to_save_is_only_logged(self) -> None:
        (self.folder / "actions").touch()
        with capturedLogs() as logged:
            await self.machine.save("a", HostReport("r", 1, 1, 0, HostState.APPLIED))
        self.assertIn("cannot save the result", logged[0]["log_format"])

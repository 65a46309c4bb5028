"""Tests of how the command of ``vbcast kv lead`` is ended with all its descendants, with real processes."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from twisted.trial.unittest import SkipTest, SynchronousTestCase

from tests import ROOT
from tests.cli import spawning_program
from tests.patience import WAIT_S
from tests.tiers import extended

#: Runs a shell script. The arguments are the time until SIGKILL, the script, and Python code to run first.
RUNNER = """
import os, signal, sys
from txvbcast.cli.child import command_run, descendants
exec(sys.argv[3])
warn = lambda message: print(message, file=sys.stderr, flush=True)
options = {"grace_s": float(sys.argv[1]), "ends_leftovers": True, "ends_descendants": True, "warn": warn}
sys.exit(command_run.CommandRun(("/bin/sh", "-c", sys.argv[2]), **options).run())
"""
PROGRAM = f"exec {shlex.quote(sys.executable)} -S {shlex.quote(spawning_program.__file__)}"
#: Prints its ID from a session of its own, and keeps no pipe open.
DETACHED = "setsid sh -c 'echo $$; exec sleep 120 >&- 2>&-'"


def exists(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def is_running(pid: int) -> bool:
    return exists(pid) and ") Z " not in Path(f"/proc/{pid}/stat").read_text()


@extended
class DescendantTests(SynchronousTestCase):
    def start(self, script: str, grace: str = "inf", before: str = "", setup: str = "") -> subprocess.Popen[bytes]:
        """Start the runner from a shell that runs ``before``, and then executes it."""
        words = ["/bin/sh", "-c", f'{before}\nexec "$@"', "sh", sys.executable, "-c", RUNNER, grace, script, setup]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        environment = {"PYTHONPATH": str(ROOT), "PATH": os.defpath}
        process = subprocess.Popen(words, 0, env=environment, start_new_session=True, **pipes)
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.kill)
        return process

    def ended(self, process: subprocess.Popen[bytes]) -> tuple[int, list[str], str]:
        """Wait for the runner, check that no process has its stdout any more, and return its code and output."""
        process.wait(WAIT_S)
        os.set_blocking(process.stdout.fileno(), False)
        out = process.stdout.read() or b""
        self.assertEqual(process.stdout.read(), b"", "a process has survived")
        return process.returncode, out.decode().splitlines(), process.stderr.read().decode()

    def read_pid(self, process: subprocess.Popen[bytes]) -> int:
        """Read the ID of a process, which is killed after the test."""
        pid = int(process.stdout.readline())
        handle = os.pidfd_open(pid)

        def kill() -> None:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(handle, signal.SIGKILL)
            os.close(handle)

        self.addCleanup(kill)
        return pid

    def start_program(self, arguments: str, grace: str) -> subprocess.Popen[bytes]:
        process, names = self.start(f"{PROGRAM} {arguments}", grace), (*spawning_program.WAYS, "program")
        self.assertCountEqual([process.stdout.readline().decode() for _ in names], [f"{n} ready\n" for n in names])
        return process

    def test_children_of_every_kind_get_one_sigterm_and_a_late_daemon_does_too(self) -> None:
        process = self.start_program("", "inf")
        process.terminate()
        code, lines, warnings = self.ended(process)
        expected = [f"{way} terminated" for way in (*spawning_program.WAYS, "late daemon")]
        self.assertCountEqual([line for line in lines if line.endswith("terminated")], expected)
        self.assertEqual((code, warnings), (5, ""))

    def test_children_that_are_started_until_sigkill_do_not_survive(self) -> None:
        process = self.start_program("stubborn", "0.5")
        process.terminate()
        code, _, warnings = self.ended(process)
        self.assertEqual(code, 137)
        self.assertRegex(warnings, r"\Asent SIGKILL to .* 0.5 s after SIGTERM \(--kill-after\)\n\Z")

    def test_other_terminating_signal_reaches_a_job_under_timeout(self) -> None:
        process = self.start("trap : USR1; timeout 120 sh -c 'echo ready; exec sleep 120'; exit 3")
        process.stdout.readline()
        process.send_signal(signal.SIGUSR1)
        self.assertEqual(self.ended(process)[0], 3)

    def test_clean_up_that_starts_after_sigterm_may_finish_after_the_command(self) -> None:
        job = "trap 'timeout 120 sh -c \"sleep 0.5; echo clean\"; exit' TERM; echo ready; while :; do sleep 0.1; done"
        process = self.start(f"sh -c {shlex.quote(job)} 2>&-; :")
        process.stdout.readline()
        process.terminate()
        self.assertEqual(self.ended(process), (143, ["clean"], ""))

    def test_daemon_is_ended_with_a_warning_when_the_command_exits(self) -> None:
        process = self.start(f"{DETACHED} & read line; exit 7")
        daemon = self.read_pid(process)
        process.stdin.close()
        warning = f"the command has exited and left process {daemon} behind; it must stay in the foreground\n"
        self.assertEqual((self.ended(process), exists(daemon)), ((7, [], warning), False))

    def test_orphans_are_reaped_while_the_command_runs(self) -> None:
        process = self.start("for n in 1 2 3; do (true & echo $!); done; read line; exit 7")
        orphans, until_s = [int(process.stdout.readline()) for _ in range(3)], time.monotonic() + WAIT_S
        while any(map(exists, orphans)):
            self.assertLess(time.monotonic(), until_s)
            time.sleep(0.01)
        process.stdin.close()
        self.assertEqual(self.ended(process), (7, [], ""))

    def test_burst_of_exits_does_not_delay_the_next_signal(self) -> None:
        """Each step reads all of /proc, so a lost lock must not wait for one step per exited orphan."""
        setup = (
            "def handle(run, handle=command_run.CommandRun._handle_next_signal, steps=[]):\n"
            "    if not steps:\n"
            "        [signal.raise_signal(signal.SIGCHLD) for _ in range(100)], run.end(60.0)\n"
            "    steps.append(signal.SIGTERM in run._sent or print('waiting', flush=True))\n"
            "    handle(run)\n"
            "command_run.CommandRun._handle_next_signal = handle"
        )
        self.assertEqual(self.ended(self.start("exec sleep 120", setup=setup)), (143, ["waiting"] * 2, ""))

    def test_earlier_processes_are_spared_with_their_later_children_and_orphans(self) -> None:
        later = f"read line; {DETACHED} & (sleep 120 >&- 2>&- & echo $!); exec sleep 120 >&- 2>&-"
        process = self.start(f"{DETACHED}; :", before=f"exec 3<&0; ({later}) <&3 & echo $!")
        helper, own = self.read_pid(process), self.read_pid(process)
        process.stdin.write(b"\n")
        spared = [helper, self.read_pid(process), self.read_pid(process)]
        process.terminate()
        self.assertEqual(process.wait(WAIT_S), 143)
        self.assertEqual([is_running(pid) for pid in (own, *spared)], [False, True, True, True])

    def test_process_of_another_user_is_named_and_not_awaited(self) -> None:
        if os.geteuid():
            raise SkipTest("needs root")
        setup = "command_run.CommandRun._resume = lambda _: (os.read(0, 1), os.setuid(65534), print(flush=True))"
        process = self.start(f"{DETACHED} &", setup=setup)
        daemon = self.read_pid(process)
        process.stdin.close()
        self.assertEqual(process.wait(WAIT_S), 0)
        self.assertIn(f"cannot signal process {daemon} of the command", process.stderr.read().decode())

    def test_process_that_survives_sigkill_is_named_and_given_up(self) -> None:
        """No test can make a system call stall, so the runner's signals are dropped instead."""
        process = self.start(f"{DETACHED}; :", "0.1", setup="descendants.Descendants.signal = lambda *_, but: set()")
        survivor = self.read_pid(process)
        process.terminate()
        self.assertEqual(process.wait(WAIT_S), 143)
        self.assertIn(f"giving up on process {survivor} of the command", process.stderr.read().decode())

    def test_only_the_group_is_ended_without_subreapers(self) -> None:
        setup = "descendants._PR_SET_CHILD_SUBREAPER = -1"  # the kernel rejects it, like one that lacks the feature
        process = self.start(f"sleep 120 & {DETACHED} & read line; exit 7", setup=setup)
        daemon = self.read_pid(process)
        self.assertEqual((process.communicate(timeout=WAIT_S), process.returncode), ((b"", b""), 7))
        self.assertTrue(is_running(daemon))

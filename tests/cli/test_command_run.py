"""Tests of the signals and job control for a child command, with real processes and pseudo-terminals."""

import os
import pty
import select
import shlex
import shutil
import signal
import subprocess
import sys
import time

from twisted.trial.unittest import SkipTest, SynchronousTestCase

from tests import ROOT
from tests.tiers import extended

#: Runs a shell script. The arguments are the time until SIGKILL, whether to end leftovers, and the script.
RUNNER = """
import signal, sys
from txvbcast.cli.child import command_run
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
    signal.signal(number, signal.SIG_DFL)
options = {"grace_s": float(sys.argv[1]), "keeps_background": sys.argv[2] != "True"}
sys.exit(command_run.CommandRun(("/bin/sh", "-c", sys.argv[3]), **options).run())
"""
ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PATH": os.defpath}
TIMEOUT_S = 30


def runner(script: str, grace_s: float = 60.0, ends_leftovers: bool = False) -> list[str]:
    return [sys.executable, "-c", RUNNER, str(grace_s), str(ends_leftovers), script]


@extended
class SignalTests(SynchronousTestCase):
    """Every process of the command inherits the output pipe, so its end of file shows that all have ended."""

    def start(self, script: str, grace_s: float = 60.0, ends_leftovers: bool = False) -> subprocess.Popen[bytes]:
        words = runner(script, grace_s, ends_leftovers)
        process = subprocess.Popen(
            words, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=ENVIRONMENT, start_new_session=True
        )
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.kill)
        self.assertEqual(process.stdout.readline(), b"ready\n")
        return process

    def ended(self, process: subprocess.Popen[bytes]) -> int:
        process.communicate(timeout=TIMEOUT_S)
        return process.returncode

    def test_terminating_signal_ends_the_whole_group(self) -> None:
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
            process = self.start("(echo ready; exec sleep 60) & wait")
            process.send_signal(number)
            self.assertEqual(self.ended(process), 128 + number)

    def test_processes_that_ignore_the_signal_are_killed(self) -> None:
        for script, code in (
            ("trap '' TERM; echo ready; sleep 60", 137),
            ("(trap '' TERM; echo ready; sleep 60); :", 143),
        ):
            process = self.start(script, grace_s=0.1)
            process.terminate()
            self.assertEqual(self.ended(process), code)

    def test_group_is_killed_with_the_runner(self) -> None:
        process = self.start("trap 'echo resized' WINCH; sleep 60 & echo ready; until wait; do :; done")
        process.send_signal(signal.SIGWINCH)  # it is forwarded once the runner has finished starting
        self.assertEqual(process.stdout.readline(), b"resized\n")
        process.kill()
        self.assertEqual(self.ended(process), -signal.SIGKILL)

    def test_leftovers_are_ended_on_request(self) -> None:
        self.assertEqual(self.ended(self.start("(sleep 60; :) & echo ready", 0.1, ends_leftovers=True)), 1)

    def test_leftovers_survive_a_normal_exit_by_default(self) -> None:
        process = self.start("exec 3<&0; cat <&3 & echo ready")
        self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertEqual(process.communicate(b"alive", TIMEOUT_S)[0], b"alive")


@extended
class TerminalTests(SynchronousTestCase):
    """The command is typed into an interactive shell."""

    ECHO = 'echo "re""ady"; while read line; do echo "<$line>"; done'

    def setUp(self) -> None:
        if not (shutil.which("bash") and shutil.which("setsid")):
            raise SkipTest("needs bash and setsid")
        self.master, slave = pty.openpty()
        self.seen = b""
        environment = {**ENVIRONMENT, "PS1": "prompt$ ", "TERM": "dumb", "RUNNER": RUNNER, "HISTFILE": ""}
        words = ("setsid", "--ctty", "bash", "--norc", "--noediting", "-ib")
        shell = subprocess.Popen(words, stdin=slave, stdout=slave, stderr=slave, env=environment)
        os.close(slave)
        self.addCleanup(shell.wait)
        self.addCleanup(shell.kill)
        self.addCleanup(os.close, self.master)
        self.type("", "prompt$ ")

    def command(self, script: str, ends_leftovers: bool = False) -> str:
        return f'{shlex.quote(sys.executable)} -c "$RUNNER" inf {ends_leftovers} {shlex.quote(script)}'

    def type(self, keys: str, expected: str) -> None:
        """Type ``keys``, and read the output up to ``expected``."""
        os.write(self.master, keys.encode())
        until_s = time.monotonic() + TIMEOUT_S
        while expected.encode() not in self.seen:
            self.assertLess(time.monotonic(), until_s, (expected, self.seen))
            if select.select([self.master], [], [], 1.0)[0]:
                self.seen += os.read(self.master, 4096)
        self.seen = self.seen.partition(expected.encode())[2]

    def test_input_ctrl_z_and_ctrl_c_work_alone_and_in_a_pipeline(self) -> None:
        for rest in ("", " | cat"):
            self.type(f"set -o pipefail; {self.command(self.ECHO)}{rest}\n", "ready")
            self.type("one\n", "<one>")
            self.type("\x1a", "Stopped")
            self.type("fg\ntwo\n", "<two>")
            self.type("\x03", "prompt$ ")
            self.type("echo code $?\n", "code 130")

    def test_command_that_handles_ctrl_c_continues(self) -> None:
        script = 'trap "echo cau""ght" INT; echo "re""ady"; until read line; do :; done; exit 7'
        self.type(f"{self.command(script)}; echo code $?\n", "ready")
        self.type("\x03", "caught")
        self.type("done\n", "code 7")

    def test_background_job_stops_for_input_until_it_is_in_the_foreground(self) -> None:
        self.type(f"{self.command(self.ECHO)} &\n", "Stopped")
        self.type("fg\none\n", "<one>")
        self.type("\x04", "prompt$ ")

    def test_ctrl_z_and_ctrl_c_work_while_the_group_finishes(self) -> None:
        """The process in the background ignores Ctrl-C, as it does in any script."""
        is_alone = "! kill -0 $$ 2>&- && [ $(cut -d' ' -f8 /proc/self/stat) != $$ ]"  # field 8 is the foreground group
        report = 'trap \'echo con""tinued\' CONT; sleep 999 & echo re""ady; until wait; do :; done'
        self.type(self.command(f"(until {is_alone}; do :; done; {report}) &", ends_leftovers=True) + "\n", "ready")
        self.type("\x1a", "Stopped")
        self.type("fg\n", "continued")
        self.type("\x03", "prompt$ ")
        self.type('echo "<$?>"\n', "<1>")

    def test_script_gets_the_terminal_back(self) -> None:
        script = f'{self.command("read line")}; read line; echo "<$line>"'
        self.type(f"sh -c {shlex.quote(script)}\none\ntwo\n", "<two>")

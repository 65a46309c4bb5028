"""Tests of how a command under a lock is ended with all its descendants, with real processes."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil
from twisted.trial.unittest import SkipTest, SynchronousTestCase

from tests import ROOT
from tests.cli import spawning_program
from tests.patience import WAIT_S
from tests.tiers import extended

#: Runs a shell script. The arguments are the time until SIGKILL, the script, and Python code to run first.
RUNNER = """
import os, signal, sys
from txvbcast.cli.child import command_run, descendants, process_table
warn = lambda message: print(message, file=sys.stderr, flush=True)
options = {"grace_s": float(sys.argv[1]), "tracks_descendants": True, "keeps_background": False, "warn": warn}
options["on_background"] = lambda left: warn(f"left {left}")
exec(sys.argv[3])
sys.exit(command_run.CommandRun(("/bin/sh", "-c", sys.argv[2]), **options).run())
"""
PROGRAM = f"exec {shlex.quote(sys.executable)} -S {shlex.quote(spawning_program.__file__)}"
#: Prints its ID from a session of its own, and keeps no pipe open.
DETACHED = "setsid sh -c 'echo $$; exec sleep 120 >&- 2>&-'"
#: The same with another program, because an orphaned ``sleep`` is not waited for.
DAEMON = "setsid sh -c 'echo $$; exec tail -f /dev/null >/dev/null 2>&1'"
#: Stays in the command's group until stdin is closed. It prints the command's ID, and responds to SIGWINCH.
FILTER = "exec 3<&0; (trap 'echo alive' WINCH; cat <&3 & echo $$; until wait; do :; done; echo finished) &"
#: Makes /proc seem to hide every ``sleep``, as the mount option hidepid does with a process that is not dumpable.
HIDE_SLEEP = """
def is_hidden(pid):
    try:
        return open(f"/proc/{pid}/comm").read() == "sleep\\n"
    except OSError:
        return True
descendants.read_processes = lambda: [each for each in process_table.read_processes() if not is_hidden(each.pid)]
process_table.hides_processes = lambda: True
"""
#: Makes the kernel reject the request for a subreaper, like one that lacks the feature.
NO_SUBREAPER = "descendants._PR_SET_CHILD_SUBREAPER = -1"
#: Kills the runner as soon as the command has started, before any other line of the runner runs.
DIE_AFTER_START = """
class Popen(command_run.subprocess.Popen):
    def __init__(self, words, *args, **options):
        super().__init__(words, *args, **options)
        if words[-1] == sys.argv[2]:
            print(self.pid, flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
command_run.subprocess.Popen = Popen
"""


def exists(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def is_running(pid: int) -> bool:
    return exists(pid) and ") Z " not in Path(f"/proc/{pid}/stat").read_text()


def wait_until(condition: Callable[[], object]) -> None:
    until_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < until_s, "timed out"
        time.sleep(0.01)


class RunnerCase(SynchronousTestCase):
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
        found = psutil.Process(pid)  # it does not signal another process that has got this ID

        def kill() -> None:
            with contextlib.suppress(psutil.NoSuchProcess):
                found.kill()

        self.addCleanup(kill)
        return pid


@extended
class DescendantTests(RunnerCase):
    def start_program(self, arguments: str, grace: str) -> subprocess.Popen[bytes]:
        process, names = self.start(f"{PROGRAM} {arguments}", grace), (*spawning_program.WAYS, "program")
        self.assertCountEqual([process.stdout.readline().decode() for _ in names], [f"{n} ready\n" for n in names])
        return process

    def test_command_is_killed_if_the_runner_dies_just_after_starting_it(self) -> None:
        process = self.start("exec sleep 999", setup=DIE_AFTER_START)
        pid = int(process.stdout.readline())
        self.assertEqual(process.wait(WAIT_S), -signal.SIGKILL)
        with contextlib.suppress(psutil.NoSuchProcess):
            command = psutil.Process(pid)
            self.addCleanup(lambda: command.is_running() and command.kill())
            wait_until(lambda: command.status() == psutil.STATUS_ZOMBIE)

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

    def test_parent_stops_its_worker_in_another_group_undisturbed(self) -> None:
        """The worker's own orphan shares its group, and is signalled alone."""
        worker = "(sleep 120 >&- & echo $!); echo ready; read line; echo finished"
        script = f"trap 'echo stopping' TERM; exec 3<&0; setsid sh -c {shlex.quote(worker)} <&3 & wait; wait; exit 3"
        process = self.start(script)
        orphan = self.read_pid(process)
        self.assertEqual(process.stdout.readline(), b"ready\n")
        process.terminate()
        self.assertEqual(process.stdout.readline(), b"stopping\n")
        wait_until(lambda: not exists(orphan))
        process.stdin.close()
        self.assertEqual(self.ended(process), (3, ["finished"], ""))

    def test_group_gets_sigterm_when_it_becomes_an_orphan_while_the_command_runs(self) -> None:
        process = self.start(f"trap '' TERM; (trap - TERM; {DETACHED}; :); read line; exit 3")
        job = self.read_pid(process)
        process.terminate()
        wait_until(lambda: not exists(job))
        process.stdin.close()
        self.assertEqual(self.ended(process)[0], 3)

    def test_worker_of_a_parent_that_does_not_stop_is_killed_with_it(self) -> None:
        process = self.start(f"trap : TERM; {DETACHED}; :", "0.1")
        worker = self.read_pid(process)
        process.terminate()
        self.assertEqual((self.ended(process)[0], exists(worker)), (137, False))

    def test_other_terminating_signal_reaches_an_orphan(self) -> None:
        daemon = "trap 'echo reloaded; exit' USR1; echo $$; while :; do sleep 0.05 & wait; done"
        process = self.start(f"trap '' TERM; (setsid sh -c {shlex.quote(daemon)} &); echo $$; read line")
        self.read_pid(process), self.read_pid(process)
        process.send_signal(signal.SIGUSR1)
        self.assertEqual(self.ended(process)[:2], (128 + signal.SIGUSR1, ["reloaded"]))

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
        self.assertEqual((self.ended(process), exists(daemon)), ((7, [], f"left process {daemon}\n"), False))

    def test_daemon_that_is_to_be_kept_survives_an_exit_but_not_a_signal(self) -> None:
        for is_signalled in (False, True):
            process = self.start(f"{DETACHED} & read line; exit 7", setup="options['keeps_background'] = True")
            daemon = self.read_pid(process)
            process.terminate() if is_signalled else process.stdin.close()
            self.assertEqual((process.wait(WAIT_S), exists(daemon)), (143, False) if is_signalled else (7, True))

    def test_orphans_are_reaped_while_the_command_runs(self) -> None:
        process = self.start("for n in 1 2 3; do (true & echo $!); done; read line; exit 7")
        orphans = [int(process.stdout.readline()) for _ in range(3)]
        wait_until(lambda: not any(map(exists, orphans)))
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

    def test_stranger_is_spared_when_an_orphan_has_joined_its_group(self) -> None:
        """The stranger is in the runner's session, as another job of the same shell would be."""
        python = f"{shlex.quote(sys.executable)} -Sc"
        join = "import os, sys, time; os.setpgid(0, int(sys.argv[1])); print(os.getpid(), flush=True); time.sleep(120)"
        before = f"({python} {shlex.quote(join)} 0 &)"
        process = self.start(f"read group; {python} {shlex.quote(join)} $group & read line; exit 7", before=before)
        stranger = self.read_pid(process)
        process.stdin.write(b"%d\n" % stranger)
        orphan = self.read_pid(process)
        process.stdin.close()
        self.assertEqual((process.wait(WAIT_S), exists(orphan), is_running(stranger)), (7, False, True))

    def assert_awaited(self, process: subprocess.Popen[bytes], pid: int, why: str, code: int) -> None:
        """Check that the runner names a process that it cannot end, and exits only after that process."""
        warning = f"cannot end process {pid} of the command: {why}; waiting".encode()
        self.assertTrue(any(line.startswith(warning) for line in process.stderr))
        self.assertRaises(subprocess.TimeoutExpired, process.wait, 0.5)
        os.kill(pid, signal.SIGKILL)
        self.assertEqual(process.wait(WAIT_S), code)

    def test_process_of_another_user_is_named_and_awaited_even_if_it_is_hidden(self) -> None:
        if os.geteuid():
            raise SkipTest("needs root")
        setup = "command_run.CommandRun._resume = lambda _: (os.read(0, 1), os.setuid(65534), print(flush=True))"
        for hiding in ("", HIDE_SLEEP):
            process = self.start(f"{DETACHED} &", "0.1", setup=setup + hiding)
            daemon = self.read_sleeping(process)
            process.stdin.close()
            self.assert_awaited(process, daemon, "permission denied", 0)

    def test_process_that_survives_sigkill_is_named_and_awaited(self) -> None:
        """No test can make a system call stall, so the runner's signals to other groups are dropped instead."""
        setup = "descendants.Descendants._targets = lambda *_: set(); command_run.KILLED_S = 0.1"
        process = self.start(f"{DAEMON}; :", "0.1", setup=setup)
        survivor = self.read_pid(process)
        process.terminate()
        self.assert_awaited(process, survivor, "still there 0.1 s after SIGKILL", 143)

    def read_sleeping(self, process: subprocess.Popen[bytes]) -> int:
        """Read the ID of a process like :meth:`read_pid`, and wait until it has executed ``sleep``."""
        pid = self.read_pid(process)
        wait_until(lambda: Path(f"/proc/{pid}/comm").read_text() == "sleep\n")
        return pid

    def test_hidden_orphan_is_ended_and_earlier_processes_are_spared(self) -> None:
        try_all = "descendants.Descendants._possible_pids = lambda _: (p.pid for p in process_table.read_processes())"
        sleep, tail = "sleep 120 >&- 2>&-", "tail -f /dev/null >/dev/null 2>&1"
        for earlier, search in ((sleep, ""), (sleep, try_all), (tail, "")):
            process = self.start(f"{DETACHED}; :", before=f"{earlier} & echo $!", setup=HIDE_SLEEP + search)
            spared, hidden = self.read_pid(process), self.read_sleeping(process)
            process.terminate()
            self.assertEqual((process.wait(WAIT_S), exists(hidden), is_running(spared)), (143, False, True))

    def test_hidden_orphan_is_found_after_the_ids_may_have_wrapped_around(self) -> None:
        setup = f"{HIDE_SLEEP}process_table.pids_assigned = lambda: None"
        process = self.start(f"{DETACHED}; :", setup=setup)
        hidden = self.read_sleeping(process)
        process.terminate()
        self.assertEqual((process.wait(WAIT_S), exists(hidden)), (143, False))

    def test_only_the_group_is_ended_without_subreapers(self) -> None:
        process = self.start(f"sleep 120 & {DETACHED} & read line; exit 7", "0.1", setup=NO_SUBREAPER)
        daemon = self.read_pid(process)
        process.stdin.close()
        code, lines, warnings = self.ended(process)
        self.assertEqual((code, lines), (7, []))
        self.assertRegex(warnings, r"\Athe job may be incomplete: process \d+ \(\w+\) was still running 0.1 s after")
        self.assertTrue(is_running(daemon))


@extended
class FinishingGroupTests(RunnerCase):
    """The command exits by itself before the rest of its process group, as bash does before ``>(gzip)``."""

    def start_filter(self, rest: str = "", setup: str = "") -> subprocess.Popen[bytes]:
        """Start a command that leaves a filter behind, and return once the runner waits for that filter."""
        process = self.start(f"{FILTER} {rest}", setup=setup)
        command = int(process.stdout.readline())
        wait_until(lambda: not exists(command))
        self.assert_filter_is_alive(process)
        return process

    def assert_filter_is_alive(self, process: subprocess.Popen[bytes]) -> None:
        process.send_signal(signal.SIGWINCH)  # the runner forwards it
        self.assertEqual(process.stdout.readline(), b"alive\n")

    def test_group_finishes_and_the_command_keeps_its_code(self) -> None:
        for code, setup in (0, ""), (7, ""), (0, NO_SUBREAPER):
            process = self.start_filter(f"exit {code}", setup)
            process.stdin.close()
            self.assertEqual(self.ended(process), (code, ["finished"], ""))

    def test_group_that_does_not_finish_in_time_is_named_and_turns_only_success_into_failure(self) -> None:
        for grace, code, expected in ("0.1", 0, 1), ("0", 0, 1), ("0.1", 7, 7):
            script = f"tail -f /dev/null & until [ $(cat /proc/$!/comm) = tail ]; do :; done; echo $!; exit {code}"
            code, (pid,), warnings = self.ended(self.start(script, grace))
            self.assertEqual(code, expected)
            cause = f"process {pid} (tail) was still running {grace} s after the command had exited"
            self.assertIn(f"the job may be incomplete: {cause}", warnings)
            self.assertIn("raise --kill-after", warnings)
            self.assertNotIn("left process", warnings)

    def test_signal_during_the_wait_ends_the_group_and_fails(self) -> None:
        for number in signal.SIGTERM, signal.SIGUSR1:
            process = self.start_filter()
            process.send_signal(number)
            code, lines, warnings = self.ended(process)
            self.assertEqual((code, lines), (1, []))
            self.assertRegex(warnings, rf"\Athe job may be incomplete: processes .*; sent {number.name}\n\Z")

    def test_lost_lock_during_the_wait_keeps_its_own_deadline(self) -> None:
        setup = "command_run.CommandRun._on_signal = lambda run, number, _: number == signal.SIGHUP and run.end(0.1)"
        process = self.start(
            "trap '' TERM; tail -f /dev/null & echo $$", setup=f"signal.signal(1, signal.SIG_DFL); {setup}"
        )
        command = int(process.stdout.readline())
        wait_until(lambda: not exists(command))
        process.send_signal(signal.SIGHUP)
        code, _, warnings = self.ended(process)
        self.assertEqual(code, 1)
        self.assertIn("0.1 s after SIGTERM (the lock was lost)", warnings)

    def test_group_is_killed_if_the_runner_dies_during_the_wait(self) -> None:
        process = self.start_filter()
        process.kill()
        self.assertEqual(process.stdout.read(), b"")

    def test_command_that_dies_from_a_signal_causes_no_wait(self) -> None:
        self.assertEqual(self.ended(self.start("tail -f /dev/null & kill -KILL $$")), (137, [], ""))

    def test_other_group_is_ended_only_after_the_wait_and_keeps_the_code(self) -> None:
        """The filter may need that process, as ``>(ssh …)`` needs its master."""
        process = self.start(f"{DAEMON} & read line; {FILTER}")
        daemon = self.read_pid(process)
        process.stdin.write(b"\n")
        command = int(process.stdout.readline())
        wait_until(lambda: not exists(command))
        self.assert_filter_is_alive(process)
        self.assertTrue(is_running(daemon))
        process.stdin.close()
        self.assertEqual((self.ended(process), exists(daemon)), ((0, ["finished"], f"left process {daemon}\n"), False))

    def test_zombie_in_the_group_causes_no_wait(self) -> None:
        """The zombie's parent has left the group, and never reaps it."""
        parent = (
            "import os, time; os.fork() or os._exit(0); os.setsid(); print(os.getpid(), flush=True); time.sleep(999)"
        )
        process = self.start(f"{shlex.quote(sys.executable)} -Sc {shlex.quote(parent)} &")
        code, (pid,), warnings = self.ended(process)
        self.assertEqual((code, warnings), (0, f"left process {pid}\n"))

    def test_hidden_member_of_the_group_counts(self) -> None:
        script = "sleep 120 & until [ $(cat /proc/$!/comm) = sleep ]; do :; done"
        code, _, warnings = self.ended(self.start(script, "0.1", setup=HIDE_SLEEP))
        self.assertEqual(code, 1)
        self.assertRegex(warnings, r"\Athe job may be incomplete: process group \d+ was still running")

    def test_long_wait_is_announced_once(self) -> None:
        process = self.start_filter(setup="command_run.SILENT_WAIT_S = 0.0")
        self.assertRegex(process.stderr.readline(), rb"\Athe command has exited; waiting for process.* to finish\n")
        self.assert_filter_is_alive(process)
        process.stdin.close()
        self.assertEqual(self.ended(process), (0, ["finished"], ""))


@extended
class OrphanedSleepTests(RunnerCase):
    """Unless a test sets one, the time until SIGKILL is infinite, so a wait for a ``sleep`` would time out."""

    #: Waits until the latest background process has executed ``sleep``.
    STARTED = "until [ $(cat /proc/$!/comm) = sleep ]; do :; done"

    def test_job_that_has_stopped_its_watchdog_keeps_its_code(self) -> None:
        for code in 0, 7:
            process = self.start(f"(sleep 999 & echo $!; wait; kill $$) & read line; kill $!; exit {code}")
            sleep = self.read_pid(process)
            process.stdin.close()
            self.assertEqual((self.ended(process), exists(sleep)), ((code, [], ""), False))

    def test_sleep_needs_no_time_to_finish(self) -> None:
        self.assertEqual(self.ended(self.start(f"sleep 999 & {self.STARTED}", "0")), (0, [], ""))

    def test_sleep_that_ignores_sigterm_or_is_stopped_is_ended(self) -> None:
        for rest, code in ("", 0), ("kill -STOP $!", 0), ("kill -KILL $$", 137):
            process = self.start(f"trap '' TERM; sleep 999 & {self.STARTED}; {rest}")
            self.assertEqual(self.ended(process), (code, [], ""))

    def test_filter_whose_pipe_a_sleep_holds_can_finish(self) -> None:
        pipe = shlex.quote(os.path.abspath(self.mktemp()))
        for prefix in "", "setsid":
            script = f"mkfifo {pipe}; sort <{pipe} & exec >{pipe}; rm {pipe}; {prefix} sleep 999 & echo b; echo a"
            self.assertEqual(self.ended(self.start(script)), (0, ["a", "b"], ""))

    def test_subshell_keeps_its_sleep_while_an_orphan_is_ended(self) -> None:
        process = self.start("(sleep 999 & echo $!; wait; echo finished) & read line; sleep 999 & echo $!; cat")
        awaited = self.read_pid(process)
        wait_until(lambda: psutil.Process(awaited).name() == "sleep")
        process.stdin.write(b"\n")
        orphan = self.read_pid(process)
        process.stdin.close()
        wait_until(lambda: not exists(orphan))
        self.assertRaises(subprocess.TimeoutExpired, process.wait, 0.5)
        os.kill(awaited, signal.SIGTERM)
        self.assertEqual(self.ended(process)[:2], (0, ["finished"]))

    def test_subshell_that_waits_too_long_for_its_sleep_fails_the_job(self) -> None:
        code, lines, warnings = self.ended(self.start("(sleep 999; echo finished) &", "0.1"))
        self.assertEqual((code, lines), (1, []))
        self.assertIn("the job may be incomplete", warnings)

    def test_child_of_a_sleep_is_awaited(self) -> None:
        process = self.start("exec 3<&0; (cat <&3 & exec sleep 999) & echo $!")
        sleep = int(process.stdout.readline())
        wait_until(lambda: not exists(sleep))
        process.stdin.write(b"finished\n")
        process.stdin.close()
        self.assertEqual(self.ended(process), (0, ["finished"], ""))

    def test_script_named_sleep_is_work(self) -> None:
        script = Path(self.mktemp()).absolute().with_name("sleep")
        script.write_text("#!/bin/sh\nread line <&3\n")
        script.chmod(0o755)
        code, _, warnings = self.ended(self.start(f"exec 3<&0; {shlex.quote(str(script))} & {self.STARTED}", "0.1"))
        self.assertEqual(code, 1)
        self.assertIn("(sleep) was still running", warnings)

    def test_sleep_of_an_earlier_process_or_of_a_kept_background_is_spared(self) -> None:
        sleep = f"sleep 120 >&- 2>&- & {self.STARTED}; echo $!"
        for script, before, setup in ("sleep 999 &", sleep, ""), (sleep, "", "options['keeps_background'] = True"):
            process = self.start(script, before=before, setup=setup)
            spared = self.read_pid(process)
            self.assertEqual((process.wait(WAIT_S), is_running(spared)), (0, True))

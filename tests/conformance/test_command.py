"""``vbcast conformance`` and ``trial txvbcast.conformance``, run as a user runs them."""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

from twisted.trial import unittest

from tests.conformance.wrong import WrongNode, wrong_nodes
from tests.patience import WAIT_S
from tests.tiers import thorough
from txvbcast.conformance.catalog import all_cases, select
from txvbcast.conformance.requirements import load_requirements
from txvbcast.conformance.target import DEFAULT_COMMAND, Target
from txvbcast.wire.messages import LEVEL

VBCAST = (sys.executable, "-m", "txvbcast.cli.main", "conformance")
(WRONG,) = (each for each in wrong_nodes("REPL") if each.name == "commits_before_a_quorum_has_stored")
FOLLOWER_CASE = "test_entry_is_acknowledged_and_applied_only_once_it_is_committed"


def vbcast(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*VBCAST, *arguments], capture_output=True, text=True, timeout=WAIT_S)


def shell(script: str) -> str:
    """Return a ``--command`` that runs ``script`` with the configuration file as ``$1``."""
    return shlex.join(["sh", "-c", script, "sh", "{config}"])


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] not in "ZX"
    except OSError:
        return False


class UsageTests(unittest.SynchronousTestCase):
    def test_usage_errors_exit_with_2_and_name_the_problem(self) -> None:
        for arguments, problem in (
            (["NOPE-1"], "no section, requirement or case is named 'NOPE-1'"),
            (["--command", "my-node"], "must contain {config}"),
            (["--command", "'my-node {config}"], "No closing quotation"),
            (["--profile", "half"], "--profile"),
            (["--junit", f"{self.mktemp()}/missing/report.xml"], "cannot write"),
        ):
            done = vbcast(*arguments)
            self.assertEqual((done.returncode, done.stdout), (2, ""), arguments)
            self.assertIn(problem, done.stderr)

    def test_list_shows_the_cases_of_the_profile_without_running_the_command(self) -> None:
        self.assertEqual(len(vbcast("--list", "--command", "false {config}").stdout.splitlines()), len(all_cases()))
        listed = json.loads(vbcast("--list", "--json", "--profile", "follower", "replication").stdout)["cases"]
        self.assertEqual({load_requirements()[name].profile for row in listed for name in row["requirements"]}, {"all"})

    def test_cases_are_selected_by_section_page_requirement_or_name(self) -> None:
        section = [case for case in all_cases() if case.section == "REPL"]
        for selector in ("REPL", "repl", "replication", "test_replication"):
            self.assertEqual(select([selector]), section)
        self.assertEqual(select(["REPL-6"]), [case for case in all_cases() if "REPL-6" in case.requirements])
        self.assertEqual(len(select([FOLLOWER_CASE, FOLLOWER_CASE, WRONG.case])), 2)

    def test_target_survives_the_environment(self) -> None:
        target = Target(("my node", "it's", "--config={config}"), "follower", 1.5, 2.5)
        self.assertEqual(Target.from_environment(target.to_environment()), target)
        self.assertEqual(Target.from_environment({}), Target())

    def test_help_does_not_import_the_suite(self) -> None:
        code = "import sys, txvbcast.cli.conformance; sys.exit('txvbcast.conformance.case' in sys.modules)"
        self.assertEqual(subprocess.run([sys.executable, "-c", code], timeout=WAIT_S).returncode, 0)


@thorough
class StartupTests(unittest.SynchronousTestCase):
    def test_program_that_never_listens_gives_one_failure(self) -> None:
        done = vbcast("--command", shell("exec sleep 60"), "--start-timeout", "0.3")
        self.assertEqual((done.returncode, done.stdout.count("FAILED")), (1, 1), done.stdout)
        self.assertIn("expected the node to listen on 127.0.0.1:", done.stdout)
        self.assertIn("raise --start-timeout", done.stdout)

    def test_missing_program_gives_one_failure(self) -> None:
        done = vbcast("--command", "/no/such/program {config}")
        self.assertEqual((done.returncode, done.stdout.count("FAILED")), (1, 1), done.stdout)
        self.assertIn("cannot run /no/such/program: No such file or directory", done.stdout)

    def test_program_below_level_18_gives_one_failure(self) -> None:
        old = WrongNode("states_level_17", "", "txvbcast.wire.messages", f"\nLEVEL = {LEVEL}\n", "\nLEVEL = 17\n")
        done = vbcast("--command", shlex.join(old.command))
        self.assertEqual((done.returncode, done.stdout.count("FAILED")), (1, 1), done.stdout)
        self.assertIn("the node states feature level 17, but every profile needs 18", done.stdout)

    def test_output_of_a_program_that_exits_is_limited_and_stays_text_in_every_format(self) -> None:
        command = shell(r"head -c 200000 /dev/zero | tr '\0' x; printf '\033[2J\0\377</failure>]]>' >&2; exit 3")
        escaped, junit = r"x\x1b[2J\x00\xff</failure>]]>", self.mktemp()
        done = vbcast("--command", command, "--junit", junit)
        self.assertEqual(done.returncode, 1)
        self.assertIn("the node exited with status 3", done.stdout)
        self.assertIn(escaped, done.stdout)
        self.assertLess(len(done.stdout), 20_000)
        (failure,) = ElementTree.parse(junit).iter("failure")
        self.assertIn(escaped, failure.text)
        (case,) = json.loads(vbcast("--command", command, "--json").stdout)["cases"]
        self.assertIn(escaped, case["evidence"]["output"])

    def test_trial_reports_a_program_that_exits_once_and_skips_the_rest(self) -> None:
        command = (sys.executable, "-m", "twisted.trial", f"--temp-directory={self.mktemp()}", "txvbcast.conformance")
        environment = {**os.environ, "TXVBCAST_CONFORMANCE_COMMAND": "false {config}"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S)
        self.assertIn(f"FAILED (skips={len(all_cases()) - 1}, failures=1)", done.stdout)


@thorough
class ReportTests(unittest.SynchronousTestCase):
    def test_failure_shows_the_requirement_and_the_exchange(self) -> None:
        junit = self.mktemp()
        done = vbcast("--command", shlex.join(WRONG.command), "--junit", junit, WRONG.case, FOLLOWER_CASE)
        self.assertEqual(done.returncode, 1, done.stdout + done.stderr)
        for text in (
            "[2/2] ",
            "REPL-9: The master MUST NOT commit",
            "member 2 -> node: Propose(",
            "1 passed, 1 failed",
        ):
            self.assertIn(text, done.stdout)
        self.assertRegex(done.stdout, r"\nREPL +replication +1 +1 +0\n")
        root = ElementTree.parse(junit).getroot()
        self.assertEqual((root.get("tests"), root.get("failures")), ("2", "1"))
        self.assertIn("node -> member 2: Order(", root.find(f".//testcase[@name='{WRONG.case}']/failure").text)

    def test_json_lists_skipped_cases_with_their_reasons(self) -> None:
        done = vbcast("--json", "--profile", "follower", WRONG.case, FOLLOWER_CASE)
        report = json.loads(done.stdout)
        self.assertEqual((done.returncode, report["passed"], report["failed"], report["skipped"]), (0, 1, 0, 1))
        self.assertEqual(report["level"], LEVEL)
        (skipped,) = (case for case in report["cases"] if case["outcome"] == "skipped")
        self.assertIn("applies only to the full profile", skipped["evidence"]["reason"])


@thorough
class InterruptionTests(unittest.SynchronousTestCase):
    skip = None if Path("/proc/self/stat").exists() else "needs /proc"

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + WAIT_S
        while not condition():
            self.assertLess(time.monotonic(), deadline_s)
            time.sleep(0.02)

    def interrupt(self, number: signal.Signals) -> tuple[int, list[int], Path]:
        """Signal the command while a worker waits for a node that hangs and has a child.

        :return: the exit status, the IDs of the worker and of the node's processes, and the temporary directory.
        """
        directory = Path(self.mktemp()).absolute()
        (directory / "tmp").mkdir(parents=True)
        pids = directory / "pids"
        real = shlex.join(DEFAULT_COMMAND[:-1])
        script = f"""cd {shlex.quote(str(directory))}; mkdir checked && exec {real} "$1"
            trap '' INT TERM; sleep 300 & echo $PPID $$ $! >new; mv new pids; wait"""
        process = subprocess.Popen(
            [*VBCAST, "--command", shell(script), "--start-timeout", "300", FOLLOWER_CASE],
            env={**os.environ, "TMPDIR": str(directory / "tmp")},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background job inherits SIG_IGN
        )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        self.wait_until(pids.exists)
        process.send_signal(number)
        return process.wait(WAIT_S), list(map(int, pids.read_text().split())), directory / "tmp"

    def test_ctrl_c_and_sigterm_leave_no_process_and_no_file(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM):
            status, pids, temporary = self.interrupt(number)
            self.assertEqual((status, list(temporary.iterdir())), (130, []))
            self.wait_until(lambda pids=pids: not any(map(is_running, pids)))

    def test_sigkill_leaves_no_process(self) -> None:
        status, pids, _ = self.interrupt(signal.SIGKILL)
        self.assertEqual(status, -signal.SIGKILL)
        self.wait_until(lambda: not any(map(is_running, pids)))

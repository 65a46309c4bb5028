"""The test runner, run on a small project of its own."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import textwrap
import time
from pathlib import Path

import psutil
from twisted.trial import unittest

from tests import ROOT
from tests.patience import WAIT_S, cores
from tests.test_child_timeouts import busy
from tests.tiers import thorough

HEADER = """\
import os, signal, time
from pathlib import Path
from twisted.trial import unittest
from tests import ROOT
from tests.tiers import THOROUGH, cpu_bound, exclusive, extended, sensitive, thorough
"""

#: Stands in for ruff, mypy and lint-imports, and fails if its command line contains $FAILING.
CHECKER = """\
#!/bin/sh
case "$0 $*" in *"$FAILING"*) echo "a complaint"; exit 1 ;; esac
"""

RESTARTED = "restarting the cpu-bound jobs at normal priority"

TIERS = """
class Default(unittest.TestCase):
    def test_quick(self): pass
    @thorough
    def test_slow(self): self.assertEqual(THOROUGH, os.environ["EXPECT_THOROUGH"] == "yes")

@thorough
class Base(unittest.TestCase): pass

class Inherited(Base):
    def test_slow(self): pass
    @thorough
    def test_slowest(self): pass
"""

USERS = """
import pwd, tempfile

class T(unittest.TestCase):
    def test_default(self):
        self.assertNotIn(0, (os.geteuid(), os.getegid(), *os.getgroups()))
        self.assertEqual(pwd.getpwuid(os.geteuid()).pw_dir, os.environ["HOME"])
        self.assertFalse(os.access(ROOT.parent / "secret", os.R_OK))
        for directory in (ROOT, Path.home()):
            tempfile.TemporaryFile(dir=directory).close()
    def test_fails(self):
        Path("node.log").touch()
        self.fail("on purpose")
    @thorough
    def test_extended(self): self.assertEqual(os.geteuid(), 0)
"""


class RunnerTests(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.mktemp()).absolute() / "a checkout"
        ignore = shutil.ignore_patterns("test_*")
        shutil.copytree(ROOT / "tests" / "runner", self.root / "tests" / "runner", ignore=ignore)
        for name in ("__init__.py", "child_timeouts.py", "patience.py", "tiers.py"):
            shutil.copy(ROOT / "tests" / name, self.root / "tests")
        checkers = self.root / ".venv" / "bin"
        checkers.mkdir(parents=True)
        for name in ("ruff", "mypy", "lint-imports"):
            (checkers / name).write_text(CHECKER)
            (checkers / name).chmod(0o755)
        self.environment = {**os.environ, "FAILING": "no check", "EXPECT_THOROUGH": "no"}
        self.environment.pop("TXVBCAST_THOROUGH", None)
        self.python = Path(sys.executable)

    def add_module(self, name: str, source: str) -> None:
        path = self.root / "tests" / f"{name}.py"
        path.parent.mkdir(exist_ok=True)
        (path.parent / "__init__.py").touch()
        path.write_text(HEADER + textwrap.dedent(source))

    def start(self, *words: str) -> subprocess.Popen[str]:
        command = [self.python, "-m", "tests.runner", *words]
        return subprocess.Popen(command, cwd=self.root, env=self.environment, stdout=subprocess.PIPE, text=True)

    def expect(self, last_line: str, status: int, *words: str) -> str:
        """Run the runner, check its last line and exit status, and return its output."""
        with self.start(*words) as runner:
            output, _ = runner.communicate()
        self.assertEqual((output.splitlines()[-1], runner.returncode), (last_line, status), output)
        return output

    @thorough
    def test_options_select_the_tier(self) -> None:
        self.add_module("test_tiers", TIERS)
        self.expect("1 passed, 0 failed", 0)
        self.expect("2 passed, 0 failed", 0, "--extended")
        self.expect("3 passed, 0 failed", 0, "--ci")
        self.environment["EXPECT_THOROUGH"] = "yes"
        self.expect("4 passed, 0 failed", 0, "--thorough")
        self.assertEqual(list(self.root.glob("_trial_temp*")), [])

    @thorough
    def test_drop_root_runs_the_default_tier_as_a_user_even_if_only_root_can_reach_the_files(self) -> None:
        if os.geteuid():
            raise unittest.SkipTest("needs root")
        self.add_module("test_users", USERS)
        (self.root.parent / "secret").touch()
        base = self.root.parent / "python"  # the environment's interpreter is reached through this directory
        base.mkdir()
        (base / "python").symlink_to(Path(sys.executable).resolve())
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", self.root / ".venv"], check=True)
        (packages,) = self.root.glob(".venv/lib/*/site-packages")
        for pattern in ("attr*", "constantly", "incremental", "psutil", "twisted", "typing_extensions.py", "zope"):
            subprocess.run(["cp", "-a", *Path(sysconfig.get_path("purelib")).glob(pattern), packages], check=True)
        self.python = self.root / ".venv/bin/python"
        self.python.unlink()
        self.python.symlink_to(base / "python")
        subprocess.run(["chmod", "-R", "go=", self.root.parent], check=True)
        sources = [self.root.parent, base, self.root, self.root / ".venv", *self.root.glob("tests/runner/*.py")]
        before = [(each.stat().st_mode, each.stat().st_uid) for each in sources]

        output = self.expect("2 passed, 1 failed", 1, "--ci", "--drop-root", "--no-skips")
        self.assertIn("scripts/test tests.test_users.T.test_fails --drop-root\n", output)
        self.assertEqual(len(list(self.root.glob("_trial_temp-*/node.log"))), 1)
        self.assertEqual([(each.stat().st_mode, each.stat().st_uid) for each in sources], before)

    @thorough
    def test_named_tests_run_whatever_their_tier(self) -> None:
        self.add_module("test_tiers", TIERS)
        self.expect("2 passed, 0 failed", 0, "tests.test_tiers.Default", "tests.test_tiers.Default.test_slow")

    def test_each_outcome_is_counted_and_each_failure_has_its_rerun_command(self) -> None:
        self.add_module(
            "test_outcomes",
            """
            class T(unittest.TestCase):
                def test_passes(self): pass
                def test_skips(self): raise unittest.SkipTest("no tape drive")
                def test_fails_twice(self):
                    self.addCleanup([].pop)
                    self.fail("first failure")
                def test_logs_an_error(self):
                    from twisted.python import log
                    log.err(ValueError("logged"))
                def test_expected_failure(self): self.fail()
                def test_unexpected_success(self): pass
                test_expected_failure.todo = test_unexpected_success.todo = "later"
            """,
        )
        output = self.expect("2 passed, 3 failed, 1 skipped", 1)
        for text in ("first failure", "pop from empty list", "logged", "skipped 1: no tape drive"):
            self.assertIn(text, output)
        self.assertIn("\n  scripts/test tests.test_outcomes.T.test_fails_twice\n", output)
        self.assertNotIn("test_passes", output)
        self.assertEqual(len(list(self.root.glob("_trial_temp*"))), 1, "the files of a failed job are kept")

    def test_skipped_test_fails_the_run_only_with_the_option(self) -> None:
        self.add_module(
            "test_skips",
            """
            class T(unittest.TestCase):
                def test_raises(self): raise unittest.SkipTest("no tape drive")
                def test_marked(self): pass
                test_marked.skip = "no tape drive"
            """,
        )
        self.assertIn("skipped 2: no tape drive", self.expect("0 passed, 0 failed, 2 skipped", 0))
        self.assertIn("--no-skips forbids: no tape drive", self.expect("0 passed, 2 failed", 1, "--no-skips"))

    @thorough
    def test_jobs_share_imports_but_no_reactor_and_fork_into_their_own_group(self) -> None:
        source = """
            import sys
            from twisted.internet import reactor
            from tests.runner.forking import ForkServer

            class T(unittest.TestCase):
                def test_job(self):
                    holders = [n for n, m in sys.modules.items() if type(vars(m).get("reactor")) is object]
                    self.assertEqual({name.partition(".")[0] for name in holders}, {"klein"})
                    Path("child.py").write_text("import os; print(os.getpgrp()); exit(3)")
                    child = ForkServer.inherited.fork([sys.executable, "child.py"], Path("out"), Path.cwd())
                    self.assertEqual((child.wait(), int(Path("out").read_text())), (3, os.getpid()))
            """
        for package in "abcd":
            self.add_module(f"{package}/test_job", source)
        self.expect("4 passed, 0 failed", 0)

    def test_failed_checks_count_as_failures(self) -> None:
        self.add_module("test_tiers", TIERS)
        self.environment["FAILING"] = "/.venv/bin/"
        output = self.expect("1 passed, 4 failed", 1)
        self.assertIn("=== FAILED: types\na complaint\n", output)
        types = "mypy --strict txvbcast tests/simulation"
        for command in ("ruff check .", "ruff format --check .", types, "lint-imports --no-logo"):
            self.assertIn(f"\n  .venv/bin/{command}\n", output)

    @thorough
    def test_crashed_worker_is_a_failure_of_the_running_test(self) -> None:
        self.add_module(
            "test_crash",
            """
            class T(unittest.TestCase):
                def test_a(self): pass
                def test_b(self): os._exit(0)
                def test_c(self): pass
            """,
        )
        output = self.expect("1 passed, 1 failed", 1)
        self.assertIn("2 tests did not finish", output)
        self.assertIn("\n  scripts/test tests.test_crash.T.test_b\n", output)

    @thorough
    def test_job_that_blocks_its_reactor_fails_with_its_stack_and_leaves_no_process(self) -> None:
        with (self.root / "tests" / "patience.py").open("a") as patience:
            patience.write("def is_hung(stalled_s): return stalled_s > 0 and Path('blocks').exists()\n")
        source = f"""
            import subprocess

            def wait_for_a_lock():
                child = subprocess.Popen(["sleep", "{WAIT_S}"], start_new_session=True)
                (ROOT / "child").write_text(str(child.pid))
                (ROOT / "blocks").touch()
                time.sleep({WAIT_S})

            class T(unittest.TestCase):
                def test_hangs(self):
                    self.addCleanup(wait_for_a_lock)
                    self.fail()
            """
        self.add_module("test_hang", source)
        output = self.expect("0 passed, 2 failed", 1, "--ci", "tests.test_hang")  # a slow check would hang too
        self.assertIn("in wait_for_a_lock", output)
        self.assertIn("\n  scripts/test tests.test_hang.T.test_hangs\n", output)
        until_s = time.monotonic() + WAIT_S / 2
        with contextlib.suppress(psutil.NoSuchProcess):
            child = psutil.Process(int((self.root / "child").read_text()))
            while child.status() != psutil.STATUS_ZOMBIE:
                self.assertLess(time.monotonic(), until_s, "the child is still running")
                time.sleep(0.02)

    @thorough
    def test_module_that_cannot_be_imported_fails_in_both_tiers(self) -> None:
        self.add_module("test_tiers", TIERS)
        self.add_module("test_broken", "import no_such_module")
        self.assertIn("No module named 'no_such_module'", self.expect("1 passed, 1 failed", 1))
        self.expect("2 passed, 1 failed", 1, "--extended")

    @thorough
    def test_empty_selection_fails(self) -> None:
        self.expect("0 passed, 1 failed", 1)

    @thorough
    def test_exclusive_tests_run_first_and_sensitive_tests_before_normal_ones(self) -> None:
        self.add_module(
            "one/test_priorities",
            """
            class T(unittest.TestCase):
                def test_normal(self): self.assertTrue((ROOT / "sensitive").exists())
                @sensitive
                def test_sensitive(self): (ROOT / "sensitive").write_text((ROOT / "done").read_text())
                @cpu_bound
                def test_cpu_bound(self): self.assertEqual(((ROOT / "done").exists(), os.nice(0)), (True, 19))
                @exclusive
                def test_exclusive(self):
                    self.assertEqual(len(list(ROOT.glob("_trial_temp*/"))), 1)
                    (ROOT / "done").touch()
            """,
        )
        self.expect("4 passed, 0 failed", 0)

    def test_simulator_tests_run_at_the_lowest_priority_without_a_mark(self) -> None:
        source = """
            class T(unittest.TestCase):
                def test_niceness(self): (ROOT / "niceness").write_text(str(os.nice(0)))
            """
        self.add_module("sim/test_job", source)
        output = self.expect("1 passed, 0 failed", 0, "tests.sim")
        self.assertEqual(int((self.root / "niceness").read_text()), os.nice(0) if RESTARTED in output else 19)

    @thorough
    def test_job_that_another_program_starves_is_restarted_at_normal_priority(self) -> None:
        if os.nice(0) > 10:
            raise unittest.SkipTest("the tests themselves have a low priority")
        source = f"""
            class T(unittest.TestCase):
                def test_computes_until_it_has_normal_priority(self):
                    os.sched_setaffinity(0, [{min(os.sched_getaffinity(0))}])
                    until_s = time.monotonic() + {WAIT_S}
                    while os.nice(0) > {os.nice(0)}: self.assertLess(time.monotonic(), until_s)
            """
        self.add_module("sim/test_job", source)
        with subprocess.Popen(busy(WAIT_S), stdout=subprocess.DEVNULL) as other:
            try:
                output = self.expect("1 passed, 0 failed", 0, "tests.sim")
            finally:
                other.kill()
        self.assertIn(RESTARTED, output)

    def test_short_timeout_of_a_test_is_extended(self) -> None:
        source = """
            from twisted.internet import reactor, task

            class T(unittest.TestCase):
                timeout = 0.001
                def test_waits(self): return task.deferLater(reactor, 0.05)
            """
        self.add_module("test_slow", source)
        self.expect("1 passed, 0 failed", 0, "tests.test_slow")

    def test_interrupted_run_prints_the_failures_of_finished_and_running_jobs(self) -> None:
        source = """
            class T(unittest.SynchronousTestCase):
                def test_a_fails(self): self.fail("found in " + __name__)
                def test_b_hangs(self):
                    if "running" in __name__:
                        (ROOT / "hangs").touch()
                        time.sleep(600)
            """
        for name in ("finished", "running"):
            self.add_module(f"{name}/test_job", source)
        for number in (signal.SIGINT, signal.SIGTERM):
            (self.root / "hangs").unlink(missing_ok=True)
            with self.start("--jobs=1", "tests.finished", "tests.running") as runner:
                while runner.poll() is None and not (self.root / "hangs").exists():
                    time.sleep(0.02)
                runner.send_signal(number)
                output, _ = runner.communicate()
            self.assertEqual(
                (runner.returncode, output.splitlines()[-2:]), (130, ["1 passed, 2 failed", "interrupted"])
            )
            for name in ("finished", "running"):
                self.assertIn(f"found in tests.{name}.test_job", output)
                self.assertIn(f"\n  scripts/test tests.{name}.test_job.T.test_a_fails\n", output)

    @thorough
    def test_jobs_start_in_the_order_of_their_recorded_durations_and_report_their_times(self) -> None:
        source = """
            class T(unittest.TestCase):
                def test_computes(self):
                    until_s = time.process_time() + 0.2
                    while time.process_time() < until_s: pass
            """
        for name in ("a", "b", "c"):
            self.add_module(f"{name}/test_job", source)
        recorded = self.root / "tests" / "runner" / "durations.txt"
        recorded.write_text("  20 1 tests.b\n 900 1 tests.c\n  30 1 tests.deleted\n")
        output = self.expect("3 passed, 0 failed", 0, "--jobs=1", "--slowest=9", "--record")
        self.assertEqual(re.findall(r"tests\.(.): ok", output), ["c", "a", "b"])
        cpu_s = {name: float(seconds) for seconds, name in re.findall(r"([\d.]+) s CPU  (.*)", output)}
        self.assertGreaterEqual(cpu_s["tests.a"], cpu_s["tests.a.test_job.T.test_computes"])
        self.assertGreaterEqual(cpu_s["tests.a.test_job.T.test_computes"], 0.2)
        self.assertNotIn("tests.deleted", recorded.read_text())

    @thorough
    def test_jobs_run_side_by_side_only_if_their_recorded_load_fits_the_cores(self) -> None:
        source = """
            class T(unittest.TestCase):
                def test_counts_the_jobs_that_have_started(self):
                    until_s = time.monotonic() + 90
                    while len(list(ROOT.glob("*.started"))) < {0} and time.monotonic() < until_s:
                        (ROOT / f"{{__name__}}.started").touch()
                        time.sleep(0.02)
                    time.sleep(1)  # long enough for a job that should have waited to show up
                    self.assertEqual(len(list(ROOT.glob("*.started"))), {0})
            """
        for name, started in (("busy", 1), ("idle", 3), ("waiting", 3)):
            self.add_module(f"{name}/test_job", source.format(started))
        recorded = f"90 {180 * cores()} tests.busy\n30 1 tests.idle\n20 1 tests.waiting\n"
        (self.root / "tests" / "runner" / "durations.txt").write_text(recorded)
        self.expect("3 passed, 0 failed", 0)

    @thorough
    def test_interruption_kills_a_worker_that_ignores_it(self) -> None:
        self.add_module(
            "test_stubborn",
            """
            class T(unittest.SynchronousTestCase):
                def test_hangs(self):
                    signal.signal(signal.SIGINT, signal.SIG_IGN)
                    Path("pid").write_text(str(os.getpid()))
                    Path("pid").rename(ROOT / "pid")
                    time.sleep(600)
            """,
        )
        with self.start() as runner:
            while runner.poll() is None and not (self.root / "pid").exists():
                time.sleep(0.02)
            runner.send_signal(signal.SIGTERM)
            runner.communicate()
        self.assertEqual(runner.returncode, 130)
        self.assertRaises(ProcessLookupError, os.kill, int((self.root / "pid").read_text()), 0)

"""Tests of ``python -m tests.simulation``: single runs, campaigns and failure reports."""

import multiprocessing
import os
import pty
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import attrs
import click
from click.testing import CliRunner, Result
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.simulation import __main__ as command
from tests.simulation import campaign
from tests.simulation.options import Options
from tests.simulation.reports.trace import TraceCounters
from tests.tiers import extended, thorough
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import Entry

PAGE = ROOT / "docs" / "contributing/simulation.md"
#: Seeds with short runs.
SEEDS = (1, 3, 6)


def start(*words: str, **options: object) -> subprocess.Popen[str]:
    """Start the simulator's command in a subprocess."""
    return subprocess.Popen(
        [sys.executable, "-m", "tests.simulation", *words],
        cwd=ROOT, text=True, stdout=subprocess.PIPE, **{"stderr": subprocess.PIPE, **options},
    )  # type: ignore[call-overload, no-any-return]  # fmt: skip


def value_of(output: str, name: str) -> str:
    """Return the value that follows the label ``name`` in the command's output."""
    found = re.search(rf"^  {name} +(.*)$", output, re.MULTILINE)
    assert found is not None, output
    return found[1]


class Tripping(TraceCounters):
    """An observer that raises a violation at the fifth log entry."""

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        if entry.seq == 5:
            raise Violation("injected: the fifth entry <is> wrong")


class Failing(TraceCounters):
    """An observer with a bug: it raises an exception that is not a violation."""

    def on_fault(self, what: str) -> None:
        raise ValueError("injected: no violation")


class LoggingFailure(TraceCounters):
    """An observer that logs a failure without raising it."""

    def on_fault(self, what: str) -> None:
        if what == "peace":
            Logger().failure("injected: {what}", Failure(ValueError("swallowed")), what=what)


class CommandCase(unittest.SynchronousTestCase):
    """Base class for tests that invoke the command in this process."""

    def call(self, *words: str, status: int = 0) -> Result:
        """Invoke the command, assert its exit status, and return the result."""
        result = CliRunner().invoke(command.main, words)
        self.assertEqual(result.exit_code, status, result.output)
        return result


@thorough
class OneRunTests(CommandCase):
    """``--seed``."""

    def test_seed_gives_same_run_under_any_hash_seed(self) -> None:
        for seed in SEEDS:
            hashes = {campaign.run_seed(seed).trace_hash}
            for hash_seed in ("1", "2"):
                process = start("--seed", str(seed), env={**os.environ, "PYTHONHASHSEED": hash_seed})
                stdout, stderr = child_timeouts.communicate(process, 300)
                self.assertEqual((process.returncode, stderr), (0, ""))
                hashes.add(value_of(stdout, "trace hash"))
            self.assertEqual(len(hashes), 1, f"seed {seed}")

    def test_different_seeds_and_soak_give_different_runs(self) -> None:
        self.assertEqual(len({campaign.run_seed(seed).trace_hash for seed in SEEDS}), len(SEEDS))
        self.assertNotEqual(Options.draw(2, soak=True), Options.draw(2))

    def test_passing_run_prints_options_and_summary(self) -> None:
        output = self.call("--seed", "6").output
        options = Options.draw(6)
        self.assertEqual(value_of(output, "nodes"), str(options.nodes))
        self.assertEqual(value_of(output, "faults").split(", "), list(options.faults))
        for name, value in attrs.asdict(options).items():
            for printed in value if isinstance(value, dict) else (name,):
                value_of(output, printed)
        result = campaign.run_seed(6)
        self.assertIn(f"{result.virtual_s:.3f} s in {result.steps} steps", value_of(output, "virtual time"))
        self.assertIn(f"committed {result.outcomes['committed']}", value_of(output, "transactions"))
        self.assertIn("All invariants held", output)
        self.assertNotIn("the last", output)

    def test_events_option_prints_events_of_a_passing_run(self) -> None:
        output = self.call("--seed", "6", "--events", "7").output
        _, _, rest = output.partition("the last 7 events\n")
        lines = rest.partition("\n\n")[0].splitlines()
        self.assertEqual(len(lines), 7)
        for line in lines:
            self.assertRegex(line, r"^ +\d+\.\d{6}  [-0-9]  \S")

    def test_violation_prints_options_last_events_and_command(self) -> None:
        self.patch(campaign, "TraceCounters", Tripping)
        output = self.call("--seed", "6", status=1).output
        self.flushLoggedErrors(Violation)
        self.assertIn("\nVIOLATION\n  injected: the fifth entry <is> wrong\n", output)
        self.assertEqual(value_of(output, "nodes"), str(Options.draw(6).nodes))
        self.assertIn("the last 60 events", output)
        events = re.findall(r"^ +(\d+\.\d{6})  [-0-9]  (.*)$", output, re.MULTILINE)
        self.assertEqual(len(events), 60)
        self.assertEqual(f"{float(events[-1][0]):.3f} s", value_of(output, "virtual time").partition(" in")[0])
        self.assertTrue(any(text.startswith("applies 4 = ") for _, text in events))
        self.assertFalse(any("Heartbeat" in text for _, text in events))
        self.assertTrue(output.endswith("to reproduce\n  python -m tests.simulation --seed 6\n"))

    def test_exception_in_observer_is_reported_with_traceback(self) -> None:
        self.patch(campaign, "TraceCounters", Failing)
        output = self.call("--seed", "6", status=1).output
        self.assertIn("VIOLATION\n  the run failed:\n", output)
        self.assertIn("ValueError: injected: no violation", output)

    def test_logged_failure_counts_as_violation(self) -> None:
        self.patch(campaign, "TraceCounters", LoggingFailure)
        output = self.call("--seed", "6", status=1).output
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 2)  # once in the run, and once in its traced repeat
        self.assertIn("VIOLATION\n  injected: peace", output)
        self.assertIn("swallowed", output)

    def test_nondeterministic_run_is_reported(self) -> None:
        hashes_left = iter(["once", "twice"])
        run_seed = campaign.run_seed
        self.patch(campaign, "run_seed", lambda *words: attrs.evolve(run_seed(*words), trace_hash=next(hashes_left)))
        output = self.call("--seed", "6", "--events", "1").output
        self.assertIn("The second run of seed 6 differed from the first (trace hash twice, not once)", output)

    def test_svg_option_draws_the_requested_time_range(self) -> None:
        path = self.mktemp()
        output = self.call("--seed", "6", "--svg", path, "--from", "2", "--to", "4").output
        self.assertIn(f"{path} shows the run from 2.000 s to 4.000 s", output)
        self.assertIn("python -m tests.simulation --seed 6", Path(path).read_text())

    def test_diagram_ends_at_the_violation_by_default(self) -> None:
        self.patch(campaign, "TraceCounters", Tripping)
        path = self.mktemp()
        self.call("--seed", "6", "--svg", path, status=1)
        self.flushLoggedErrors(Violation)
        self.assertIn("injected: the fifth entry &lt;is&gt; wrong", Path(path).read_text())

    def test_window_defaults_to_first_fault_or_violation(self) -> None:
        good = campaign.Result(1, virtual_s=20.0)
        bad = campaign.Result(1, violation="wrong", virtual_s=20.0)
        self.assertEqual(command.DiagramWindow(None, None).of(good), (1.5, 4.5))
        self.assertEqual(command.DiagramWindow(5.0, None).of(good), (5.0, 8.0))
        self.assertEqual(command.DiagramWindow(None, 2.0).of(good), (0.0, 2.0))
        self.assertEqual(command.DiagramWindow(5.0, 6.0).of(bad), (5.0, 6.0))
        self.assertEqual(command.DiagramWindow(None, None).of(bad), (17.0, 20.0))
        self.assertEqual(command.DiagramWindow(5.0, None).of(bad), (5.0, 20.0))


@extended
class UsageTests(CommandCase):
    def test_every_option_has_help(self) -> None:
        output = self.call("--help").output
        for option in command.main.params:
            assert isinstance(option, click.Option)
            self.assertIn(option.opts[0], output)
            self.assertTrue(option.help, option.name)

    def test_invalid_usage_is_rejected_with_the_reason(self) -> None:
        for words, text in (
            ((), "Specify exactly one of"),
            (("--seed", "1", "--seeds", "1-2"), "Specify exactly one of"),
            (("--seeds", "7"), "'7' is not a range of seeds; write it like 1-1000"),
            (("--seeds", "9-3"), "the lower seed first"),
            (("--seed", "-1"), "-1 is not in the range"),
            (("--seed", "1", "--jobs", "2"), "--jobs can only be used with --seeds."),
            (("--seed", "1", "--keep-going"), "--keep-going can only be used with --seeds."),
            (("--seeds", "1-2", "--svg", self.mktemp()), "--svg can only be used with --seed."),
            (("--seeds", "1-2", "--from", "3"), "--from can only be used with --seed."),
            (("--seed", "1", "--to", "3"), "require --svg FILE"),
            (("--seed", "1", "--timeout", "1s"), "--timeout can only be used with --noise."),
            (("--seeds", "1-2", "--noise", "1h"), "Specify exactly one of"),
            (("--noise", "1h", "--seed", "1", "--svg", self.mktemp()), "--svg can only be used with --seed."),
            (("--noise", "1h", "--soak"), "--soak and --events can only be used with --seed or --seeds"),
            (("--cost", "--events", "3"), "--soak and --events can only be used with --seed or --seeds."),
            (("--seed", "1", "--copies", "--soak"), "--copies cannot be used with"),
            (("--cost", "--seed", "3"), "Specify exactly one of"),
            (("--noise", "60"), "'60' has no unit: write 60s or 60ms"),
            (("--noise", "0s"), "'0s' must be greater than zero"),
            (("--noise", "1h", "--nodes", "1"), "1 is not in the range 2<=x<=101"),
            (("--seed", "1", "--svg", self.mktemp(), "--from", "3", "--to", "3"), "--from 3 must be before --to 3"),
            (("--seed", "1", "--svg", "/nonexistent/a.svg"), "/nonexistent/a.svg"),
        ):
            self.assertIn(text, self.call(*words, status=2).output)

    def test_documented_commands_are_valid(self) -> None:
        lines = re.findall(r"python -m tests\.simulation (.*)$", PAGE.read_text(), re.MULTILINE)
        self.assertGreater(len(lines), 4)
        for line in lines:
            words = [self.mktemp() if word.endswith(".svg") else word for word in line.split()]
            with command.main.make_context("sim", words) as context:
                command._check_usage(context)

    def test_documented_observer_runs_and_reports_violations(self) -> None:
        (program,) = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
        ran = child_timeouts.run([sys.executable, "-c", program], 300, cwd=ROOT, text=True)
        lines = ran.stdout.splitlines()
        self.assertEqual([line.split()[0] for line in lines], [str(seed) for seed in range(10)], ran.stderr)
        self.assertRegex(ran.stdout, r"node \d applied \d+ without a delay")


# --- many runs ---------------------------------------------------------------------------------


def die_at_three(seed: int, soak: bool) -> campaign.Result:
    """A task that kills its worker on seed 3."""
    if seed == 3:
        os._exit(7)
    return campaign.Result(seed, soak, trace_hash=str(seed))


def hang(seed: int, soak: bool) -> campaign.Result:
    """A task that never returns."""
    threading.Event().wait()
    raise AssertionError("unreachable")


def violate(seed: int, soak: bool) -> campaign.Result:
    """A task that reports a violation for every seed."""
    return campaign.Result(seed, soak, "wrong", "hash")


@thorough
class CampaignTests(CommandCase):
    """Many seeds in several processes."""

    def test_two_workers_give_same_results_as_one_process(self) -> None:
        reported: list[int] = []
        done = campaign.run(SEEDS, 2, on_result=lambda result: reported.append(result.seed))
        alone = [attrs.evolve(campaign.run_seed(seed), cpu_s=0.0) for seed in SEEDS]
        self.assertEqual([attrs.evolve(result, cpu_s=0.0) for result in done.results], alone)
        self.assertEqual(sorted(reported), list(SEEDS))
        self.assertEqual((done.failing, done.asked, done.interrupted), ((), len(SEEDS), False))
        self.assertEqual(done.virtual_s, sum(result.virtual_s for result in alone))
        self.assertEqual(done.reached.runs, len(SEEDS))

    def test_dead_worker_is_reported_and_other_seeds_finish(self) -> None:
        done = campaign.run(range(1, 8), 2, task=die_at_three)
        self.assertEqual([result.seed for result in done.results], list(range(1, 8)))
        (failing,) = done.failing
        self.assertEqual((failing.seed, failing.lost), (3, True))
        self.assertEqual(failing.violation, "the worker died with exit status 7")
        self.assertEqual(multiprocessing.active_children(), [])

    def test_hung_worker_is_killed_and_reported(self) -> None:
        done = campaign.run([1], 1, task=hang, timeout_s=1.0)
        (failing,) = done.failing
        self.assertEqual(failing.violation, "the worker returned no result within 1 s and was killed")
        self.assertTrue(failing.lost)
        self.assertEqual(multiprocessing.active_children(), [])

    def test_soak_runs_have_their_own_time_limit(self) -> None:
        self.patch(campaign, "TIMEOUT_S", 0.1)
        self.patch(campaign, "SOAK_TIMEOUT_S", 0.2)
        for soak, limit in ((False, "within 0.1 s"), (True, "within 0.2 s")):
            self.assertIn(limit, campaign.run([1], 1, soak, task=hang).failing[0].violation)

    def test_failure_limit_stops_new_seeds_but_finishes_running_ones(self) -> None:
        done = campaign.run(range(50), 2, failures_max=3, task=violate)
        self.assertIn(len(done.results), (3, 4))
        self.assertEqual(done.asked, 50)
        self.assertEqual(len(campaign.run(range(5), 2, task=violate).results), 5)

    def test_interrupt_keeps_results_so_far(self) -> None:
        def on_result(result: campaign.Result) -> None:
            if result.seed == 2:
                raise KeyboardInterrupt

        done = campaign.run([1, 2, 4, 5], 1, on_result=on_result, task=die_at_three)
        self.assertTrue(done.interrupted)
        self.assertEqual([result.seed for result in done.results], [1, 2])
        self.assertEqual(multiprocessing.active_children(), [])

    def test_summary_prints_totals_and_missed_probes(self) -> None:
        output = self.call("--seeds", "0-1", "--jobs", "1").output
        results = [campaign.run_seed(seed) for seed in (0, 1)]
        self.assertEqual(value_of(output, "seeds"), "2 of 2, 0 with a violation")
        committed = sum(result.outcomes["committed"] for result in results)
        self.assertIn(f"committed {committed}", value_of(output, "transactions"))
        self.assertRegex(value_of(output, "skipped checks"), r"single steps \d of 2 \(\d+%\)")
        self.assertIn("coverage probes were hit in 2 runs", output)
        self.assertIn("never hit: ", output)

    def test_marks_option_fails_if_probes_are_missed(self) -> None:
        output = self.call("--seeds", "0-1", "--jobs", "1", "--marks", status=1).output
        self.assertRegex(output, r"\n\d+ coverage probes were never hit\.\n$")

    def test_failing_seeds_are_reported_with_events_if_available(self) -> None:
        self.patch(campaign, "TraceCounters", Tripping)
        failing = campaign.run_seed(6)
        lost = campaign.Result(2, True, "the worker died")
        done = campaign.CampaignResult((lost, failing), 2, 1, 1.0)
        self.patch(campaign, "run", lambda *words, **named: done)
        output = self.call("--seeds", "5-6", "--events", "9", status=1).output
        self.flushLoggedErrors(Violation)
        _, of_lost, of_failing = re.split(r"\nVIOLATION\n", output)
        self.assertIn("  the worker died\n\nto reproduce\n  python -m tests.simulation --seed 2 --soak\n", of_lost)
        self.assertIn("  injected: the fifth entry <is> wrong\n\nthe last 9 events\n", of_failing)
        self.assertIn("to reproduce\n  python -m tests.simulation --seed 6\n", of_failing)
        self.assertTrue(output.endswith("seeds with a violation\n  2, 6\n"))

    def test_progress_bar_is_shown_on_a_terminal(self) -> None:
        ours, theirs = pty.openpty()
        self.addCleanup(os.close, ours)
        process = start("--seeds", "0-1", "--jobs", "1", stderr=theirs, env={**os.environ, "TERM": "xterm"})
        os.close(theirs)
        drawn = b""
        while chunk := self.read(ours):
            drawn += chunk
        stdout, _ = child_timeouts.communicate(process, 300)
        self.assertEqual(process.returncode, 0)
        self.assertIn(b"2 of 2 seeds, ", drawn)
        self.assertIn(b"per minute and core), 0 violations", drawn)
        self.assertNotIn("\x1b", stdout)

    def read(self, terminal: int) -> bytes:
        """Read from the terminal. Return empty bytes once the other side is closed."""
        try:
            return os.read(terminal, 65536)
        except OSError:  # Linux reports EIO where other systems report end of file
            return b""

    def test_ctrl_c_to_process_group_prints_summary_without_errors(self) -> None:
        # A script's background jobs ignore SIGINT, and the child would inherit that unless the handler is restored.
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        process = start("--seeds", "0-100000", "--jobs", "1", start_new_session=True)
        self.addCleanup(process.kill)
        assert process.stderr is not None
        first = process.stderr.readline()
        self.assertRegex(first, r"^\d+ of 100001 seeds, .* per minute and core\), \d+ violations\n$")
        os.killpg(process.pid, signal.SIGINT)
        stdout, stderr = child_timeouts.communicate(process, 300)
        violations = int(value_of(stdout, "seeds").removesuffix(" with a violation").rpartition(" ")[2])
        self.assertEqual(process.returncode, 1 if violations else 130, stderr)
        self.assertTrue(stdout.endswith("\nInterrupted.\n"))
        self.assertEqual([line for line in stderr.splitlines() if " of 100001 seeds" not in line], [])

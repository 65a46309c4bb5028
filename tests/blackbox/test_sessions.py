"""Full fault-injection sessions on real clusters. See ``docs/contributing/testing.md``."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from twisted.trial import unittest

from tests.blackbox import machine, nemesis
from tests.blackbox.__main__ import REPORT
from tests.blackbox.calibration import ANOMALIES
from tests.blackbox.lab import ROOT
from tests.blackbox.whole import WORKLOADS, WholeSession
from tests.released.trees import LAST_RELEASE
from tests.tiers import THOROUGH, extended, sensitive, thorough

#: The timeout for a session: several times its duration on a busy machine.
SESSION_TIMEOUT_S = 900.0
#: The faults during which a session requires commits.
STALLING = {"PauseMachine", "DropConnections", "RefuseTcp", "DropLarge"}


def matching_processes(*words: str) -> list[int]:
    """Return the IDs of processes whose NUL-separated command line contains all of ``words``."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = path.read_text(errors="replace")
        except FileNotFoundError, ProcessLookupError:  # the process has just exited
            continue
        if all(word in line for word in words):
            found.append(int(path.parent.name))
    return found


class SessionCase(unittest.TestCase):
    """Base class for tests that run a session in its own process and namespaces."""

    def setUp(self) -> None:
        why = machine.lack("namespaces")
        if why:
            raise unittest.SkipTest(f"namespaces: {why}")

    def run_session(self, *arguments: str) -> dict[str, Any]:
        """Run a session that must pass, and return its report."""
        directory = Path(self.mktemp()).absolute()
        command = [sys.executable, "-m", "tests.blackbox", *arguments, "--directory", str(directory)]
        done = subprocess.run(
            command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=SESSION_TIMEOUT_S
        )
        self.assertEqual(done.returncode, 0, f"{' '.join(command[1:])}\n{done.stdout}")
        report: dict[str, Any] = json.loads((directory / REPORT).read_text())
        self.assertEqual(report["complaints"], [])
        return report

    def session(self, *arguments: str) -> dict[str, Any]:
        """Run a session that must pass and detect the injected anomalies, and return its report."""
        report = self.run_session(*arguments)
        self.assertEqual(set(report["lies"]), {"a stale read", *ANOMALIES}, "the anomalies injected for calibration")
        return report


@extended
class ProcessTests(SessionCase):
    def test_killing_a_session_kills_all_its_processes(self) -> None:
        directory = str(Path(self.mktemp()).absolute())
        command = [sys.executable, "-m", "tests.blackbox", "--episodes", "1000", "--directory", directory]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as session:
            assert session.stdout is not None
            session.stdout.readline()  # an episode is over, so there are nodes
            self.assertEqual(len(matching_processes(directory, "\0vbcast\0")), 3)
            session.kill()
            session.stdout.read()  # returns when the namespaces' init exits; the kernel then kills the rest
        until_s = time.monotonic() + SESSION_TIMEOUT_S
        while (left := matching_processes(directory)) and time.monotonic() < until_s:
            time.sleep(0.02)
        self.assertEqual(left, [])

    def test_session_without_a_limit_is_a_usage_error(self) -> None:
        command = [sys.executable, "-m", "tests.blackbox", "--seed", "1"]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SESSION_TIMEOUT_S)
        self.assertEqual(done.returncode, 2)
        self.assertIn("a limit is required: --minutes M or --episodes E", done.stderr)

    def test_unsupported_machine_reports_what_is_missing(self) -> None:
        command = [sys.executable, "-m", "tests.blackbox", "--minutes", "1"]
        environment = {**os.environ, "PATH": "/nowhere"}
        done = subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, timeout=SESSION_TIMEOUT_S, env=environment
        )
        self.assertEqual(
            (done.returncode, done.stdout), (2, "this machine cannot run a session: unshare is not installed\n")
        )


@sensitive
@extended
class RandomFaultTests(SessionCase):
    def attack(self, nodes: int, seed: int, episodes: int, *options: str) -> dict[str, Any]:
        """Run a session with random faults, check that clients made progress, and return the report."""
        report = self.session("--nodes", str(nodes), "--seed", str(seed), "--episodes", str(episodes), *options)
        self.assertEqual(len(report["episodes"]), episodes)
        for outcome in ("reads answered", "writes answered"):
            self.assertGreater(report["outcomes"][outcome], 10 * episodes, report["outcomes"])
        self.assertGreater(report["lives"], nodes)
        return report

    def test_three_nodes_survive_faults_of_real_disks_clocks_and_connections(self) -> None:
        """The simulator only models these faults. It covers partitions and pauses better than a short session can."""
        real = {"Kill", "KillAtSync", "FailDisk", "FillDisk", "StepClock", "CutMaster", *STALLING}
        kinds = {kind.__name__ for kind in nemesis.available()} & real
        self.assert_injected(kinds, self.attack(3, 1, len(kinds), *(f"--only={kind}" for kind in sorted(kinds))))

    @thorough
    def test_three_nodes_survive_every_available_kind_of_fault(self) -> None:
        self.assert_injected({kind.__name__ for kind in nemesis.available()}, self.attack(3, 1, 26))

    def assert_injected(self, kinds: set[str], report: dict[str, Any]) -> None:
        self.assertEqual(set(report["kinds"]), kinds)
        self.assertEqual(set(report["stalls_s"]), STALLING & kinds)

    @thorough
    def test_five_nodes_survive_random_faults(self) -> None:
        self.attack(5, 2, 24)

    @thorough
    def test_cluster_survives_repeatedly_frozen_and_partitioned_masters(self) -> None:
        if machine.lack("packet filter"):
            raise unittest.SkipTest(f"packet filter: {machine.lack('packet filter')}")
        report = self.session("--only", "Depose", "--only", "CutMaster", "--seed", "5", "--episodes", "14")
        self.assertEqual(report["kinds"], {"Depose": 7, "CutMaster": 7})


@thorough
@sensitive
class WholeProductTests(SessionCase):
    def test_guarantees_hold_while_all_features_are_in_use(self) -> None:
        short = [
            "QueuedAbsences",
            "SimultaneousAbsences",
            "CrossedAbsences",
            "Evacuation",
            "PlatformEvacuation",
            "WrappedJobs",
            "FailMaster",
            "FreezeLockWaiter",
            "CorruptDisk",
            "RevertDisk",
            "Join",
            "SlowMachines",
        ]
        kinds = [kind.__name__ for kind in nemesis.available(WholeSession.kinds) if THOROUGH or kind.__name__ in short]
        options = ["--story=whole", "--heartbeat-timeout=3"]
        if THOROUGH:
            options.append(f"--upgrade-from={LAST_RELEASE}")
        report = self.run_session(*options, f"--episodes={len(kinds)}", *(f"--only={kind}" for kind in kinds))
        self.assertEqual(set(report["kinds"]), set(kinds))
        for workload in WORKLOADS:
            for work in workload.required:
                self.assertGreater(report["work"][workload.__name__][work], 0, f"{workload.__name__}: {work}")


@thorough
@sensitive
class ScenarioTests(SessionCase):
    def need(self, *capabilities: str) -> None:
        """Skip the test if this machine lacks any of these capabilities."""
        for capability in capabilities:
            why = machine.lack(capability)
            if why:
                raise unittest.SkipTest(f"{capability}: {why}")

    def test_wall_clock_steps_do_not_affect_timers(self) -> None:
        self.need("stepped clock")
        self.session("--story", "clocks")

    def test_nothing_is_acknowledged_without_a_quorum_of_disks(self) -> None:
        self.need("packet filter", "tracing")
        self.session("--story", "last-disk")

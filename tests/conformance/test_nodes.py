"""This version of the node, and the last release, pass the conformance suite."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.conformance.sample import SAMPLE
from tests.released.trees import LAST_RELEASE, RELEASED_LEVEL, extract, tree_of
from tests.tiers import extended, sensitive, thorough
from txvbcast.conformance.catalog import Case, all_cases
from txvbcast.conformance.report import to_text
from txvbcast.conformance.requirements import SECTIONS, load_requirements
from txvbcast.conformance.results import Outcome
from txvbcast.conformance.runner import Run, run_cases
from txvbcast.conformance.target import DEFAULT_COMMAND, PLACEHOLDER, Target
from txvbcast.deploy.local_cluster import TIMEOUT_S

#: The requirements that are new or stricter since the last release. Each needs an upgrade step in the changelog.
STRICTER: set[str] = {"VOTE-22"}
#: The cases of new requirements that the last release fails.
FAILED_BY_LAST_RELEASE: set[str] = {
    "test_node_with_an_empty_log_rejects_a_peer_below_level_18",
    "test_old_log_rises_only_to_a_members_hold_and_takes_no_transaction_there",
}
#: The cases that need a higher feature level than that of the last release.
SKIPPED_BY_LAST_RELEASE: set[str] = {"test_decision_omits_a_transaction_with_different_writes_on_one_basis"}

_STRICT_NODE = Path(__file__).with_name("strict_node.py")


class NodeCase(unittest.SynchronousTestCase):
    def assert_all_pass(self, cases: Sequence[Case], jobs: int = 1) -> None:
        """Check that this version passes ``cases``, and logs no traceback in any of them."""
        tracebacks = Path(self.mktemp()).absolute()
        run = run_cases(patient_target(strict_command(tracebacks)), cases, jobs)
        self.assertEqual(len(run.having(Outcome.PASSED)), len(cases), to_text(run))
        self.assertEqual(tracebacks.read_text(), "")


def patient_target(command: tuple[str, ...]) -> Target:
    """Return a target whose time limits allow for a busy machine."""
    return Target(command, timeout_s=TIMEOUT_S, start_timeout_s=TIMEOUT_S)


def strict_command(tracebacks: Path) -> tuple[str, ...]:
    """Return the command of a node that exits when it logs a traceback, and appends that to ``tracebacks``."""
    tracebacks.touch()
    twistd = ("--nodaemon", "--pidfile=", "vbcast", "--config", PLACEHOLDER)
    return (sys.executable, "-P", str(_STRICT_NODE), str(tracebacks), *twistd)


def run_last_release(cases: Sequence[Case], jobs: int) -> Run:
    """Run ``cases`` against the node of the last release."""
    return run_cases(patient_target(("env", f"PYTHONPATH={tree_of(LAST_RELEASE)}", *DEFAULT_COMMAND)), cases, jobs)


class SampleTests(NodeCase):
    def test_sample_has_a_case_of_every_section(self) -> None:
        self.assertEqual({case.section for case in SAMPLE}, set(SECTIONS))

    @extended
    def test_this_version_passes_the_sample(self) -> None:
        self.assert_all_pass(SAMPLE)

    @thorough
    def test_last_release_passes_the_sample(self) -> None:
        run = run_last_release(SAMPLE, jobs=1)
        self.assertEqual((run.level, len(run.having(Outcome.PASSED))), (RELEASED_LEVEL, len(SAMPLE)), to_text(run))


@extended
class StricterRequirementTests(unittest.SynchronousTestCase):
    def test_only_the_listed_requirements_have_gained_a_must(self) -> None:
        """A requirement is stricter if it is new, applies to more nodes, or says MUST more often than it did."""
        tree = Path(self.mktemp()).absolute()
        extract(tree, LAST_RELEASE, "docs/protocol")
        released = load_requirements(tree / "docs/protocol")
        gained = {
            name
            for name, now in load_requirements().items()
            if "MUST" in now.text
            and (
                name not in released
                or now.profile not in ("full", released[name].profile)
                or now.text.count("MUST") > released[name].text.count("MUST")
            )
        }
        self.assertEqual(gained, STRICTER)


class StrictNodeTests(unittest.SynchronousTestCase):
    def test_traceback_of_either_logging_system_is_recorded_and_ends_the_process(self) -> None:
        for report in ("log.err()", "Logger().failure('failed')"):
            path = Path(self.mktemp()).absolute()
            program = f"""if True:
                from twisted.logger import Logger, globalLogPublisher
                from twisted.python import log
                from tests.conformance.strict_node import exit_on_traceback
                globalLogPublisher.addObserver(lambda event: exit_on_traceback({str(path)!r}, event))
                try:
                    1 / 0
                except ZeroDivisionError:
                    {report}
            """
            ended = subprocess.run((sys.executable, "-c", program), cwd=ROOT, capture_output=True, check=False)
            self.assertEqual(ended.returncode, os.EX_SOFTWARE, ended.stderr)
            self.assertIn("ZeroDivisionError", path.read_text())


@thorough
@sensitive  # Linux can give the session of each worker as much CPU time as all other tests together
class WholeSuiteTests(NodeCase):
    def test_this_version_passes_every_case_and_skips_none(self) -> None:
        self.assert_all_pass(all_cases(), jobs=2)


@thorough
@sensitive
class ReleaseTests(unittest.SynchronousTestCase):
    def test_last_release_fails_or_skips_only_the_listed_cases(self) -> None:
        run = run_last_release(all_cases(), jobs=2)
        failed, skipped = (
            {result.case.rpartition(".")[2] for result in run.having(each)}
            for each in (Outcome.FAILED, Outcome.SKIPPED)
        )
        self.assertEqual((failed, skipped), (FAILED_BY_LAST_RELEASE, SKIPPED_BY_LAST_RELEASE), to_text(run))

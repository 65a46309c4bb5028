"""This version of the node, and the releases, pass the conformance suite."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.conformance.sample import SAMPLE
from tests.released.trees import RELEASED_LEVEL, RELEASES, VERSION_0_1, VERSION_0_2, VERSION_0_9, extract, tree_of
from tests.tiers import extended, sensitive, thorough
from txvbcast.conformance.catalog import Case, all_cases, select
from txvbcast.conformance.report import to_text
from txvbcast.conformance.requirements import SECTIONS, load_requirements
from txvbcast.conformance.results import Outcome
from txvbcast.conformance.runner import Run, run_cases
from txvbcast.conformance.target import DEFAULT_COMMAND, PLACEHOLDER, Target
from txvbcast.deploy.local_cluster import TIMEOUT_S

#: The cases that version 0.2.0 fails, by their full names, each with the bug that has been fixed since.
FAULTS_OF_0_2: dict[str, str] = {
    "test_handover.OutgoingMasterTests.test_successor_whose_announcement_has_crossed_the_handoff_hands_over_again": (
        "it stays master while it is inactive"
    ),
}
#: The same for version 0.1.0.
FAULTS_OF_0_1: dict[str, str] = {
    **FAULTS_OF_0_2,
    "test_catch_up.AdoptionTests.test_log_that_ends_before_a_committed_entry_is_not_adopted": (
        "it acknowledges the log of a new master that ends before its own committed entries"
    ),
    "test_catch_up.AdoptionTests.test_log_with_another_epoch_at_a_committed_seq_is_not_adopted": (
        "it acknowledges the log of a new master that differs in a committed entry"
    ),
    "test_handshake.AcceptingTests.test_non_member_that_names_the_members_is_rejected_unless_its_log_is_newer": (
        "it accepts the link, and then drops it with a KeyError"
    ),
    "test_voting.ParticipantTests.test_withdraw_from_another_member_than_the_origin_is_ignored": (
        "it accepts a WITHDRAW from any member"
    ),
}
#: The case of an optional field, which versions up to 0.9.0 do not send.
CHOSEN_MASTER = "test_absences.PatentTests.test_figure_5_chosen_master_is_reinstated_after_its_absence"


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


def run_release(commit: str, cases: Sequence[Case], jobs: int) -> Run:
    """Run ``cases`` against the node of a release."""
    return run_cases(patient_target(("env", f"PYTHONPATH={tree_of(commit)}", *DEFAULT_COMMAND)), cases, jobs)


class SampleTests(NodeCase):
    def test_sample_has_a_case_of_every_section(self) -> None:
        self.assertEqual({case.section for case in SAMPLE}, set(SECTIONS))

    @extended
    def test_this_version_passes_the_sample(self) -> None:
        self.assert_all_pass(SAMPLE)

    @extended
    def test_case_of_the_chosen_master_passes_and_is_skipped_for_a_node_without_the_field(self) -> None:
        cases = select([CHOSEN_MASTER])
        self.assert_all_pass(cases)
        run = run_release(VERSION_0_9, cases, jobs=1)
        self.assertEqual(len(run.having(Outcome.SKIPPED)), 1, to_text(run))

    @extended
    def test_previous_release_passes_the_sample(self) -> None:
        run = run_release(RELEASES[-1], SAMPLE, jobs=1)
        self.assertEqual(
            (run.target.level, len(run.having(Outcome.PASSED))), (RELEASED_LEVEL, len(SAMPLE)), to_text(run)
        )


@extended
class ReleasedLevelTests(unittest.SynchronousTestCase):
    def test_released_feature_levels_have_gained_no_must(self) -> None:
        """A requirement must not be new, apply to more nodes, or say MUST more often than in the previous release."""
        tree = Path(self.mktemp())
        extract(tree, RELEASES[-1], "docs/protocol")
        released = load_requirements(tree.absolute() / "docs/protocol")
        gained = [
            name
            for name, now in load_requirements().items()
            if now.level <= RELEASED_LEVEL
            and "MUST" in now.text
            and (
                name not in released
                or now.level < released[name].level
                or now.profile not in ("full", released[name].profile)
                or now.text.count("MUST") > released[name].text.count("MUST")
            )
        ]
        self.assertEqual(gained, [], f"give each new MUST a requirement of its own, at level {RELEASED_LEVEL + 1}")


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
    def test_version_0_1_fails_only_for_known_faults(self) -> None:
        self.check(VERSION_0_1, 7, FAULTS_OF_0_1)

    def test_version_0_2_fails_only_for_known_faults(self) -> None:
        self.check(VERSION_0_2, 10, FAULTS_OF_0_2)

    def test_previous_release_fails_no_case(self) -> None:
        self.check(RELEASES[-1], RELEASED_LEVEL, {})

    def check(self, commit: str, level: int, faults: dict[str, str]) -> None:
        """Check that a release fails exactly these cases, and skips only those of later features."""
        run = run_release(commit, all_cases(), jobs=2)
        self.assertEqual(run.target.level, level, to_text(run))
        self.assertEqual({result.case for result in run.having(Outcome.FAILED)}, set(faults), to_text(run))
        for result in (each for each in run.having(Outcome.SKIPPED) if each.case != CHOSEN_MASTER):
            self.assertGreater(max(load_requirements()[name].level for name in result.requirements), level, result.case)

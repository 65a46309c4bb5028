"""This version of the node, and the releases, pass the conformance suite."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.cluster.test_upgrade import unpack_earlier
from tests.released.trees import VERSION_0_1, VERSION_0_2
from tests.tiers import thorough
from txvbcast.conformance.catalog import Case, all_cases
from txvbcast.conformance.report import to_text
from txvbcast.conformance.requirements import SECTIONS, load_requirements
from txvbcast.conformance.results import Outcome
from txvbcast.conformance.runner import run_cases
from txvbcast.conformance.target import DEFAULT_COMMAND, PLACEHOLDER, Target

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


_STRICT_NODE = Path(__file__).with_name("strict_node.py")


class NodeCase(unittest.SynchronousTestCase):
    def assert_all_pass(self, cases: Sequence[Case], jobs: int = 1) -> None:
        """Check that this version passes ``cases``, and logs no traceback in any of them."""
        tracebacks = Path(self.mktemp()).absolute()
        run = run_cases(Target(strict_command(tracebacks)), cases, jobs)
        self.assertEqual(len(run.having(Outcome.PASSED)), len(cases), to_text(run))
        self.assertEqual(tracebacks.read_text(), "")


def strict_command(tracebacks: Path) -> tuple[str, ...]:
    """Return the command of a node that exits when it logs a traceback, and appends that to ``tracebacks``."""
    tracebacks.touch()
    twistd = ("--nodaemon", "--pidfile=", "vbcast", "--config", PLACEHOLDER)
    return (sys.executable, "-P", str(_STRICT_NODE), str(tracebacks), *twistd)


@thorough
class SampleTests(NodeCase):
    def test_first_case_of_each_section_passes(self) -> None:
        first = {case.section: case for case in reversed(all_cases())}
        self.assert_all_pass(list(first.values()))
        self.assertEqual([section for section in SECTIONS if section not in first], [])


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
class WholeSuiteTests(NodeCase):
    def test_this_version_passes_every_case_and_skips_none(self) -> None:
        self.assert_all_pass(all_cases(), jobs=2)


@thorough
class ReleaseTests(unittest.SynchronousTestCase):
    def test_version_0_1_fails_only_for_known_faults(self) -> None:
        self.check(VERSION_0_1, 7, FAULTS_OF_0_1)

    def test_version_0_2_fails_only_for_known_faults(self) -> None:
        self.check(VERSION_0_2, 10, FAULTS_OF_0_2)

    def check(self, commit: str, level: int, faults: dict[str, str]) -> None:
        """Check that a release fails exactly these cases, and skips only those of later feature levels."""
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code, commit)
        run = run_cases(Target(("env", f"PYTHONPATH={code}", *DEFAULT_COMMAND)), all_cases(), jobs=2)
        self.assertEqual(run.target.level, level, to_text(run))
        self.assertEqual({result.case for result in run.having(Outcome.FAILED)}, set(faults), to_text(run))
        for result in run.having(Outcome.SKIPPED):
            self.assertGreater(max(load_requirements()[name].level for name in result.requirements), level, result.case)

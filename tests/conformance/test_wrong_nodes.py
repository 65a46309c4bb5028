"""The conformance suite can fail: every deliberately wrong node fails the case that is meant to detect it."""

import importlib.util
from collections.abc import Callable

from twisted.trial import unittest

from tests.conformance.patched_node import compile_patched
from tests.conformance.wrong import WrongNode, wrong_nodes
from tests.tiers import thorough
from txvbcast.conformance.catalog import select
from txvbcast.conformance.requirements import SECTIONS
from txvbcast.conformance.results import Outcome
from txvbcast.conformance.runner import run_cases
from txvbcast.conformance.target import Target

ALL = [(section, wrong) for section in SECTIONS for wrong in wrong_nodes(section)]
#: Many wrong nodes fail by never sending a message, and this is how long each of them takes.
TIMEOUT_S = 5.0
#: A stall can hide a message that is too early or forbidden, because the cases only ever err towards passing.
ATTEMPTS = 3


class TableTests(unittest.SynchronousTestCase):
    def test_every_section_has_at_least_two_wrong_nodes(self) -> None:
        self.assertEqual([section for section in SECTIONS if len(wrong_nodes(section)) < 2], [])

    def test_names_are_unique(self) -> None:
        self.assertEqual(len({(section, wrong.name) for section, wrong in ALL}), len(ALL))

    def test_every_patch_applies(self) -> None:
        for _, wrong in ALL:
            self.assertNotEqual(wrong.old, wrong.new, wrong.name)
            compile_patched(importlib.util.find_spec(wrong.module).origin, wrong.old, wrong.new)

    def test_every_wrong_node_names_one_case_of_its_section(self) -> None:
        for section, wrong in ALL:
            self.assertEqual([case.section for case in select([wrong.case])], [section], wrong.name)


@thorough
class DetectionTests(unittest.SynchronousTestCase):
    """One test per wrong node, named ``test_SECTION_NAME``."""


def _make_test(wrong: WrongNode) -> Callable[[DetectionTests], None]:
    def test(self: DetectionTests) -> None:
        target = Target(wrong.command, timeout_s=TIMEOUT_S)
        for _ in range(ATTEMPTS):
            (result,) = run_cases(target, select([wrong.case])).results
            if result.outcome is not Outcome.PASSED:
                break
        self.assertIs(result.outcome, Outcome.FAILED)
        # A node that does not even reach the starting point, or a bug in the case, would prove nothing.
        evidence = result.evidence
        explanation = evidence.explain(result.requirements)
        self.assertTrue(evidence.location, explanation)
        self.assertNotIn("self.start_", evidence.location, explanation)
        self.assertNotIn("Traceback", evidence.reason, explanation)

    return test


for _section, _wrong in ALL:
    setattr(DetectionTests, f"test_{_section.lower()}_{_wrong.name}", _make_test(_wrong))

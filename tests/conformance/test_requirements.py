"""The parser of the specification, and the coverage of its requirements by cases."""

from pathlib import Path

from twisted.python.reflect import namedAny
from twisted.trial import unittest

from tests import ROOT
from tests.conformance.stale_messages import OTHER_MUSTS, STALE_MESSAGE_CASES
from txvbcast.conformance.catalog import all_cases, module_of, select
from txvbcast.conformance.requirements import SECTIONS, SPEC_DIR, Requirement, load_requirements, parse_page


class ParserTests(unittest.SynchronousTestCase):
    def test_wrapped_paragraph_is_one_requirement_whose_first_keyword_counts(self) -> None:
        page = "# Title\n\nProse with MUST.\n\n**SNAP-2** (full) A node SHOULD NOT [wait](a.md),\nand MUST go.\n"
        expected = Requirement("SNAP-2", "SHOULD", "full", "A node SHOULD NOT wait, and MUST go.")
        self.assertEqual(list(parse_page(page)), [expected])

    def test_not_observable_mark_gives_the_covering_test(self) -> None:
        (found,) = parse_page("**REPL-1** (all) It MUST sync. Not\nobservable; covered by `tests.a.B.test_c`.")
        self.assertEqual((found.profile, found.covered_by), ("all", "tests.a.B.test_c"))

    def test_code_blocks_are_ignored(self) -> None:
        self.assertEqual(list(parse_page("```\n\n**REPL-1** (all) It MUST go.\n\n```\n")), [])

    def test_malformed_requirements_are_rejected(self) -> None:
        for page in (
            "**REPL-1** It MUST go.",
            "**REPL-1** (some) It MUST go.",
            "**REPL-1** (all) It must go.",
            "- **REPL-1** (all) It MUST go.",
            "Prose.\n**REPL-1** (all) It MUST go.",
            "**REPL-1** (all) It MUST go.\n**REPL-2** (all) It MUST stay.",
            "**REPL-1** (all) It MUST go. Not observable.",
        ):
            self.assertIn("REPL-1", str(self.assertRaises(ValueError, list, parse_page(page))))

    def test_repeated_or_misplaced_id_is_rejected(self) -> None:
        for second, problem in (("FRAME-1", "defined twice"), ("LINK-1", "must begin with FRAME")):
            directory = Path(self.mktemp())
            directory.mkdir()
            (directory / "framing.md").write_text(f"**FRAME-1** (all) It MUST go.\n\n**{second}** (all) It MAY go.")
            self.assertIn(problem, str(self.assertRaises(ValueError, load_requirements, directory)))


class CoverageTests(unittest.SynchronousTestCase):
    def test_packaged_specification_is_the_one_in_the_manual(self) -> None:
        packaged, manual = (
            {path.name: path.read_bytes() for path in directory.iterdir()}
            for directory in (SPEC_DIR, ROOT / "docs" / "protocol")
        )
        self.assertEqual(packaged, manual)

    def test_every_must_has_a_case_or_is_marked_as_not_observable(self) -> None:
        checked = {name for case in all_cases() for name in case.requirements}
        musts = [each for each in load_requirements().values() if each.keyword == "MUST" and not each.covered_by]
        self.assertEqual(" ".join(each.id for each in musts if each.id not in checked), "")

    def test_every_must_is_classified_by_whether_it_concerns_stale_messages(self) -> None:
        musts = {each.id for each in load_requirements().values() if each.keyword == "MUST"}
        differing = musts ^ STALE_MESSAGE_CASES.keys() ^ OTHER_MUSTS
        self.assertEqual(differing, set(), "list each MUST exactly once in tests/conformance/stale_messages.py")

    def test_every_must_about_stale_messages_names_a_case_that_checks_it(self) -> None:
        for requirement, name in STALE_MESSAGE_CASES.items():
            (case,) = select([name])
            self.assertIn(requirement, case.requirements, name)

    def test_every_not_observable_mark_names_an_existing_test(self) -> None:
        for requirement in load_requirements().values():
            if requirement.covered_by:
                self.assertTrue(requirement.covered_by.startswith("tests."), requirement.id)
                self.assertTrue(requirement.covered_by.endswith(namedAny(requirement.covered_by).__name__))

    def test_every_case_names_only_existing_requirements_and_at_least_one(self) -> None:
        known = load_requirements().keys()
        self.assertEqual([c.name for c in all_cases() if not c.requirements or not known >= set(c.requirements)], [])

    def test_every_module_of_cases_belongs_to_a_section(self) -> None:
        modules = {path.stem for path in (ROOT / "txvbcast" / "conformance").glob("test_*.py")}
        self.assertEqual(modules - set(map(module_of, SECTIONS)), set())

"""The parts of ``scripts/mutate`` that do not need Cosmic Ray."""

from __future__ import annotations

import io
import subprocess
import sys
from contextlib import redirect_stderr
from pathlib import Path
from textwrap import dedent

from twisted.trial import unittest

from tests.mutation import __main__ as command
from tests.mutation.lines import PROBES, Mutant, draw, inert_spans, new_lines, statement_line, with_probes
from tests.mutation.nearest import AT_IMPORT, Survey, candidate_modules, nearest_tests
from tests.mutation.workspace import Workspace

OLD = "def commit_position(entries):\n    return max(entry.seq for entry in entries)\n"
OTHER = "".join(f"LIMIT_NUMBER_{number} = {number}\n" for number in range(20))
PATH = "txvbcast/core/base/journal.py"


class RepositoryCase(unittest.SynchronousTestCase):
    """A Git repository with one commit."""

    def setUp(self) -> None:
        self.root = Path(self.mktemp()).absolute()
        self.write("txvbcast/core/old.py", OTHER + OLD)
        self.git("init")
        self.git("add", ".")
        self.git("-c", "user.name=Test", "-c", "user.email=test@example.org", "commit", "--no-gpg-sign", "-m", "Old")

    def git(self, *arguments: str) -> None:
        subprocess.run(["git", *arguments], cwd=self.root, check=True, capture_output=True)

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)


class NewLineTests(RepositoryCase):
    def new_lines(self) -> dict[str, set[int]]:
        self.git("add", ".")
        return new_lines(self.root, "HEAD")

    def test_renamed_module_has_only_its_changed_line(self) -> None:
        (self.root / "txvbcast/core/old.py").unlink()
        self.write(PATH, OTHER.replace("= 2\n", "= 200\n") + OLD)
        self.assertEqual(self.new_lines(), {PATH: {3}})

    def test_function_that_moved_into_a_class_of_another_module_is_not_new(self) -> None:
        self.write("txvbcast/core/old.py", OTHER)
        moved = "".join(f"    {line}" for line in OLD.splitlines(True))
        self.write("txvbcast/kv/new.py", f"class Log:\n{moved}    size = 1\n")
        self.assertEqual(self.new_lines(), {"txvbcast/kv/new.py": {1, 4}})

    def test_other_packages_have_no_new_lines(self) -> None:
        self.write("txvbcast/cli/new.py", "size = 1\n")
        self.assertEqual(self.new_lines(), {})


class SourceTests(unittest.SynchronousTestCase):
    SOURCE = dedent('''\
        """Docstring."""
        from __future__ import annotations
        Key = str | bytes
        LIMIT: int | None = 1 | 2
        @final
        class Log: ...
        def sign(number: int | float = 0) -> str | None:
            if number < 0:
                return "-"
            elif (
                number > 0
            ):
                return "+"
        ''')

    def test_only_annotations_aliases_and_typing_decorators_are_inert(self) -> None:
        lines = self.SOURCE.splitlines()
        self.assertEqual(
            [lines[line - 1][first:end] for (line, first), (_, end) in sorted(inert_spans(self.SOURCE))],
            ["Key = str | bytes", "int | None", "@final", "int | float", "str | None"],
        )

    def test_line_belongs_to_its_innermost_statement(self) -> None:
        self.assertEqual([statement_line(self.SOURCE, line) for line in (5, 6, 9, 11)], [5, 6, 9, 10])

    def test_probes_report_exactly_the_statements_that_ran(self) -> None:
        reached: set[str] = set()
        setattr(sys, PROBES, reached)
        self.addCleanup(delattr, sys, PROBES)
        module = {"final": lambda kind: kind}
        exec(with_probes(self.SOURCE, "a.py"), module)
        self.assertEqual((module["__doc__"], reached), ("Docstring.", {"a.py:3", "a.py:4", "a.py:5", "a.py:7"}))
        reached.clear()
        self.assertEqual((module["sign"](1), reached), ("+", {"a.py:8", "a.py:10", "a.py:13"}))


class SampleTests(unittest.SynchronousTestCase):
    MUTANTS = [Mutant(PATH, (line, 0), operator) for line in range(20) for operator in "abc"]

    def test_sample_depends_on_the_seed_but_not_on_the_order(self) -> None:
        self.assertEqual(draw(self.MUTANTS, 5, 1), draw(reversed(self.MUTANTS), 5, 1))
        self.assertNotEqual(draw(self.MUTANTS, 5, 1), draw(self.MUTANTS, 5, 2))

    def test_no_place_is_drawn_twice_or_after_it_was_excluded(self) -> None:
        first = draw(self.MUTANTS, 12, 1)
        self.assertEqual(len({mutant.start for mutant in first + draw(self.MUTANTS, 8, 2, first)}), 20)

    def test_sample_larger_than_the_places_is_an_error(self) -> None:
        self.assertIn("21 of 20", str(self.assertRaises(ValueError, draw, self.MUTANTS, 21, 1)))


def survey(module: str, lines: dict[str, int], *imports: str, **seconds: float) -> Survey:
    return Survey(f"tests.{module}", list(imports), seconds, {PATH: lines})


class NearestTests(unittest.SynchronousTestCase):
    def test_closest_tests_come_first_and_the_quickest_among_those(self) -> None:
        surveys = [
            survey("node.test_journal", {"7": 0b1}, elsewhere=0.1),
            survey("core.test_replica", {"7": 0b1}, package=0.2),
            survey("node.test_driver", {"7": 0b1}, "txvbcast.core.base.journal", importing=0.3),
            survey("core.test_journal", {"7": 0b11}, slow=9, quick=1),
        ]
        self.assertEqual(list(nearest_tests(PATH, 7, surveys)), ["quick", "slow", "importing", "package", "elsewhere"])

    def test_tests_that_do_not_run_the_statement_are_left_out(self) -> None:
        surveys = [survey("core.test_journal", {"7": 0b10, "8": 0b11}, first=1, second=2)]
        self.assertEqual([nearest_tests(PATH, line, surveys) for line in (7, 9)], [{"second": 2}, {}])

    def test_constant_gets_the_tests_of_its_module(self) -> None:
        surveys = [
            survey("core.test_journal", {"1": AT_IMPORT}, named=1),
            survey("core.test_replica", {"1": AT_IMPORT, "7": 0b10}, unrelated=1, calling=1),
        ]
        self.assertEqual(list(nearest_tests(PATH, 1, surveys)), ["named", "calling"])

    def test_constant_of_a_module_without_tests_gets_all_tests(self) -> None:
        surveys = [survey("core.test_replica", {"1": AT_IMPORT}, first=1, second=2)]
        self.assertEqual(list(nearest_tests(PATH, 1, surveys)), ["first", "second"])


class WorkspaceTests(RepositoryCase):
    def test_candidates_exclude_other_packages_and_random_simulations(self) -> None:
        for name in ("kv/test_store", "kv/samples", "cli/test_init", "sim/test_scripted"):
            self.write(f"tests/{name}.py", "")
        self.write("tests/sim/test_random.py", "from txvbcast.sim import swarm\n")
        self.assertEqual(list(candidate_modules(self.root)), ["tests.kv.test_store", "tests.sim.test_scripted"])

    def judge(self, **tests: str) -> tuple[str, str]:
        """Judge a mutant. Each test fails "never", "always" or when "mutated"."""
        path, directory = "txvbcast/core/old.py", Path(self.mktemp())
        workspace = Workspace(self.root, directory, sys.executable)

        def run(names: dict[str, float], limit_s: float) -> tuple[str, int]:
            self.assertEqual((self.root / path).read_text(), OTHER + OLD)
            failing = ("always", (directory / "copy" / path).read_text())
            failures = (("killed", count) for count, name in enumerate(names) if tests[name] in failing)
            return next(failures, ("survived", len(names)))

        self.patch(workspace, "_run", run)
        return workspace.judge(path, "mutated", dict.fromkeys(tests, 1.0), 120)

    def test_first_test_that_fails_only_with_the_mutant_kills_it(self) -> None:
        self.assertEqual(self.judge(a="never", b="always", c="mutated", d="mutated"), ("killed", "c"))

    def test_test_that_fails_anyway_does_not_kill(self) -> None:
        self.assertEqual(self.judge(a="always", b="never"), ("survived", "1 of 2 tests ran and passed"))


class ArgumentTests(RepositoryCase):
    def test_bad_argument_is_named_with_its_value(self) -> None:
        self.patch(command, "ROOT", self.root)
        for arguments, message in {
            "--since nowhere": "--since: 'nowhere' is not a commit",
            "--sample 0": "--sample: '0' is not a positive",
            "--exclude 60": "--exclude: '60' is not a sample's size and seed",
            "--sample 5 --only 6": "--only: a sample of 5 has no mutant 6",
            "--python /nowhere": "--python: '/nowhere' is not a file",
        }.items():
            with redirect_stderr(io.StringIO()) as stderr:
                exited = self.assertRaises(SystemExit, command.parse, ["--since", "HEAD", *arguments.split()])
            self.assertEqual(exited.code, 2)
            self.assertIn(message, stderr.getvalue())

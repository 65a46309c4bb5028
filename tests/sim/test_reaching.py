"""The record of the runs that reach the coverage probes."""

import math
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests.sim import reaching
from tests.sim.reaching import Run
from tests.simulation.campaign import Result
from tests.simulation.options import Options
from txvbcast.core.base.coverage import CoverageProbe

FIRST, SECOND, *_ = (probe for probe in CoverageProbe if probe not in (*reaching.RARE, *reaching.SCRIPTED))


def result(*probes, cpu_s=1.0, violation=""):
    return Result(0, marks=frozenset(probes), cpu_s=cpu_s, violation=violation)


class RecordTests(SynchronousTestCase):
    def file(self, text):
        path = Path(self.mktemp())
        path.write_text(text)
        return path

    def test_missing_probe_is_reported_with_the_remedy(self):
        results = {Run(1): result(*set(CoverageProbe) - {FIRST})}
        self.assertRegex(reaching.problems(results), rf"probes:\n  {FIRST.name}: .*\nTo search .*{reaching.COMMAND}")
        self.assertEqual(reaching.problems({**results, Run(2): result(FIRST)}), "")

    def test_violation_is_reported_with_its_command_and_not_recorded(self):
        results = {Run(1, "moves"): result(*CoverageProbe, violation="invariant 3")}
        self.assertEqual(reaching.problems(results), f"{reaching.COMMAND} --replay '1 moves': invariant 3")
        self.assertEqual(reaching.cover(results), [])

    def test_cheap_runs_are_preferred_unless_they_add_nothing(self):
        results = {Run(1): result(FIRST, SECOND, cpu_s=9), Run(2): result(FIRST)}
        self.assertEqual(reaching.cover(results), [Run(1)])
        self.assertEqual(reaching.cover({**results, Run(3): result(SECOND)}), [Run(2), Run(3)])

    def test_unfinished_search_saves_what_it_has_and_keeps_the_lines_of_missing_probes(self):
        path = self.file(f"{FIRST.name} 1\n{SECOND.name} 2 moves\nDELETED_PROBE 3\n")
        reaching.search({Run(4, "1"): result(FIRST)}, iter(()), math.inf, path)
        self.assertEqual(reaching.load(path), {FIRST.name: Run(4, "1"), SECOND.name: Run(2, "moves")})

    def test_search_reuses_the_options_that_last_reached_a_probe(self):
        runs = reaching.candidates([FIRST], {FIRST.name: Run(77), SECOND.name: Run(88)}, iter(range(12)))
        self.assertEqual({run.profile for run in runs}, {"", "77"})
        self.assertEqual(Run(1, "77").options, Options.draw(77))

    def test_invalid_line_is_reported_with_its_number(self):
        for line in ("7", "PROBE x", "PROBE -1", "PROBE 7 unknown", "<<<<<<< HEAD"):
            error = self.assertRaises(ValueError, reaching.load, self.file(f"# comment\n\n{line}\n"))
            self.assertIn("line 3: expected a seed", str(error))

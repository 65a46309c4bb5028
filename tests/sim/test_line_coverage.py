"""The report of the lines that random seeds do not run."""

from twisted.trial import unittest

from tests.sim.line_coverage import describe, function_lines, merge

SOURCE = '''\
LIMIT = 1
class Host:
    def declared(self):
        """A docstring."""
    async def defined(self):
        """A docstring."""
        return (
            1
        )
'''


def report(**files):
    lines = {
        f"txvbcast/{name}/a.py": {"executed_lines": ran, "missing_lines": missed}
        for name, (ran, missed) in files.items()
    }
    return {"files": lines}


class ReportTests(unittest.SynchronousTestCase):
    def test_only_statements_of_functions_count(self):
        self.assertEqual(function_lines(SOURCE), {7, 8, 9})

    def test_line_that_any_batch_has_run_is_covered_and_the_largest_gap_comes_last(self):
        first = report(core=([1], [2, 4, 7, 9]), node=([1], [2]), kv=([1], []))
        second = report(core=([7], [1, 2, 4, 9]))
        self.assertEqual(
            list(describe(merge([first, second]))),
            [
                "   1 of   2  txvbcast/node/a.py: 2",
                "   3 of   5  txvbcast/core/a.py: 2-4, 9",
                "txvbcast/core: 2 of 5 lines have run (40.0%)",
                "txvbcast/node: 1 of 2 lines have run (50.0%)",
                "txvbcast/kv: 1 of 1 lines have run (100.0%)",
                "total: 4 of 8 lines have run (50.0%)",
            ],
        )

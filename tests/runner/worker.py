"""Run one job with trial: ``python -m tests.runner.worker TESTS RESULTS DIRECTORY``.

TESTS is a JSON file with the job's tests. One JSON line per test is written to RESULTS. DIRECTORY becomes trial's
temporary directory.
"""

import faulthandler
import gc
import json
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any, TextIO

from twisted.python.failure import Failure
from twisted.trial.reporter import Reporter
from twisted.trial.runner import TestSuite, TrialRunner
from twisted.trial.unittest import TestCase

from tests.patience import slowdown
from tests.runner.plan import load

#: The garbage collection threshold. With the default of 700, tests that build large states mostly traverse them.
YOUNG_OBJECTS = 20_000
#: The shortest timeout of a test. Beside other jobs, the disk can stall for many seconds.
TIMEOUT_MIN_S = 60.0


class JsonReporter(Reporter):
    """A trial reporter that also writes each test's outcome as a JSON line, and adapts its timeout to the load."""

    def __init__(self, results: TextIO, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._results = results
        self._began = time.monotonic(), _cpu_s()

    def startTest(self, test: Any) -> None:
        super().startTest(test)
        if isinstance(test, TestCase):
            test.timeout = max(test.getTimeout(), TIMEOUT_MIN_S) * slowdown()
        self._began = time.monotonic(), _cpu_s()
        self._record(test, "started")

    def addSuccess(self, test: Any) -> None:
        super().addSuccess(test)
        self._record(test, "passed")

    def addExpectedFailure(self, test: Any, error: Any, todo: Any = None) -> None:
        super().addExpectedFailure(test, error, todo)
        self._record(test, "passed")

    def addSkip(self, test: Any, reason: Any) -> None:
        super().addSkip(test, reason)
        self._record(test, "skipped", str(reason))

    def addFailure(self, test: Any, fail: Any) -> None:
        super().addFailure(test, fail)
        self._record(test, "failed", _traceback(fail))

    def addError(self, test: Any, error: Any) -> None:
        super().addError(test, error)
        self._record(test, "failed", _traceback(error))

    def addUnexpectedSuccess(self, test: Any, todo: Any = None) -> None:
        super().addUnexpectedSuccess(test, todo)
        self._record(test, "failed", "The test passed, but it is marked as expected to fail.")

    def _record(self, test: Any, outcome: str, detail: str = "") -> None:
        wall_s, cpu_s = time.monotonic() - self._began[0], _cpu_s() - self._began[1]
        line = {"test": test.id(), "outcome": outcome, "detail": detail, "wall_s": wall_s, "cpu_s": cpu_s}
        self._results.write(json.dumps(line) + "\n")
        self._results.flush()


def _cpu_s() -> float:
    """Return the CPU time of this process and of the children that it has waited for."""
    return sum(os.times()[:4])


def _traceback(error: Any) -> str:
    failure = error if isinstance(error, Failure) else Failure(error[1], error[0], error[2])
    return failure.getTraceback(elideFrameworkCode=True)


def main(tests_path: str, results_path: str, directory: str) -> int:
    faulthandler.enable()  # the runner aborts a job that hangs
    wanted = {name: set(ids) for name, ids in json.loads(Path(tests_path).read_text()).items()}
    gc.disable()  # modules are never garbage, so no collection needs to visit them
    suite = TestSuite([test for name, ids in wanted.items() for test in load(name) if test.id() in ids])
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)
    gc.enable()
    with open(results_path, "w") as results:
        result = TrialRunner(partial(JsonReporter, results), workingDirectory=directory).run(suite)
    gc.freeze()  # skip the collections at exit
    return 0 if result.wasSuccessful() else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

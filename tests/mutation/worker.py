"""The child process that runs tests in the temporary copy, with the project's interpreter.

It reads a request from the file in its first argument, and writes JSON lines to the descriptor in its second.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import resource
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from unittest import TestSuite

from twisted.trial.reporter import TestResult
from twisted.trial.runner import TestLoader, TrialSuite

import txvbcast
from tests import ROOT
from tests.mutation.lines import PROBES
from tests.mutation.nearest import AT_IMPORT
from tests.runner.worker import YOUNG_OBJECTS
from tests.tiers import is_marked

#: A mutant may allocate without end. The tests need less than a quarter of this.
_MEMORY_MAX_BYTES: Final = 4 << 30


def _cases(suite: Any) -> Iterator[Any]:
    if isinstance(suite, TestSuite):
        for part in suite:
            yield from _cases(part)
    else:
        yield suite


def _run(case: Any) -> TestResult:
    result = TestResult()
    case.run(result)
    return result


def survey(paths: list[str], modules: list[str]) -> Iterator[dict[str, Any]]:
    """Run test modules in the instrumented copy, and report what each passing test reached."""
    probes: set[str] = set()
    setattr(sys, PROBES, probes)
    for path in paths:
        importlib.import_module(path.removesuffix(".py").removesuffix("/__init__").replace("/", "."))
    at_import = set(probes)
    for module in modules:
        seconds: dict[str, float] = {}
        masks: dict[str, int] = defaultdict(int)
        failed = []
        probes.clear()
        for case in _cases(TestLoader().loadByName(module)):
            if is_marked(case, "is_thorough"):
                continue
            began_s = time.monotonic()
            result = _run(case)
            if not result.wasSuccessful() or result.skips:
                failed.append(case.id())
            else:
                for probe in list(probes):
                    masks[probe] |= 1 << len(seconds)
                seconds[case.id()] = round(time.monotonic() - began_s, 3)
            probes.clear()
        reached: dict[str, dict[str, int]] = defaultdict(dict)
        for probe, mask in (masks | dict.fromkeys(at_import, AT_IMPORT)).items():
            path, _, line = probe.partition(":")
            reached[path][line] = mask
        yield {"module": module, "seconds": seconds, "reached": reached, "failed": failed}


def run(tests: list[str]) -> Iterator[bool]:
    """Run tests until one fails, and report whether each passed."""
    for test in tests:
        passed = all(_run(case).wasSuccessful() for case in _cases(TestLoader().loadByName(test)))
        yield passed
        if not passed:
            return


def main() -> None:
    assert Path(txvbcast.__file__).is_relative_to(ROOT), f"imported {txvbcast.__file__} instead of the copy in {ROOT}"
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_MAX_BYTES, _MEMORY_MAX_BYTES))
    gc.set_threshold(YOUNG_OBJECTS)
    request = json.loads(Path(sys.argv[1]).read_text())
    os.set_inheritable(int(sys.argv[2]), False)
    with open(int(sys.argv[2]), "w", buffering=1) as reports:
        for report in survey(**request) if "modules" in request else run(**request):
            reports.write(json.dumps(report) + "\n")
    TrialSuite().run(TestResult())  # shuts down the reactor and its threads


if __name__ == "__main__":
    main()

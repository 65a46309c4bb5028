"""A worker process, which reads the names of cases from its input and writes one JSON result per line.

The environment describes the target. When the input closes, the worker abandons its current case and exits, so it does
not outlive the runner.
"""

import contextlib
import os
import queue
import signal
import sys
import threading
import time

import msgspec
from twisted.trial.reporter import TestResult

from txvbcast.conformance.catalog import Case, all_cases
from txvbcast.conformance.results import Evidence, Outcome, Result
from txvbcast.conformance.transcript import printable


def run_case(case: Case) -> Result:
    """Run one case in this process."""
    test, report, started_s = case.instantiate(), TestResult(), time.monotonic()
    test.is_startup_checked = True
    test.run(report)
    outcome, evidence = Outcome.PASSED, Evidence()
    for _, reason in report.skips:
        outcome, evidence = Outcome.SKIPPED, Evidence(str(reason))
    for _, failure in (*report.errors, *report.failures):
        outcome, evidence = Outcome.FAILED, test.evidence or Evidence(printable(str(failure)))
    return case.result(outcome, evidence, time.monotonic() - started_s)


def _read_names(names: queue.SimpleQueue[str | None]) -> None:
    with open(0, closefd=False) as lines:  # not sys.stdin, whose lock the interpreter needs when it exits
        for line in lines:
            names.put(line.strip())
    names.put(None)  # trial catches the KeyboardInterrupt if it arrives during a case
    os.kill(os.getpid(), signal.SIGINT)


def main() -> None:
    """Run cases until the input closes."""
    cases = {case.name: case for case in all_cases()}
    names: queue.SimpleQueue[str | None] = queue.SimpleQueue()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt, BrokenPipeError):
        threading.Thread(target=_read_names, args=(names,), daemon=True).start()
        while (name := names.get()) is not None:
            sys.stdout.buffer.write(msgspec.json.encode(run_case(cases[name])) + b"\n")
            sys.stdout.buffer.flush()
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    os._exit(0)  # skip the final flush, which fails if the runner is gone


if __name__ == "__main__":
    main()

"""Run conformance cases in worker processes."""

import contextlib
import os
import selectors
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Final

import attrs
import msgspec

from txvbcast.conformance.case import skip_reason
from txvbcast.conformance.catalog import Case
from txvbcast.conformance.results import Evidence, Outcome, Result
from txvbcast.conformance.startup import check_startup
from txvbcast.conformance.target import Target
from txvbcast.runtime.children import PYTHON, caller_environ

#: The name and the section of the only result of a program that cannot be tested.
STARTUP: Final = "startup"
#: How long a worker may take to kill its node and exit.
_STOP_S: Final = 5.0


@attrs.frozen
class Run:
    """The results of a run, in the order of the cases.

    :ivar level: the feature level that the program stated, or None if it could not be tested.
    """

    target: Target
    results: tuple[Result, ...]
    duration_s: float
    level: int | None = None

    def having(self, outcome: Outcome) -> list[Result]:
        """Return the results with the given outcome."""
        return [result for result in self.results if result.outcome is outcome]


def run_cases(
    target: Target, cases: Sequence[Case], jobs: int = 1, on_result: Callable[[Result], None] = lambda result: None
) -> Run:
    """Run ``cases`` against ``target``, at most ``jobs`` at a time, and call ``on_result`` as each one ends.

    If the program does not start, the run has a single failed result. No process is left when this function returns or
    raises.
    """
    started_s = time.monotonic()
    level = check_startup(target)
    if isinstance(level, Evidence):
        duration_s = time.monotonic() - started_s
        return Run(target, (Result(STARTUP, STARTUP, (), Outcome.FAILED, round(duration_s, 3), level),), duration_s)
    results: dict[str, Result] = {}

    def record(result: Result) -> None:
        results[result.case] = result
        on_result(result)

    for case in cases:
        if reason := skip_reason(case.requirements, target.profile):
            record(case.result(Outcome.SKIPPED, Evidence(reason)))
    _distribute(target, deque(case for case in cases if case.name not in results), jobs, record)
    return Run(target, tuple(results[case.name] for case in cases), time.monotonic() - started_s, level)


def _distribute(target: Target, waiting: deque[Case], jobs: int, record: Callable[[Result], None]) -> None:
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="vbcast-", ignore_cleanup_errors=True))
        environment = {**caller_environ(), **target.to_environment(), "TMPDIR": directory}
        busy = stack.enter_context(selectors.DefaultSelector())
        idle: list[tuple[IO[bytes], IO[bytes]]] = []
        while waiting or busy.get_map():
            while waiting and len(busy.get_map()) < jobs:
                names, results = idle.pop() if idle else stack.enter_context(_worker(environment))
                case = waiting.popleft()
                with contextlib.suppress(BrokenPipeError):  # reported below, when its output ends
                    os.write(names.fileno(), f"{case.name}\n".encode())
                busy.register(results, selectors.EVENT_READ, (case, names, results))
            for key, _ in busy.select():
                case, names, results = key.data
                busy.unregister(results)
                line = results.readline()
                if line.endswith(b"\n"):
                    idle.append((names, results))
                    record(msgspec.json.decode(line, type=Result))
                else:
                    record(case.result(Outcome.FAILED, Evidence("the suite's worker process ended unexpectedly")))


@contextlib.contextmanager
def _worker(environment: dict[str, str]) -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    """Run a worker, and yield its input and output. It has its own session, so that only the runner receives Ctrl-C."""
    command = (*PYTHON, "-P", "-m", "txvbcast.conformance.worker")
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, start_new_session=True) as process:
        assert process.stdin is not None and process.stdout is not None
        try:
            yield process.stdin, process.stdout
        finally:
            process.stdin.close()
            process.stdout.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S)
            process.kill()

"""The command line of ``scripts/test``."""

from __future__ import annotations

import argparse
import itertools
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

from tests import ROOT
from tests.runner import durations
from tests.runner.forking import JOB_MODULES, ForkServer
from tests.runner.plan import Tier, all_modules, plan
from tests.runner.scheduler import Scheduler
from tests.runner.tasks import Check, Result, Task, Trial

#: The default maximum number of jobs of normal priority that run at once. Many of them mostly wait for nodes.
SLOTS: Final = 7
#: The number of jobs from which it pays to import their common modules in advance.
SHARING_JOBS_MIN: Final = 4

CHECKS: Final = (
    Check("types", ("mypy", "--strict", "txvbcast")),
    Check("lint", ("ruff", "check", ".")),
    Check("formatting", ("ruff", "format", "--check", ".")),
    Check("import contracts", ("lint-imports", "--no-logo")),
)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/test",
        description="Run the linters, the type checker and the default tier of tests.",
        epilog="See docs/contributing/testing.md.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only this package, module, class or test")
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument("--extended", action="store_true", help="run the tests that are slow or need system packages")
    tier.add_argument("--ci", action="store_true", help="run the checks, and the default and extended tiers together")
    tier.add_argument("--thorough", action="store_true", help="run all tests, with the long searches in full")
    parser.add_argument(
        "--jobs", type=int, default=SLOTS, metavar="N", help=f"run up to N jobs at once (default: {SLOTS})"
    )
    parser.add_argument("--no-skips", action="store_true", help="fail if a test is skipped, as for a missing program")
    parser.add_argument("--slowest", type=int, default=0, metavar="N", help="list the N slowest jobs and tests")
    parser.add_argument("--record", action="store_true", help="record the jobs' times for the scheduler")
    arguments = parser.parse_args()
    if arguments.jobs < 1:
        parser.error(f"--jobs must be at least 1, got {arguments.jobs}")
    return arguments


def selected_tiers(arguments: argparse.Namespace) -> set[Tier]:
    if arguments.extended:
        return {Tier.EXTENDED}
    if arguments.ci:
        return {Tier.DEFAULT, Tier.EXTENDED}
    return set(Tier) if arguments.thorough or arguments.names else {Tier.DEFAULT}


def run(arguments: argparse.Namespace, scratch: Path, results: list[Result]) -> list[durations.Times]:
    """Run the selected checks and tests, and return the times of the jobs.

    :param results: receives the results, even if the run is interrupted.
    """
    tiers = selected_tiers(arguments)
    jobs = plan(arguments.names or all_modules(ROOT), tiers)
    if not jobs:
        results.append(Result("selection", "failed", "No test matches the arguments.", "scripts/test --help"))
        return []
    tasks: list[Task] = [] if arguments.names or arguments.extended else list(CHECKS)
    # The names are short because tests create Unix sockets in these directories.
    tasks += [Trial(job, scratch / str(n), ROOT / f"_trial_temp-{os.getpid():x}-{n}") for n, job in enumerate(jobs)]
    shares_imports = len(jobs) >= SHARING_JOBS_MIN and not arguments.thorough
    # In a group of its own, the server outlives a signal to this group, so the jobs can still be stopped cleanly.
    server = ForkServer.start(JOB_MODULES if shares_imports else (), process_group=0)
    scheduler = Scheduler(tasks, scratch, arguments.jobs, durations.load(), server, Tier.THOROUGH not in tiers)
    try:
        scheduler.run()
    finally:
        results += itertools.chain.from_iterable(scheduler.results.values())
    for task, its_results in scheduler.results.items():  # not earlier: deleting many files can stall the disk
        if isinstance(task, Trial) and all(result.outcome != "failed" for result in its_results):
            shutil.rmtree(task.directory, ignore_errors=True)
    return scheduler.times


def list_slowest(what: str, timed: Sequence[Result | durations.Times], count: int) -> None:
    print(f"\nSlowest {what}:")
    for each in sorted(timed, key=lambda each: -each.wall_s)[:count]:
        print(f"{each.wall_s:7.1f} s {each.cpu_s:7.1f} s CPU  {each.name}")


def fail_if_skipped(result: Result) -> Result:
    if result.outcome != "skipped":
        return result
    detail = f"The test was skipped, which --no-skips forbids: {result.detail}"
    return attrs.evolve(result, outcome="failed", detail=detail, rerun=f"{result.rerun} --no-skips")


def report(results: list[Result]) -> None:
    for reason, count in Counter(result.detail for result in results if result.outcome == "skipped").items():
        print(f"skipped {count}: {reason}")
    failures = [result for result in results if result.outcome == "failed"]
    for result in failures:
        print(f"\n=== FAILED: {result.name}\n{result.detail.rstrip()}")
    if failures:
        print("\nTo rerun:", *(result.rerun for result in failures), sep="\n  ")
    counts = Counter(result.outcome for result in results)
    skipped = f", {counts['skipped']} skipped" if counts["skipped"] else ""
    print(f"\n{counts['passed']} passed, {counts['failed']} failed{skipped}")


def main() -> int:
    arguments = parse_arguments()
    if arguments.thorough:
        os.environ["TXVBCAST_THOROUGH"] = "1"
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
            signal.signal(number, signal.default_int_handler)
    began_s = time.monotonic()
    results: list[Result] = []
    try:
        with tempfile.TemporaryDirectory(prefix="txvbcast-test-") as scratch:
            jobs = run(arguments, Path(scratch), results)
    except KeyboardInterrupt:
        report(results)
        print("interrupted")
        return 130
    if arguments.record:
        durations.save(jobs)
    if arguments.slowest:
        list_slowest("jobs", jobs, arguments.slowest)
        list_slowest("tests", results, arguments.slowest)
        print(f"\nTotal: {time.monotonic() - began_s:.0f} s, {sum(job.cpu_s for job in jobs):.0f} s CPU")
    if arguments.no_skips:
        results = list(map(fail_if_skipped, results))
    report(results)
    return int(any(result.outcome == "failed" for result in results))


if __name__ == "__main__":
    sys.exit(main())

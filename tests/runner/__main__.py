"""The command line of ``scripts/test``."""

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
from tests.runner.ordinary_user import OrdinaryUser
from tests.runner.plan import Tier, all_modules, plan
from tests.runner.scheduler import Scheduler
from tests.runner.tasks import Account, Check, Result, Task, Trial

#: The default maximum number of jobs of normal priority that run at once. Many of them mostly wait for nodes.
SLOTS: Final = 7
#: The number of jobs from which it pays to import their common modules in advance.
SHARING_JOBS_MIN: Final = 4

CHECKS: Final = {
    "types": ("mypy", "--strict", "txvbcast", "tests/simulation"),
    "lint": ("ruff", "check", "."),
    "formatting": ("ruff", "format", "--check", "."),
    "import contracts": ("lint-imports", "--no-logo"),
}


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
    parser.add_argument(
        "--drop-root", action="store_true", help="as root, run the checks and the default tier as an ordinary user"
    )
    parser.add_argument("--slowest", type=int, default=0, metavar="N", help="list the N slowest jobs and tests")
    parser.add_argument("--record", action="store_true", help="record the jobs' times for the scheduler")
    arguments = parser.parse_args()
    if arguments.jobs < 1:
        parser.error(f"--jobs must be at least 1, got {arguments.jobs}")
    if arguments.drop_root and os.geteuid() != 0:
        parser.error("--drop-root needs root; omit it to run the tests as yourself")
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
    jobs = plan(arguments.names or all_modules(ROOT), tiers, arguments.drop_root)
    if not jobs:
        results.append(Result("selection", "failed", "No test matches the arguments.", "scripts/test --help"))
        return []
    modules = JOB_MODULES if len(jobs) >= SHARING_JOBS_MIN and not arguments.thorough else ()
    # In a group of its own, the server outlives a signal to this group, so the jobs can still be stopped cleanly.
    own = ordinary = Account(ForkServer.start(modules, process_group=0), scratch)
    user = OrdinaryUser.create(scratch / "user") if arguments.drop_root else None
    if user is not None:
        ordinary = Account(ForkServer.start(modules, 0, user.launcher(), user.environment()), user.directory)
    checks = {} if arguments.names or arguments.extended else CHECKS
    tasks: list[Task] = [Check(name, words, ordinary) for name, words in checks.items()]
    for n, job in enumerate(jobs):
        # The name is short because tests create Unix sockets in this directory.
        tasks.append(Trial(job, ordinary if job.drops_root else own, n, ROOT / f"_trial_temp-{os.getpid():x}-{n}"))
    scheduler = Scheduler(tasks, arguments.jobs, durations.load(), Tier.THOROUGH not in tiers)
    try:
        scheduler.run()
    finally:
        results += itertools.chain.from_iterable(scheduler.results.values())
        if user is not None:
            user.return_logs(task.directory for task in tasks if has_failed(task, scheduler))
    for task in scheduler.results:  # not earlier: deleting many files can stall the disk
        if isinstance(task, Trial) and not has_failed(task, scheduler):
            shutil.rmtree(task.directory, ignore_errors=True)
    return scheduler.times


def has_failed(task: Task, scheduler: Scheduler) -> bool:
    """Return whether a task is a job in which a test has failed."""
    return isinstance(task, Trial) and any(each.outcome == "failed" for each in scheduler.results.get(task, ()))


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

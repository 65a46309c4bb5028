"""The command line of ``scripts/test``."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Final

from tests import ROOT
from tests.runner.plan import all_modules, plan
from tests.runner.scheduler import Scheduler
from tests.runner.tasks import Check, Result, Task, Trial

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
    tier.add_argument("--thorough", action="store_true", help="run both tiers, with the long searches in full")
    parser.add_argument("--slowest", type=int, default=0, metavar="N", help="list the N slowest tests")
    return parser.parse_args()


def run(arguments: argparse.Namespace, scratch: Path) -> list[Result]:
    both_tiers = arguments.thorough or arguments.names and not arguments.extended
    jobs = plan(arguments.names or all_modules(ROOT), None if both_tiers else arguments.extended)
    if not jobs:
        return [Result("selection", "failed", "No test matches the arguments.", "scripts/test --help")]
    tasks: list[Task] = [] if arguments.names or arguments.extended else list(CHECKS)
    # The names are short because tests create Unix sockets in these directories.
    tasks += [Trial(job, scratch / str(n), ROOT / f"_trial_temp-{os.getpid():x}-{n}") for n, job in enumerate(jobs)]
    # Tests of the default tier tolerate a busy machine. In the others, a node that is starved for 0.4 s has failed.
    slots = 1 if both_tiers or arguments.extended else 4
    results, obsolete = [], []
    with contextlib.closing(Scheduler(tasks, scratch, slots).run()) as finished:
        for task, its_results in finished:
            results += its_results
            if isinstance(task, Trial) and all(result.outcome != "failed" for result in its_results):
                obsolete.append(task.directory)
    for directory in obsolete:  # not earlier: deleting many files can stall the disk under other tests
        shutil.rmtree(directory, ignore_errors=True)
    return results


def report(results: list[Result], slowest: int) -> None:
    for result in sorted(results, key=lambda result: -result.wall_s)[:slowest]:
        print(f"{result.wall_s:7.2f} s {result.cpu_s:7.2f} s CPU  {result.name}")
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
    try:
        with tempfile.TemporaryDirectory(prefix="txvbcast-test-") as scratch:
            results = run(arguments, Path(scratch))
    except KeyboardInterrupt:
        print("\ninterrupted")
        return 130
    report(results, arguments.slowest)
    return int(any(result.outcome == "failed" for result in results))


if __name__ == "__main__":
    sys.exit(main())
